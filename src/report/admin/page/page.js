// Keeps the page up to date: fetches it again after each event and every second, and updates what has changed.
'use strict';

const REFRESH_MS = 1000;
const CLIENTS_MS = 3000; // each request makes work for all nodes
const TIMEOUT_MS = 5000;
const COMMAND_TIMEOUT_MS = 50_000; // a command waits for the other nodes
const PLOT_SECONDS = 120;
const RATE_SAMPLES = 5; // the other nodes' numbers arrive in steps of about a second
const SETTLE_SECONDS = 4; // the numbers of a node that comes or goes follow its state within this time
const MOVE_TIMEOUT_MS = 60_000; // as for the commands
const RESULT_MS = 8000; // a success message disappears after this time; an error stays
const root = document.documentElement;
const byId = (id) => document.getElementById(id);

// ---- Refresh ----

// Makes `node` equal to `fresh`. Equal parts are not replaced, so that focus, selection and scroll position stay.
// A child with an id keeps it, so that a button never comes to stand for something else.
function update(node, fresh) {
  if (node.nodeType !== Node.ELEMENT_NODE) {
    if (node.nodeValue !== fresh.nodeValue) node.nodeValue = fresh.nodeValue;
    return;
  }
  for (const { name } of [...node.attributes]) if (!fresh.hasAttribute(name)) node.removeAttribute(name);
  for (const { name, value } of fresh.attributes) {
    if (node.getAttribute(name) !== value) node.setAttribute(name, value);
  }
  if (node.hasAttribute('data-live')) return; // this script writes the content
  const old = [...node.childNodes];
  const named = new Map(old.filter(({ id }) => id).map((child) => [child.id, child]));
  const unnamed = old.filter(({ id }) => !id).values();
  const children = new Set([...fresh.childNodes].map((child) => {
    const same = child.id ? named.get(child.id) : unnamed.next().value;
    if (same?.nodeName !== child.nodeName) return child;
    update(same, child);
    return same;
  }));
  for (const child of old) if (!children.has(child)) child.remove();
  let next = node.firstChild;
  for (const child of children) {
    if (child === next) next = next.nextSibling;
    else node.insertBefore(child, next);
  }
}

// Runs `change`, and scrolls so that the row under the pointer or with the focus stays in its place.
function keepRowInPlace(change) {
  const row = document.querySelector('tbody tr:hover') ?? document.querySelector('tbody tr:has(:focus-visible)');
  const before = row?.getBoundingClientRect();
  change();
  if (!row?.checkVisibility() || before.bottom < 0 || before.top > innerHeight) return;
  for (const scroller of [row.closest('.wide'), window]) scroller.scrollBy(0, row.getBoundingClientRect().top - before.top);
}

const filterText = () => byId('filter').value.trim().toLowerCase();

// Leaves only the backends whose service, name or address has the filter's text.
function filter(page) {
  const text = filterText();
  for (const service of page.querySelectorAll('.service')) {
    for (const row of service.querySelectorAll('tbody tr')) {
      row.hidden = !`${row.id.slice('backend-'.length)} ${row.firstChild.textContent}`.toLowerCase().includes(text);
    }
    service.hidden = text !== '' && !service.querySelector('tbody tr:not([hidden])');
  }
  root.classList.toggle('filtered', text !== '');
}

async function fetchPage(headers, path = '/') {
  const answer = await fetch(path, { headers, cache: 'no-store', signal: AbortSignal.timeout(TIMEOUT_MS) });
  if (!answer.ok) throw Object.assign(new Error(answer.statusText), { status: answer.status });
  return new DOMParser().parseFromString(await answer.text(), 'text/html');
}

// The page with the folded backends that the reader wants: unfolded, searched for, or under the pointer or the focus.
function selectedPath() {
  const query = new URLSearchParams({ find: filterText() });
  for (const { id } of document.querySelectorAll('.service:has(details[open]), .service tr:is(:hover, :focus-within)[id]')) {
    query.append('show', id.slice(id.indexOf('-') + 1));
  }
  return `/?${query}`;
}

let refreshing = false, refreshAgain = false, timer = 0, lastAnswer = new Date();

async function refresh() {
  if (refreshing) { refreshAgain = true; return; }
  refreshing = true;
  clearTimeout(timer);
  const start = performance.now();
  try {
    const fresh = await fetchPage({}, selectedPath());
    for (const { id, open } of document.querySelectorAll('details')) fresh.getElementById(id)?.toggleAttribute('open', open);
    filter(fresh);
    keepRowInPlace(() => {
      for (const part of ['#seen', 'main']) update(document.querySelector(part), fresh.querySelector(part));
    });
    if (document.title !== fresh.title) document.title = fresh.title;
    lastAnswer = new Date();
    setStale(false);
    drawPlots();
    if (start > awaited?.since) reportMove();
  } catch {
    setStale(true);
  }
  refreshing = false;
  // The page of a large cluster takes longer, so it is refreshed less often.
  timer = setTimeout(refresh, refreshAgain ? 0 : Math.max(REFRESH_MS, 5 * (performance.now() - start)));
  refreshAgain = false;
}

