// Keeps the page up to date: fetches it again after each event and every second, and updates what has changed.
import { reportProgress, showResult, startActions } from './actions.js';
import { byId, find, keepOrderInUse, keepRowInPlace, root, timeOfDay, update } from './dom.js';
import { refreshPlots } from './plots.js';
import { Refusal, fetchDocument, recordDuration, request, session } from './requests.js';

const REFRESH_MS = 1000;
const RETRY_MS = 500;
const CLIENTS_MS = 3000; // each request makes work for all nodes
const CLIENTS_TIMEOUT_MS = 6000; // the node waits for the others
const NO_ANSWER = 'No answer from this node.';

const main = find('main', HTMLElement);
const search = find('#filter', HTMLInputElement);
const filterText = () => search.value.trim().toLowerCase();
/** The id of the row to which a link has led. */
const linkedId = () => location.hash.slice(1);
/** The columns by which the node sorts the tables. */
const sort = { backends: '', clients: '' };
const shownSort = { ...sort };

/**
 * Keeps the order of the rows in use, unless the reader has asked for another one.
 * @param {Document} fresh
 * @param {keyof typeof sort} table
 * @param {string} column by which `fresh` is sorted
 */
function keepOrder(fresh, table, column) {
  if (column === shownSort[table]) keepOrderInUse(fresh);
  shownSort[table] = column;
}

/**
 * Leaves only the backends whose service, name or address has the filter's text.
 * @param {Document} page
 */
function filter(page) {
  const text = filterText();
  for (const service of page.querySelectorAll('.service')) {
    for (const row of service.querySelectorAll('tbody tr')) {
      row.toggleAttribute('hidden', !`${row.id.slice('backend-'.length)} ${row.firstChild?.textContent}`.toLowerCase().includes(text));
    }
    service.toggleAttribute('hidden', text !== '' && !service.querySelector('tbody tr:not([hidden])'));
  }
  page.getElementById(linkedId())?.classList.add('linked');
  page.getElementById('no-match')?.toggleAttribute('hidden', text === '' || page.querySelector('.service:not([hidden])') !== null);
  root.classList.toggle('filtered', text !== '');
}

/** The page with the folded backends that the reader wants: unfolded, searched for, linked, or under the pointer or the focus. */
function selectedPath() {
  const query = new URLSearchParams({ find: filterText(), sort: sort.backends });
  const used = [...document.querySelectorAll('.service:has(details[open]), .service tr:is(:hover, :focus-within)[id]')];
  for (const { id } of used) query.append('show', id.slice(id.indexOf('-') + 1));
  const [, kind, name] = /^(service|backend)-(.+)/.exec(linkedId()) ?? [];
  if (name) query.append('show', kind === 'service' ? `${name}/` : name);
  if (document.querySelector('#more-services[open]')) query.append('show', '*');
  return `/?${query}`;
}

let lastAnswer = Date.now();

/** @param {boolean} isStale */
function setStale(isStale) {
  root.classList.toggle('stale', isStale);
  const line = byId('stale');
  line.hidden = !isStale;
  const text = isStale ? `This node has not answered since ${timeOfDay(lastAnswer)} UTC. The data below is old.` : '';
  if (line.textContent !== text) line.textContent = text;
  if (isStale) document.title = `? no answer · ${find('h1', HTMLElement).textContent}`;
  else if (byId('result').textContent === NO_ANSWER) showResult('', 'good');
}

/** Returns the time until the next update. */
async function updatePage() {
  const start = performance.now(), column = sort.backends;
  try {
    const fresh = await fetchDocument(selectedPath());
    for (const { id, open } of document.querySelectorAll('details')) fresh.getElementById(id)?.toggleAttribute('open', open);
    filter(fresh);
    keepOrder(fresh, 'backends', column);
    keepRowInPlace(() => {
      for (const part of ['#seen', 'main']) update(find(part, HTMLElement), find(part, HTMLElement, fresh));
    });
    if (document.title !== fresh.title) document.title = fresh.title;
  } catch (error) {
    if (error instanceof Refusal && error.status === 401 && session.token) {
      setToken('');
      showResult(`Refused: ${error.message}.`, 'bad');
    } else {
      setStale(true);
    }
    return RETRY_MS;
  }
  lastAnswer = Date.now();
  recordDuration(performance.now() - start);
  setStale(false);
  refreshPlots();
  reportProgress(start);
  // The page of a large cluster takes longer, so it is refreshed less often. A late reply must not delay the next one for long.
  return Math.min(Math.max(REFRESH_MS, 5 * (performance.now() - start)), 4 * REFRESH_MS);
}

