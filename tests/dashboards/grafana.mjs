// What a panel shows, computed by Grafana's own library from the results of a real Prometheus: its transformations, overrides,
// thresholds, value mappings, units and colours. The data source and the panels are not on npm. This file does their part
// as far as our dashboards use it.

import { createRequire } from 'node:module';

const require = createRequire(import.meta.url);
// The library needs a `window` while it loads. This dependency would then expect a whole browser, so it is loaded first.
require('react-use');
globalThis.window = Object.assign(globalThis, { addEventListener() {} });
globalThis.navigator ??= { languages: ['en-US'] };
const grafana = require('@grafana/data');
const { lastValueFrom } = require('rxjs');

const PROMETHEUS = process.env.PROMETHEUS ?? 'http://127.0.0.1:9090';
// In seconds.
const SCRAPE_INTERVAL = 1;

export const theme = grafana.createTheme();
const replaceVariables = (text) => text;

grafana.standardTransformersRegistry.setInit(() =>
  Object.values(grafana.standardTransformers)
    .filter((transformer, index, all) => all.findIndex(({ id }) => id === transformer.id) === index)
    .map((transformer) => ({ id: transformer.id, name: transformer.name, transformation: async () => transformer })));

// Grafana's application registers these options of a field, each for the types of fields that it applies to.
const isNumber = (field) => field.type === grafana.FieldType.number;
const isNoTime = (field) => field.type !== grafana.FieldType.time;
const fieldConfigRegistry = new grafana.FieldConfigOptionsRegistry(() =>
  Object.entries({
    unit: () => true,
    min: isNumber,
    max: isNumber,
    decimals: isNumber,
    noValue: () => true,
    color: () => true,
    mappings: isNoTime,
    thresholds: () => true,
    'custom.cellOptions': () => true,
    'custom.hideFrom': () => true,
    'custom.transform': isNoTime,
  }).map(([id, shouldApply]) => ({
    id,
    name: id,
    path: id.replace('custom.', ''),
    isCustom: id.startsWith('custom.'),
    process: (value) => structuredClone(value),
    shouldApply,
  })));

// The series of a query. `view` has `from` and `to` in seconds, the `step` that the panel's width allows, and the variables.
async function query(target, view) {
  const rateInterval = Math.max(view.step + SCRAPE_INTERVAL, 4 * SCRAPE_INTERVAL);
  const step = target.interval === '$__rate_interval' ? rateInterval : view.step;
  const values = { ...view.variables, __interval: `${view.step}s`, __rate_interval: `${rateInterval}s`, __rate_interval_ms: rateInterval * 1000, __range: `${Math.round(view.to - view.from)}s` };
  const expression = target.expr.replace(/\$(\w+)/g, (word, name) => values[name] ?? (name === '1' ? word : '.+'));
  const aligned = (time) => Math.floor(time / step) * step;
  const [path, times] = target.instant
    ? ['query', { time: view.to }]
    : ['query_range', { start: aligned(view.from), end: aligned(view.to), step }];
  const reply = await fetch(`${PROMETHEUS}/api/v1/${path}`, { method: 'POST', body: new URLSearchParams({ query: expression, ...times }) });
  const { data, error } = await reply.json();
  if (error) throw new Error(`${expression}: ${error}`);
  return data.result.map(({ metric, values, value }) => {
    const points = values ?? [value];
    const numbers = points.map(([, number]) => Number(number.replace('Inf', 'Infinity')));
    return { labels: metric, step, times: points.map(([time]) => time * 1000), numbers };
  });
}

// The frames of the Prometheus data source: one for each series, or one for each query with the format `table`.
async function frames(panel, view) {
  const results = await Promise.all(panel.targets.map((target) => query(target, view)));
  const withData = results.filter((series) => series.length).length;
  return panel.targets.flatMap(({ refId, format, legendFormat }, index) => {
    const series = results[index];
    if (format === 'table' && series.length) {
      const labels = [...new Set(series.flatMap((one) => Object.keys(one.labels).sort()))];
      const column = (value) => series.flatMap((one) => one.times.map((_, index) => value(one, index)));
      return [[
        { name: 'Time', type: 'time', values: column((one, index) => one.times[index]) },
        ...labels.map((name) => ({ name, type: 'string', values: column((one) => one.labels[name] ?? '') })),
        { name: withData > 1 ? `Value #${refId}` : 'Value', type: 'number', values: column((one, index) => one.numbers[index]) },
      ]].map((fields) => grafana.createDataFrame({ refId, fields }));
    }
    return series.map(({ labels, step, times, numbers }) => {
      const config = legendFormat === '__auto' ? {} : { displayNameFromDS: grafana.renderLegendFormat(legendFormat, labels) };
      const time = { name: 'Time', type: 'time', values: times, config: { interval: step * 1000 } };
      return grafana.createDataFrame({ refId, fields: [time, { name: 'Value', type: 'number', values: numbers, labels, config }] });
    });
  });
}

