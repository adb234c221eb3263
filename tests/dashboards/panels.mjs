// Compares what the panels show with a known history of three nodes, which tests/e2e/monitoring/dashboards.rs plays:
//
// 1. `web/web1` dies, and `app/app2` replies after 300 ms.
// 2. ha1 loses its power, and ha2 takes over. ha1 boots, and gets the VIPs back.
// 3. An operator drains ha2, and `app/app2` resets its clients.
// 4. ha3 loses its power.
//
//   node tests/dashboards/panels.mjs FROM TO        (in seconds of the Unix epoch)

import { readFileSync } from 'node:fs';
import { join } from 'node:path';
import { isDeepStrictEqual } from 'node:util';
import { show, theme } from './grafana.mjs';
import { draw } from './picture.mjs';

const directory = process.env.DASHBOARDS ?? join(import.meta.dirname, '../../dashboards');
const boards = Object.fromEntries(['cluster', 'service', 'node', 'failover'].map((name) =>
  [name, JSON.parse(readFileSync(join(directory, `${name}.json`), 'utf8'))]));
const [from, to] = process.argv.slice(2).map(Number);
const view = { from, to, step: 1, variables: { service: 'app', vip: 'vi_1' } };

// Also the panels in collapsed rows.
const panels = (board) => board.panels.flatMap((panel) => (panel.type === 'row' ? panel.panels : [panel]));

const COLOURS = ['green', 'orange', 'red', 'blue', 'dark-blue', 'gray'];
// Such as `green holds`.
function word({ text, colour }) {
  const name = COLOURS.find((name) => theme.visualization.getColorByName(name).toLowerCase() === colour?.toLowerCase());
  return name ? `${name} ${text}` : text;
}

let [checks, failures] = [0, 0];
// `pick` takes the interesting part of what the panel shows.
async function expect(board, type, title, pick, expected, changes = {}) {
  const panel = panels(boards[board]).find((panel) => panel.type === type && panel.title === title);
  const found = panel ? pick(await show(panel, { ...view, ...changes })) : 'no such panel';
  checks += 1;
  if (isDeepStrictEqual(found, expected)) return;
  failures += 1;
  console.error(`${board}: ${title} ${JSON.stringify(changes)}: ${JSON.stringify(found)}, expected ${JSON.stringify(expected)}`);
}

const tile = (board, title, expected) => expect(board, 'stat', title, ({ tiles }) => tiles.map(word).join(), expected);
await tile('cluster', 'VIPs in trouble', 'green 0');
await tile('cluster', 'Services down', 'green 0');
await tile('cluster', 'Nodes down', 'red 1');
await tile('cluster', 'Backends and checks down', 'orange 1');
await tile('cluster', 'VIPs without a spare', 'orange 2');
await tile('service', 'Backends up', 'green 100%');
await tile('failover', 'Held by', 'blue ha1');
await tile('failover', 'Takeovers', 'blue 2');
await tile('service', 'Turned away', 'green 0 c/s');
await tile('service', 'Silent backends', 'orange 1');

// The cells of these columns, in sorted rows.
const table = (board, title, names, expected) => expect(board, 'table', title, ({ hiddenFrames, columns, rows }) => {
  const cells = (row) => names.map((name) => word(row[columns.indexOf(name)] ?? { text: 'no column' })).join(', ');
  return hiddenFrames ? 'several frames' : rows.map(cells).sort();
}, expected);
await table('cluster', 'Nodes', ['node', 'state', 'admin', 'VIPs held'], ['ha1, green up, green ready, 2', 'ha2, green up, orange drain, 0', 'ha3, red down, , ']);
await table('cluster', 'Firing alerts', ['severity', 'alert', 'object'], [
  'orange warning, ChintheBackendDown, web web1', 'orange warning, ChintheBackendSilent, app app2', 'orange warning, ChintheNodeDown, ha3',
]);
await expect('cluster', 'table', 'Nodes', ({ columns, rows }) => rows[0][columns.indexOf('configuration')].text.length, 8);
await table('cluster', "Each node's view of each backend", ['backend', 'ha2'], [
  'app/app1, green up', 'app/app2, orange silent', 'db/primary, green up', 'db/replica, blue other role', 'web/web1, red down', 'web/web2, green up',
]);
await expect('cluster', 'table', "Each node's view of each backend", ({ columns, rows }) => word(rows[1][columns.indexOf('ha1')]), 'orange silent');
await table('service', 'Backends', ['backend', 'state'], ['app1, green used', 'app2, orange silent']);

