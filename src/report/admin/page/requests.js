// The requests to the node, with the operator's token.

/** A request is given up after this time, or after some multiple of the time that the page usually needs. */
const TIMEOUT_MS = 3000;

/** The token is stored only here, until the page is closed. */
export const session = { token: '' };

/** How long the node has needed for the page, in milliseconds. */
let usualMs = 0;

/** The node has refused a request. */
export class Refusal extends Error {
  /**
   * @param {number} status
   * @param {string} detail
   */
  constructor(status, detail) {
    super(detail);
    this.status = status;
  }
}

/**
 * Sends a `GET`, or with a `body` a `POST`. Throws a `Refusal` if the reply is an error.
 * @param {string} path
 * @param {{ body?: object, timeout?: number, token?: string }} [options]
 */
export async function request(path, { body, timeout = Math.max(TIMEOUT_MS, 4 * usualMs), token = session.token } = {}) {
  const headers = new Headers(token ? { Authorization: `Bearer ${token}` } : {});
  if (body) headers.set('Content-Type', 'application/json');
  const reply = await fetch(path, {
    method: body ? 'POST' : 'GET',
    body: body && JSON.stringify(body),
    headers,
    cache: 'no-store',
    signal: AbortSignal.timeout(timeout),
  });
  if (reply.ok) return reply;
  throw new Refusal(reply.status, await reply.json().then(({ detail }) => detail, () => reply.statusText));
}

/**
 * @param {string} path
 * @param {number} [timeout]
 */
export async function fetchDocument(path, timeout) {
  return new DOMParser().parseFromString(await (await request(path, { timeout })).text(), 'text/html');
}

/** @param {number} milliseconds how long the latest update of the page has taken */
export function recordDuration(milliseconds) {
  usualMs = milliseconds;
}