const shown = (display) => ({ text: grafana.formattedValueToString(display), colour: display.color });

function tiles(panel, data, fieldConfig) {
  const { reduceOptions } = panel.options;
  return grafana.getFieldDisplayValues({ data, fieldConfig, reduceOptions, replaceVariables, theme }).map(({ display }) => shown(display));
}

// A table shows only its first frame, and colours only the cells whose options ask for it.
function table(data) {
  const fields = data[0]?.fields ?? [];
  const cell = (field, row) => {
    const { text: spaced, colour } = shown(field.display(field.values[row]));
    // A browser shows several spaces as one.
    const text = spaced.replace(/ +/g, ' ');
    return field.config.custom.cellOptions.type === 'color-text' ? { text, colour } : { text };
  };
  return {
    hiddenFrames: Math.max(0, data.length - 1),
    columns: fields.map((field) => grafana.getFieldDisplayName(field, data[0], data)),
    rows: Array.from({ length: data[0]?.length ?? 0 }, (_, row) => fields.map((field) => cell(field, row))),
  };
}

// The series in the legend of a graph, or the rows of a timeline. A point without a value is a gap.
function lines(data, view) {
  const shownFields = data.flatMap((frame) => frame.fields.slice(1).map((field, index) => ({ frame, field, index })));
  return shownFields.filter(({ field }) => !field.config.custom.hideFrom?.legend).map(({ frame, field, index: column }) => {
    const range = { refFieldPseudoMin: view.from * 1000, refFieldPseudoMax: view.to * 1000 };
    const [time, ...fields] = grafana.applyNullInsertThreshold({ frame, ...range }).fields;
    const { values } = fields[column];
    return {
      name: grafana.getFieldDisplayName(field, frame, data),
      colour: field.display(0).color,
      isNegative: field.config.custom.transform === 'negative-Y',
      format: (value) => shown(field.display(value)),
      points: values.map((value, index) => [time.values[index] / 1000, Number.isFinite(value) || typeof value === 'string' ? value : null]),
    };
  });
}

// The bars of a timeline's row: each has the time at which it begins. A gap has no colour.
function states(panel, { format, points }) {
  const { color, thresholds } = panel.fieldConfig.defaults;
  // The panel then shows the threshold instead of the value.
  const isMerged = panel.options.mergeValues && color.mode === 'thresholds';
  const state = (value) => {
    if (value === null) return { text: 'gap' };
    if (!isMerged) return format(value);
    const step = grafana.getActiveThreshold(value, thresholds.steps);
    return { text: `${step.value ?? '-∞'}+`, colour: theme.visualization.getColorByName(step.color) };
  };
  return points.map(([from, value]) => ({ from, ...state(value) })).filter((bar, index, bars) => bar.text !== bars[index - 1]?.text);
}

// What the panel shows: `tiles`, or `columns` and `rows`, or `series`.
export async function show(panel, view) {
  const fieldConfig = structuredClone(panel.fieldConfig);
  // JSON has no infinity. Grafana replaces the null when it loads a dashboard.
  fieldConfig.defaults.thresholds.steps[0].value = -Infinity;
  const transformed = await lastValueFrom(grafana.transformDataFrame(panel.transformations ?? [], await frames(panel, view)));
  const data = grafana.applyFieldOverrides({ data: transformed, fieldConfig, fieldConfigRegistry, replaceVariables, theme });
  if (panel.type === 'stat') return { tiles: tiles(panel, data, fieldConfig) };
  if (panel.type === 'table') return table(data);
  const series = lines(data, view);
  return { series: panel.type === 'state-timeline' ? series.map((one) => ({ ...one, bars: states(panel, one) })) : series };
}
