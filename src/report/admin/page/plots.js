// The plots of each service's last 15 minutes. Only those in view are fetched.
import { element, isInView, timeOfDay, withNames } from './dom.js';
import { request } from './requests.js';

/**
 * @typedef {'connections' | 'open' | 'failures' | 'bytes_in' | 'bytes_out' | 'first_byte_median_microseconds' | 'first_byte_p99_microseconds'} Field
 * @typedef {{ at: string, event: string, text: string }} Mark
 * @typedef {Record<Field, (number | null)[]> & { start: string, step_seconds: number, marks: Mark[] }} ServiceHistory
 * @typedef {{ title: string, lines: [Field, string][], isRate?: boolean, units: string[], least: number }} Plot
 *   `lines` have their labels. Each of the `units` is 1000 times the one before. The scale ends at `least` or above.
 * @typedef {{ history?: ServiceHistory, from: number, to: number, askedAt: number, cursor?: number }} View
 *   The plots reach `from` one time `to` another. `cursor` is the step that the reader points at.
 */

const REFRESH_MS = 2500;
/** The plots of a node that has just started span this time. */
const SHORTEST_SPAN_MS = 60_000;
/** The size of a plot in its own coordinates. */
const WIDTH = 1000, HEIGHT = 100;
/** The reader gets the text of a mark within this part of a plot's width. */
const NEAR = 0.025;
const COUNTS = ['', 'k', 'M'];

/** @type {Plot[]} */
const PLOTS = [
  { title: 'New connections/s', lines: [['connections', '']], isRate: true, units: COUNTS, least: 1 },
  { title: 'Open connections', lines: [['open', '']], units: COUNTS, least: 2 },
  { title: 'Failures/s', lines: [['failures', '']], isRate: true, units: COUNTS, least: 1 },
  { title: 'Bytes/s', lines: [['bytes_out', 'out'], ['bytes_in', 'in']], isRate: true, units: ['B', 'kB', 'MB', 'GB'], least: 1000 },
  {
    title: 'Time to the first byte',
    lines: [['first_byte_median_microseconds', 'median'], ['first_byte_p99_microseconds', 'p99']],
    units: ['µs', 'ms', 's'],
    least: 1000,
  },
];

/** @type {WeakMap<HTMLElement, View>} */
const views = new WeakMap();

/**
 * @param {number | null | undefined} value
 * @param {string[]} units
 */
function format(value, units) {
  if (value === null || value === undefined) return '–';
  const power = Math.min(units.length - 1, value < 1000 ? 0 : Math.floor(Math.log10(value) / 3));
  const scaled = value / 1000 ** power;
  return `${scaled < 100 ? Number(scaled.toPrecision(2)) : Math.round(scaled)} ${units[power]}`.trim();
}

/**
 * The next round number whose half is round, too.
 * @param {number} highest
 */
function endOfScale(highest) {
  const magnitude = 10 ** Math.floor(Math.log10(highest));
  return magnitude * ([1, 2, 4, 6, 8].find((factor) => factor * magnitude >= highest) ?? 10);
}

/**
 * @param {string} tag
 * @param {Record<string, string>} attributes
 */
function shape(tag, attributes) {
  const made = document.createElementNS('http://www.w3.org/2000/svg', tag);
  for (const [name, value] of Object.entries(attributes)) made.setAttribute(name, value);
  return made;
}

/**
 * @param {ServiceHistory} history
 * @param {number} step
 */
const startOf = (history, step) => Date.parse(history.start) + 1000 * history.step_seconds * step;

/**
 * @param {View} view
 * @param {number} time
 */
const xOf = ({ from, to }, time) => (WIDTH * (time - from) / (to - from)).toFixed(1);

/**
 * @param {ServiceHistory} history
 * @param {Plot} plot
 * @param {Field} field
 */
const valuesOf = (history, plot, field) => history[field].map((value) => (value !== null && plot.isRate ? value / history.step_seconds : value));

/**
 * One value for the whole of each step, and nothing for a step without one.
 * @param {View} view
 * @param {ServiceHistory} history
 * @param {(number | null)[]} values
 * @param {number} top the end of the scale
 */
function outline(view, history, values, top) {
  return values.map((value, step) => {
    if (value === null) return '';
    const y = (HEIGHT * (1 - value / top)).toFixed(1);
    const begin = (values[step - 1] ?? null) === null ? `M${xOf(view, startOf(history, step))} ${y}` : `V${y}`;
    return `${begin}H${xOf(view, startOf(history, step + 1))}`;
  }).join('');
}

/**
 * @param {View} view
 * @param {ServiceHistory} history
 * @param {Plot} plot
 */
