// The menu of a row, the dialog, and the result of an action. The node decides which actions a row has, and judges each one.
import { byId, element, find, say } from './dom.js';
import { Refusal, request } from './requests.js';

/**
 * @typedef {{ kind: string, name: string, service?: string, verb: string }} Action
 * @typedef {{ warnings?: { message: string, hint?: string }[], ended?: number }} Reply
 * @typedef {{ label?: string, sets: object, done: string, hasDuration?: boolean, effects: Record<string, string> }} Verb
 */

const COMMAND_TIMEOUT_MS = 50_000; // a command waits for the other nodes
const VERDICT_TIMEOUT_MS = 10_000; // the verdict on a block asks all nodes for their clients
const VERDICT_MS = 1000;
const MOVE_TIMEOUT_MS = 60_000; // as for the commands
const RESULT_MS = 8000; // a success message disappears after this time; an error stays until it is closed

const LEAVES = 'It gives up its VIPs, and another node takes them over at once.';
/** @type {Record<string, Verb>} */
const VERBS = {
  drain: {
    sets: { state: 'drain' }, done: 'drain', hasDuration: true,
    effects: { backend: 'It gets no new connections. Open connections and health checks continue.', node: LEAVES },
  },
  maint: {
    sets: { state: 'maint' }, done: 'maint', hasDuration: true,
    effects: { backend: 'It gets no new connections and no health checks. Open connections continue.', node: LEAVES },
  },
  ready: {
    sets: { state: 'ready' }, done: 'ready',
    effects: {
      backend: 'It gets new connections as soon as a new health check passes.',
      node: 'It can hold VIPs again, and takes over those for which it has the highest priority.',
    },
  },
  switch: { label: 'switch to', sets: { writer: true }, done: 'writer', effects: { backend: 'It becomes the writer of its service on all nodes.' } },
  move: {
    sets: {}, done: 'holder', hasDuration: true,
    effects: { vip: 'The selected node takes the VIP over now, and holds it whenever it can. Open connections continue on the old holder.' },
  },
  home: {
    label: 'end the move of', sets: { holder: null }, done: 'automatic choice of the holder',
    effects: { vip: 'The node with the highest priority holds the VIP again.' },
  },
  block: { sets: { blocked: true }, done: 'blocked', hasDuration: true, effects: { client: 'All nodes refuse it, and reset its open connections now.' } },
  unblock: { sets: { blocked: false }, done: 'unblocked', effects: { client: 'It can connect again.' } },
};

const menu = byId('menu');
const dialog = find('#confirm', HTMLDialogElement);
const node = find('#confirm-node', HTMLSelectElement);
const duration = find('#confirm-duration', HTMLSelectElement);
const reason = find('#confirm-reason', HTMLInputElement);
const force = find('#confirm-force', HTMLInputElement);

/** @type {Action | undefined} what the dialog asks about */
let action;
/** @type {HTMLElement | undefined} the button of the latest menu */
let opener;
/** @type {{ line: string, since: number, text: string, kind: string } | undefined} the action whose VIPs have not moved yet */
let awaited;
let resultTimer = 0, verdictTimer = 0, latestQuestion = 0;

/**
 * @param {string} text
 * @param {string} kind `good`, `doubt` or `bad`
 */
export function showResult(text, kind) {
  say(byId('result'), text, kind);
  clearTimeout(resultTimer);
  if (kind === 'good' && text) resultTimer = setTimeout(() => showResult('', 'good'), RESULT_MS);
}

/** @param {HTMLElement} button */
function openMenu(button) {
  const { kind = '', name = '', service, actions = '', nodes = '' } = button.dataset;
  opener = button;
  menu.replaceChildren(...actions.split(' ').map((verb) => {
    const item = element('button', '', `${VERBS[verb].label ?? verb} `, element('span', '', name));
    item.dataset.action = verb;
    item.setAttribute('role', 'menuitem');
    item.addEventListener('click', () => openDialog({ kind, name, service, verb }, nodes.split(' ')));
    return item;
  }));
  menu.showPopover();
  const { right, top, bottom } = button.getBoundingClientRect();
  menu.style.left = `${Math.max(8, right - menu.offsetWidth)}px`;
  menu.style.top = `${bottom + menu.offsetHeight < innerHeight ? bottom : top - menu.offsetHeight}px`;
  find('button', HTMLElement, menu).focus({ preventScroll: true });
}

/** @param {KeyboardEvent} event */
function moveInMenu(event) {
  if (event.key === 'Tab') return menu.hidePopover();
  if (event.key !== 'ArrowDown' && event.key !== 'ArrowUp') return;
  event.preventDefault();
  const items = [...menu.querySelectorAll('button')];
  const index = items.findIndex((item) => item === document.activeElement);
  items.at((index + (event.key === 'ArrowDown' ? 1 : -1)) % items.length)?.focus();
}

/**
 * @param {Action} chosen
 * @param {string[]} nodes the destinations of a move
 */