/** @type {Promise<void>} */
let running = Promise.resolve();
let isQueued = false, timer = 0;

/** Updates the page after the update that is running. All callers until then share one request. */
export function refresh() {
  if (isQueued) return running;
  isQueued = true;
  running = running.then(async () => {
    isQueued = false;
    clearTimeout(timer);
    timer = setTimeout(refresh, await updatePage());
  });
  return running;
}

let clientsTimer = 0;

/** Shows the clients if the token allows that, and updates them unless they are folded away. */
async function refreshClients() {
  clearTimeout(clientsTimer);
  const section = byId('clients');
  const isAllowed = () => session.token && 'mayListClients' in main.dataset;
  const column = sort.clients, path = `/page/clients?sort=${column}`;
  const fresh = isAllowed() && await fetchDocument(path, CLIENTS_TIMEOUT_MS).catch(() => null);
  if (!isAllowed()) return section.replaceChildren();
  const shown = section.querySelector('details');
  if (fresh) {
    const list = find('details', HTMLDetailsElement, fresh);
    list.open = shown?.open ?? true;
    keepOrder(fresh, 'clients', column);
    keepRowInPlace(() => (shown ? update(shown, list) : section.append(list)));
  }
  shown?.classList.toggle('old', !fresh);
  clearTimeout(clientsTimer);
  if (shown?.open !== false) clientsTimer = setTimeout(refreshClients, CLIENTS_MS);
}

const refreshAll = () => refresh().then(refreshClients);

/**
 * With a token, the node adds the menus and the clients to the page.
 * @param {string} token
 */
async function setToken(token) {
  session.token = token;
  root.classList.toggle('operator', token !== '');
  await refresh();
  find(token ? '#forget' : '[name=token]', HTMLElement).focus({ preventScroll: true });
  await refreshClients();
}

/**
 * Asks the node about a token, so that a wrong one shows before the first action.
 * @param {string} token
 */
async function tryToken(token) {
  if (!/^[!-~]+$/.test(token)) return showResult('Refused: a token has only ASCII letters, digits and signs.', 'bad');
  try {
    await request('/api/v1/rights', { token });
  } catch (error) {
    return showResult(error instanceof Refusal ? `Refused: ${error.message}.` : NO_ANSWER, 'bad');
  }
  showResult('', 'good');
  return setToken(token);
}

/** Takes a token from the address, as the lab prints it, or goes to the row of a link, which may be folded away. */
async function followAddress() {
  if (location.hash.startsWith('#token=')) {
    const token = location.hash.slice('#token='.length);
    history.replaceState(null, '', '/');
    await tryToken(token);
  }
  await refresh();
  const linked = document.getElementById(linkedId());
  linked?.scrollIntoView({ block: linked.matches('tr') ? 'center' : 'start' });
}

function start() {
  byId('controls').hidden = false;
  root.classList.add('scripted');
  const form = byId('controls').querySelector('form');
  form?.addEventListener('submit', (event) => {
    event.preventDefault();
    tryToken(find('input', HTMLInputElement, form).value.trim());
    form.reset();
  });
  document.getElementById('forget')?.addEventListener('click', () => { setToken(''); showResult('', 'good'); });
  search.addEventListener('input', () => { filter(document); refresh(); });
  main.addEventListener('toggle', ({ target }) => {
    if (target instanceof Element && target.closest('#services')) refresh();
    if (target instanceof Element && target.closest('#clients')) refreshClients();
  }, { capture: true });
  main.addEventListener('click', ({ target }) => {
    if (!(target instanceof HTMLElement) || target.dataset.sort === undefined) return;
    sort[target.closest('#clients') ? 'clients' : 'backends'] = target.dataset.sort;
    refreshAll();
  });
  addEventListener('hashchange', followAddress);
  addEventListener('scrollend', refreshPlots);
  startActions(refreshAll);
  // The browser reconnects by itself.
  new EventSource(`/api/v1/events?after=${main.dataset.lastEvent}`).onmessage = refresh;
  const [loading] = performance.getEntriesByType('navigation');
  if (loading instanceof PerformanceNavigationTiming) recordDuration(loading.responseEnd - loading.requestStart);
  refreshPlots();
  followAddress();
}

start();