let clientsTimer = 0;

// Shows the clients while there is a token, and updates them unless they are folded away.
async function refreshClients() {
  clearTimeout(clientsTimer);
  const section = byId('clients');
  const fresh = token && await fetchPage({ Authorization: `Bearer ${token}` }, '/page/clients').catch(() => null);
  if (!token) return section.replaceChildren();
  if (fresh) {
    const list = fresh.getElementById('client-list');
    list.open = byId('client-list')?.open ?? true;
    keepRowInPlace(() => (section.firstChild ? update(section.firstChild, list) : section.append(list)));
  }
  section.firstChild?.classList.toggle('old', !fresh);
  clearTimeout(clientsTimer);
  if (section.firstChild?.open !== false) clientsTimer = setTimeout(refreshClients, CLIENTS_MS);
}

function setStale(stale) {
  root.classList.toggle('stale', stale);
  const line = byId('stale');
  line.hidden = !stale;
  const text = stale ? `This node has not answered since ${lastAnswer.toISOString().slice(11, 19)} UTC. The data below is old.` : '';
  if (line.textContent !== text) line.textContent = text;
}

// Refreshes at once after each event. The browser reconnects by itself.
function followEvents() {
  const stream = new EventSource(`/api/v1/events?after=${document.querySelector('main').dataset.lastEvent}`);
  stream.onmessage = refresh;
}

// ---- Plots: new connections per second ----

const samples = new Map(); // service -> [{ time, total }]
let running = document.querySelector('main').dataset.running, settledAt = 0;

function drawPlots() {
  const now = performance.now() / 1000;
  // The total of a node that returns is no new connections.
  const nodes = document.querySelector('main').dataset.running;
  if (nodes !== running) [running, settledAt] = [nodes, now + SETTLE_SECONDS];
  if (now < settledAt) return samples.clear();
  for (const svg of document.querySelectorAll('svg[data-total]')) {
    const points = samples.get(svg.dataset.plot) ?? [];
    const total = Number(svg.dataset.total);
    if (points.length && points.at(-1).total > total) points.length = 0; // a node has ended or restarted
    if (!points.length || now - points.at(-1).time > 0.9) points.push({ time: now, total });
    while (points.length && now - points[0].time > PLOT_SECONDS) points.shift();
    samples.set(svg.dataset.plot, points);
    svg.classList.toggle('idle', points[0].total === total);
    if (points.length < 2) continue;
    const rates = points.slice(1).map((point, index) => {
      const before = points[Math.max(0, index + 1 - RATE_SAMPLES)];
      return { time: point.time, rate: (point.total - before.total) / (point.time - before.time) };
    });
    const max = Math.max(1, ...rates.map(({ rate }) => rate));
    const line = rates.map(({ time, rate }) =>
      `${(PLOT_SECONDS - (now - time)).toFixed(1)},${(23 - (22 * rate) / max).toFixed(1)}`).join(' ');
    const polyline = svg.firstChild ?? svg.appendChild(
      document.createElementNS('http://www.w3.org/2000/svg', 'polyline'));
    polyline.setAttribute('points', line);
    const label = document.querySelector(`[data-rate="${CSS.escape(svg.dataset.plot)}"]`);
    const rate = rates.at(-1).rate;
    label.textContent = rate < 10 ? rate.toFixed(1) : Math.round(rate).toLocaleString('en');
    label.nextSibling.textContent = ' new per second';
  }
}

// ---- Actions: drain, maint, ready, move, block, unblock ----

let token = '';     // stored only here, until the page is closed
let action = null;  // what the open dialog asks about
let awaited = null; // the action whose VIPs have not moved yet
let resultTimer = 0;

const EFFECTS = {
  block: { client: 'All nodes refuse it, and reset its open connections now.' },
  unblock: { client: 'It can connect again.' },
  drain: {
    backend: 'It gets no new connections. Open connections and health checks continue.',
    node: 'It gives up its VIPs, and another node takes them over at once.',
  },
  maint: {
    backend: 'It gets no new connections and no health checks. Open connections continue.',
    node: 'It gives up its VIPs, and another node takes them over at once.',
  },
  move: {
    vip: 'The selected node takes the VIP over now, and holds it whenever it can. Open connections continue on the old holder.',
  },
  ready: {
    backend: 'It gets new connections as soon as a new health check passes.',
    node: 'It can hold VIPs again, and takes over those for which it has the highest priority.',
  },
};

function openDialog({ kind, name, service, state, nodes, moved, warning }) {
  action = { kind, name, service, state };
  byId('confirm-title').textContent = `${state} ${name}${service ? ` in ${service}` : ''}?`;
  byId('confirm-effect').textContent = EFFECTS[state][kind];
  byId('confirm-warning').textContent = warning ?? '';
  byId('confirm-warning').hidden = !warning;
  const options = state === 'move' ? nodes.split(' ').filter(Boolean).map((node) => new Option(node)) : [];
  if (moved !== undefined) options.push(new Option('the node with the highest priority', ''));
  byId('confirm-node').replaceChildren(...options);
  byId('confirm-node').parentElement.hidden = state !== 'move';
  // A forgotten move would surprise the next operator.
  byId('confirm-duration').value = state === 'move' ? '10m' : '';
  byId('confirm-reason').value = '';
  byId('confirm-force').checked = false;
  byId('confirm-force').parentElement.hidden = state === 'move';
  showDuration();
  byId('confirm').showModal();
}