function openDialog(chosen, nodes) {
  const { kind, name, service, verb } = action = chosen;
  menu.hidePopover();
  byId('confirm-title').textContent = `${VERBS[verb].label ?? verb} ${name}${service ? ` in ${service}` : ''}?`;
  byId('confirm-effect').textContent = VERBS[verb].effects[kind];
  node.replaceChildren(...nodes.map((one) => new Option(one)));
  // A forgotten move would surprise the next operator.
  duration.value = verb === 'move' ? '10m' : '';
  reason.value = '';
  force.checked = false;
  const mayForce = kind !== 'vip' && 'mayForce' in find('main', HTMLElement).dataset;
  node.parentElement?.toggleAttribute('hidden', verb !== 'move');
  duration.parentElement?.toggleAttribute('hidden', !VERBS[verb].hasDuration);
  force.parentElement?.toggleAttribute('hidden', !mayForce);
  say(byId('confirm-verdict'), 'Asking the node…', 'off');
  dialog.showModal();
  askForVerdict();
}

/** @param {Action} chosen */
function bodyOf({ kind, name, service, verb }) {
  return {
    target: { [kind]: kind === 'client' ? { network: name, service } : name },
    ...(verb === 'move' ? { holder: node.value } : VERBS[verb].sets),
    for: duration.value || undefined,
    reason: reason.value,
    force: force.checked,
  };
}

/** @param {Reply} reply */
const warningsOf = ({ warnings = [] }) => warnings.map(({ message }) => `Warning: ${message}.`).join(' ');

/** @param {Refusal} refusal */
function refusalText({ status, message }) {
  if (status === 504) return `Not confirmed: ${message}.`;
  const forced = force.parentElement?.hidden ? 'use a token with the right `all` to force it' : 'tick "Force"';
  const next = status === 409 && action?.kind !== 'vip' ? ` Change the settings, repair that first, or ${forced}.` : '';
  return `Refused: ${message}.${next}`;
}

/** Repeats its question while the dialog is open, because other operators and faults change the answer. */
async function askForVerdict() {
  clearTimeout(verdictTimer);
  if (!dialog.open || !action) return;
  const question = ++latestQuestion;
  let text, kind;
  try {
    const reply = await request('/api/v1/administration', { body: { ...bodyOf(action), dry_run: true }, timeout: VERDICT_TIMEOUT_MS });
    const warnings = warningsOf(await reply.json());
    [text, kind] = warnings ? [warnings, 'doubt'] : ['The node accepts this.', 'good'];
  } catch (error) {
    [text, kind] = [error instanceof Refusal ? refusalText(error) : 'No answer from this node.', 'bad'];
  }
  if (question !== latestQuestion) return;
  say(byId('confirm-verdict'), text, kind);
  verdictTimer = setTimeout(askForVerdict, VERDICT_MS);
}

/** @param {Action} chosen */
async function send(chosen) {
  const { kind, name, verb } = chosen;
  const body = bodyOf(chosen);
  const done = `${name}: ${VERBS[verb].done}${verb === 'move' ? ` ${node.value}` : ''}${body.for ? ` for ${body.for}` : ''}.`;
  awaited = undefined;
  showResult(`${name}: waiting for the nodes…`, 'doubt');
  try {
    /** @type {Reply} */
    const reply = await (await request('/api/v1/administration', { body, timeout: COMMAND_TIMEOUT_MS })).json();
    const warnings = warningsOf(reply);
    const text = [done, reply.ended !== undefined && `Connections ended: ${reply.ended}.`, warnings].filter(Boolean).join(' ');
    awaited = { line: `pending-${kind}-${name}`, since: performance.now(), text, kind: warnings ? 'doubt' : 'good' };
  } catch (error) {
    showResult(error instanceof Refusal ? refusalText(error) : 'No answer. The change may or may not have been made.', 'bad');
  }
}

/**
 * Reports an action as done when the page has no line about its VIPs any more.
 * @param {number} askedAt when the present page was requested
 */
export function reportProgress(askedAt) {
  if (!awaited || askedAt < awaited.since) return;
  const delay = document.getElementById(awaited.line)?.textContent;
  if (delay && performance.now() - awaited.since < MOVE_TIMEOUT_MS) return showResult(`Waiting: ${delay}.`, 'doubt');
  if (delay) showResult(`Not done: ${delay}. The override stays.`, 'bad');
  else showResult(awaited.text, awaited.kind);
  awaited = undefined;
}

/** @param {() => Promise<unknown>} refresh updates the page after an action */
export function startActions(refresh) {
  document.addEventListener('click', ({ target }) => {
    if (target instanceof HTMLElement && target.matches('button.menu')) openMenu(target);
  });
  menu.addEventListener('keydown', moveInMenu);
  addEventListener('wheel', () => menu.matches(':popover-open') && menu.hidePopover(), { passive: true });
  byId('dismiss').addEventListener('click', () => showResult('', 'good'));
  byId('confirm-no').addEventListener('click', () => dialog.close());
  dialog.addEventListener('input', askForVerdict);
  dialog.addEventListener('close', () => opener?.focus({ preventScroll: true }));
  dialog.addEventListener('submit', async (event) => {
    event.preventDefault();
    dialog.close();
    const part = opener?.closest('section');
    if (action) await send(action);
    await refresh();
    // The action can remove its own row, as an unblock does.
    if (document.activeElement === document.body) part?.querySelector('summary')?.focus({ preventScroll: true });
  });
}