function figure(view, history, plot) {
  const lines = plot.lines.map(([field]) => valuesOf(history, plot, field));
  const top = endOfScale(Math.max(plot.least, ...lines.flat().map(Number)));
  const svg = shape('svg', { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: 'none', 'aria-hidden': 'true' });
  svg.append(shape('path', { class: 'grid', d: [0, HEIGHT / 2, HEIGHT].map((y) => `M0 ${y}H${WIDTH}`).join('') }));
  for (const [index, values] of lines.entries()) {
    const d = outline(view, history, values, top);
    if (d && index === 0 && !values.includes(null)) {
      svg.append(shape('path', { class: 'area', d: `${d}V${HEIGHT}H${xOf(view, startOf(history, 0))}Z` }));
    }
    svg.append(shape('path', { class: `line line-${index}`, d }));
  }
  for (const { at, event } of history.marks) {
    svg.append(shape('path', { class: 'mark', 'data-event': event, d: `M${xOf(view, Date.parse(at))} -8V${HEIGHT}` }));
  }
  svg.append(shape('path', { class: 'cursor' }));
  const isAlarming = plot.lines[0][0] === 'failures' && lines[0].some(Boolean);
  return element('figure', isAlarming ? 'alarming' : '',
    element('figcaption', '', element('span', '', plot.title), element('span', 'values')),
    element('div', 'scale', ...[top, top / 2].map((value) => element('span', '', format(value, plot.units))), element('span', '', '0')),
    svg,
    element('div', 'times', ...[view.from, view.to].map((time) => element('span', '', timeOfDay(time).slice(0, 5)))));
}

/**
 * Shows the values of the step that the reader points at, or else of the latest one, and the marks near it.
 * @param {HTMLElement} place
 * @param {View} view
 */
function showValues(place, view) {
  const { history, cursor } = view;
  if (!history) return;
  const step = cursor ?? history.open.length - 1;
  const middle = startOf(history, step + 0.5);
  for (const [index, drawn] of place.querySelectorAll('figure').entries()) {
    const plot = PLOTS[index];
    drawn.querySelector('.values')?.replaceChildren(...plot.lines.map(([field, label], line) => element(
      'span', label && `key-${line}`, label && `${label} `, element('b', '', format(valuesOf(history, plot, field)[step], plot.units)))));
    drawn.querySelector('.cursor')?.setAttribute('d', cursor === undefined ? '' : `M${xOf(view, middle)} 0V${HEIGHT}`);
  }
  const reach = Math.max(NEAR * (view.to - view.from), 500 * history.step_seconds);
  const marks = history.marks.filter(({ at }) => cursor === undefined || Math.abs(Date.parse(at) - middle) <= reach).slice(-3).reverse();
  const when = cursor === undefined ? [] : [element('b', '', `Values at ${timeOfDay(startOf(history, step))} UTC`)];
  place.querySelector('.legend')?.replaceChildren(
    ...when, ...marks.map(({ at, text }) => element('span', 'marked', `${timeOfDay(Date.parse(at))} `, ...withNames(text))));
}

/**
 * Lets the pointer and the arrow keys choose a step.
 * @param {HTMLElement} place
 */
function prepare(place) {
  /** @type {View} */
  const view = { from: 0, to: 0, askedAt: -Infinity };
  const count = () => view.history?.open.length ?? 0;
  /** @param {number} [step] */
  const choose = (step) => {
    view.cursor = step === undefined || count() === 0 ? undefined : Math.max(0, Math.min(count() - 1, step));
    showValues(place, view);
  };
  /** @param {PointerEvent} event */
  const point = ({ target, clientX }) => {
    const box = target instanceof Element && target.closest('figure')?.querySelector('svg')?.getBoundingClientRect();
    if (!box || !view.history) return;
    const time = view.from + (view.to - view.from) * (clientX - box.left) / box.width;
    choose(Math.floor((time - startOf(view.history, 0)) / (1000 * view.history.step_seconds)));
  };
  place.addEventListener('pointermove', point);
  place.addEventListener('pointerdown', point);
  // A finger leaves as soon as it is lifted.
  place.addEventListener('pointerleave', ({ pointerType }) => pointerType === 'touch' || choose());
  place.addEventListener('blur', () => choose());
  place.addEventListener('keydown', (event) => {
    if (event.key !== 'ArrowLeft' && event.key !== 'ArrowRight') return;
    event.preventDefault();
    choose((view.cursor ?? count()) + (event.key === 'ArrowLeft' ? -1 : 1));
  });
  place.tabIndex = 0;
  place.setAttribute('role', 'group');
  place.setAttribute('aria-label', 'The last 15 minutes on all nodes. The arrow keys choose a time.');
  views.set(place, view);
  return view;
}

/** @param {HTMLElement} place */
async function refreshPlot(place) {
  const view = views.get(place) ?? prepare(place);
  if (performance.now() - view.askedAt < REFRESH_MS) return;
  view.askedAt = performance.now();
  const reply = await request(`/api/v1/history?${new URLSearchParams({ service: place.dataset.service ?? '' })}`);
  /** @type {{ now: string, services: ServiceHistory[] }} */
  const { now, services: [history] } = await reply.json();
  if (!history) return;
  view.history = history;
  view.to = Date.parse(now);
  view.from = Math.min(startOf(history, 0), view.to - SHORTEST_SPAN_MS);
  place.replaceChildren(...PLOTS.map((plot) => figure(view, history, plot)), element('p', 'legend'));
  showValues(place, view);
}

export function refreshPlots() {
  for (const place of document.querySelectorAll('.plots')) {
    // After a failure the old plot stays. The page itself reports a node that doesn't answer.
    if (place instanceof HTMLElement && isInView(place, innerHeight / 2)) refreshPlot(place).catch(() => {});
  }
}