// Ending an override has no duration.
function showDuration() {
  const ends = ['ready', 'unblock'].includes(action.state) || (action.state === 'move' && !byId('confirm-node').value);
  byId('confirm-duration').parentElement.hidden = ends;
}

async function send({ kind, name, service, state }, node, duration) {
  const request = { target: { [kind]: kind === 'client' ? { network: name, service } : name } };
  if (state === 'move') request.holder = node || null;
  else if (kind === 'client') request.blocked = state === 'block';
  else request.state = state;
  if (duration) request.for = duration;
  request.reason = byId('confirm-reason').value;
  if (byId('confirm-force').checked) request.force = true;
  const setting = kind === 'client' ? `${state}ed` : state !== 'move' ? state : node ? `holder ${node}` : 'automatic choice of the holder';
  awaited = null;
  showResult(`${name}: waiting for the nodes…`, 'doubt');
  try {
    const answer = await fetch('/api/v1/administration', {
      method: 'POST',
      headers: { 'Content-Type': 'application/json', Authorization: `Bearer ${token}` },
      body: JSON.stringify(request),
      signal: AbortSignal.timeout(COMMAND_TIMEOUT_MS),
    });
    const document = await answer.json();
    if (answer.status === 401) setToken('');
    const ended = 'ended' in document ? ` Connections ended: ${document.ended}.` : '';
    const success = `${name}: ${setting}${duration ? ` for ${duration}` : ''}.${ended}`;
    const warnings = (document.warnings ?? []).map(({ message }) => ` Warning: ${message}.`).join('');
    const failure = `${answer.status === 504 ? 'Not confirmed' : 'Refused'}: ${document.detail}.`;
    const result = [success + warnings, warnings ? 'bad' : 'good'];
    if (!answer.ok) showResult(failure, 'bad');
    else awaited = { line: `pending-${kind}-${name}`, since: performance.now(), result };
  } catch {
    showResult('No answer. The change may or may not have been made.', 'bad');
  }
  refresh();
  if (kind === 'client') refreshClients();
}

// The page has a line for each override whose VIPs have not moved yet.
function reportMove() {
  const delay = byId(awaited.line)?.textContent;
  if (delay && performance.now() - awaited.since < MOVE_TIMEOUT_MS) return showResult(`Waiting: ${delay}.`, 'doubt');
  showResult(...(delay ? [`Not done: ${delay}. The override stays.`, 'bad'] : awaited.result));
  awaited = null;
}

function showResult(text, kind) {
  if (byId('result').textContent !== text) byId('result').textContent = text;
  byId('result').className = kind;
  clearTimeout(resultTimer);
  if (kind === 'good') resultTimer = setTimeout(() => { byId('result').textContent = ''; }, RESULT_MS);
}

// Shows the buttons if there is a token.
function setToken(value) {
  token = value;
  root.classList.toggle('operator', token !== '');
  refreshClients();
  (token ? byId('forget') : byId('controls').querySelector('input')).focus({ preventScroll: true });
}

// Asks for the page with the token, so that a wrong one shows before the first action.
async function tryToken(value) {
  if (!/^[!-~]+$/.test(value)) return showResult('Refused: a token has only ASCII letters, digits and signs.', 'bad');
  try {
    if (!('operator' in (await fetchPage({ Authorization: `Bearer ${value}` })).body.dataset)) {
      return showResult('Refused: the token is wrong.', 'bad');
    }
    setToken(value);
    showResult('', 'good');
  } catch (error) {
    showResult(error.status === 401 ? 'Refused: the token is wrong.' : 'No answer from this node.', 'bad');
  }
}

function start() {
  const controls = byId('controls');
  controls.hidden = false;
  controls.querySelector('form')?.addEventListener('submit', (event) => {
    event.preventDefault();
    const form = event.currentTarget;
    tryToken(form.elements.token.value.trim());
    form.reset();
  });
  byId('forget')?.addEventListener('click', () => { setToken(''); showResult('', 'good'); });
  byId('filter').addEventListener('input', () => { filter(document); refresh(); });
  document.querySelector('main').addEventListener('toggle', ({ target }) => target.matches('.service details') && refresh(), { capture: true });
  document.addEventListener('click', ({ target }) => {
    const button = target.closest('button[data-state]');
    if (button) openDialog(button.dataset);
  });
  byId('clients').addEventListener('toggle', refreshClients, { capture: true });
  byId('confirm-node').addEventListener('change', showDuration);
  byId('confirm-no').addEventListener('click', () => byId('confirm').close());
  byId('confirm-yes').addEventListener('click', () => {
    byId('confirm').close();
    const duration = byId('confirm-duration');
    send(action, byId('confirm-node').value, duration.parentElement.hidden ? '' : duration.value);
  });
  drawPlots();
  followEvents();
  refresh();
}

start();