// The states in one row. A scrape can fail on a busy machine, so only a gap at the end counts.
const timeline = (board, title, row, expected, changes) => expect(board, 'state-timeline', title, ({ series }) => {
  const bars = series.find(({ name }) => name === row)?.bars.map(word) ?? [];
  const states = bars.filter((bar, index) => bar !== 'gap' || index === bars.length - 1);
  return states.filter((state, index) => state !== states[index - 1]);
}, expected, changes);
await expect('cluster', 'state-timeline', 'Holders', ({ series }) => series.map(({ name }) => name).sort(), ['vi_1', 'vi_2']);
// A scrape can fall into a takeover.
const holders = ({ series }) => [...new Set(series[0].bars.map(word))].filter((bar) => bar !== 'red none' && bar !== 'gap');
await expect('cluster', 'state-timeline', 'Holders', holders, ['green ha1', 'blue ha2']);
const lastHolder = ({ series }) => word(series[0].bars.at(-1));
await expect('cluster', 'state-timeline', 'Holders', lastHolder, 'green ha1');
await expect('cluster', 'state-timeline', 'Holders', lastHolder, 'gray no data', { to: to + 600, step: 5 });
await timeline('service', 'Which backends are used', 'web/web1 on ha2', ['green used', 'red out'], { from: from - 3, variables: { service: 'web' } });
await timeline('node', 'Administrative state', 'ha2', ['green ready', 'orange drain']);
await timeline('failover', 'State on each node', 'ha3', ['blue backup', 'gap']);
await expect('failover', 'state-timeline', 'State on each node', ({ series }) => word(series[1].bars.at(-1)), 'orange drained');
await timeline('failover', 'The address in each kernel', 'ha2', ['dark-blue –', 'green has it', 'dark-blue –']);
await timeline('failover', 'The holder according to each node', 'ha2: ha2', ['green holds', 'gap']);

// The highest value of each series whose name matches.
const peaks = (pattern) => ({ series }) => Object.fromEntries(series.filter(({ name }) => pattern.test(name))
  .map(({ name, points }) => [name, Math.max(...points.map(([, value]) => value ?? 0))]));
// Each step puts the events at other places between the points of a graph.
for (const step of [1, 2, 3, 4, 5]) {
  const changes = { step, from: from - step };
  await expect('cluster', 'state-timeline', 'Changes and problems', (shown) => peaks(/^vi_1 taken over: (?!vacant)/)(shown),
    { 'vi_1 taken over: holder_silent': 1, 'vi_1 taken over: priority': 1 }, changes);
  await expect('cluster', 'state-timeline', 'Changes and problems', peaks(/web1 down|ha1|ha3 is/),
    { 'ha1 is dead': 1, 'ha3 is dead': 1, 'ha1 started': 1, 'web/web1 down': 1 }, changes);
}
const above = (limit) => (shown) => Object.entries(peaks(/./)(shown)).filter(([, value]) => value > limit).map(([name]) => name);
await expect('service', 'timeseries', 'Time to the first byte by backend', (shown) => [...new Set(above(0.25)(shown).map((name) => name.split(' ')[0]))], ['app/app2']);
await expect('service', 'timeseries', 'Resets and endings without a reply', above(2), ['app/app2 backend_reset']);
await expect('cluster', 'timeseries', 'New connections', (shown) => above(0)(shown).sort(), ['app', 'node ha1', 'node ha2', 'web']);
await expect('service', 'timeseries', 'Open connections and their limit', above(100), ['limit of app']);

for (const [name, board] of Object.entries(boards)) {
  // `show` throws if Prometheus refuses a query, or Grafana a transformation.
  for (const panel of panels(board)) await show(panel, view);
  // An hour later Prometheus has no data.
  for (const { title } of panels(board).filter(({ type }) => type === 'stat')) {
    await expect(name, 'stat', title, ({ tiles }) => tiles.map(word).join(), 'gray no data', { from: to + 3600, to: to + 3660 });
  }
  if (process.env.CHINTHE_PICTURES) await draw(board, view, join(process.env.CHINTHE_PICTURES, `${name}.png`));
}
console.log(`${checks} checks, ${failures} failures`);
process.exit(failures ? 1 : 0);
