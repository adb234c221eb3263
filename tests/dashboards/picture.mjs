// Draws a dashboard into a PNG file with Chromium. Texts, values and colours come from `grafana.mjs`; this file only places them.
// It stacks no series, and fills no areas. A collapsed row shows the titles of its panels.

import { execFileSync } from 'node:child_process';
import { mkdtempSync, rmSync, writeFileSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { show, theme } from './grafana.mjs';

// In pixels. Grafana's grid has 24 columns.
const [WIDTH, ROW, HEADER, AXIS] = [1440, 38, 44, 64];
// The height of a time axis.
const TIMES = 16;

const { background, border, text: ink } = theme.colors;
const STYLE = `
  body { margin: 0; background: ${background.canvas}; color: ${ink.primary}; font: 12px system-ui, sans-serif; }
  h1 { margin: 12px; font-size: 18px; font-weight: 500; }
  h2 { margin: 0 0 4px; font-size: 13px; font-weight: 500; white-space: nowrap; }
  section { position: absolute; box-sizing: border-box; display: flex; flex-direction: column; padding: 6px 8px; overflow: hidden; }
  small { margin-left: 12px; font-size: 12px; font-weight: 400; color: ${ink.secondary}; }
  section { background: ${background.primary}; border: 1px solid ${border.weak}; }
  .tile { flex: 1; display: grid; place-items: center; font-size: 26px; white-space: nowrap; }
  table { border-collapse: collapse; }
  th, td { padding: 4px 8px; white-space: nowrap; text-align: left; }
  tr { border-bottom: 1px solid ${border.weak}; }
  svg { flex: none; fill: ${ink.primary}; font-size: 11px; }`;

const escape = (text) => text.replace(/[&<>]/g, (character) => `&#${character.charCodeAt(0)};`);

function tiles(panel, { tiles }) {
  const property = panel.options.colorMode === 'background' ? 'color:white;background' : 'color';
  return tiles.map(({ text, colour }) => `<div class="tile" style="${property}:${colour}">${escape(text)}</div>`).join('');
}

function table(_, { columns, rows }) {
  const cells = (row) => row.map(({ text, colour }) => `<td style="color:${colour ?? 'inherit'}">${escape(text)}`).join('');
  return `<table><tr>${columns.map((name) => `<th>${escape(name)}`).join('')}${rows.map((row) => `<tr>${cells(row)}`).join('')}</table>`;
}

// The times of a view in UTC, about one for each 150 pixels.
function timeAxis({ width, position, view }, left, y) {
  const count = Math.max(2, Math.floor((width - left) / 150));
  return Array.from({ length: count + 1 }, (_, index) => {
    const time = view.from + (index * (view.to - view.from)) / count;
    const anchor = { 0: 'start', [count]: 'end' }[index] ?? 'middle';
    const text = new Date(time * 1000).toISOString().slice(11, 19);
    return `<text x="${position(time, left)}" y="${y}" text-anchor="${anchor}" fill="${ink.secondary}">${text}</text>`;
  }).join('');
}

function timeline(panel, { series }, area) {
  const { width, height, position } = area;
  const left = Math.max(AXIS, ...series.map(({ name }) => 16 + 6.5 * name.length));
  const band = (height - TIMES) / series.length;
  const rows = series.map(({ name, bars }, row) => {
    const label = (x, text) => `<text x="${x}" y="${band * (row + 0.5) + 4}">${escape(text)}</text>`;
    return label(0, name) + bars.map(({ from, text, colour }, index) => {
      const [start, end] = [position(from, left), bars[index + 1] ? position(bars[index + 1].from, left) : width];
      const bar = `<rect x="${start}" width="${Math.max(1, end - start - panel.fieldConfig.defaults.custom.lineWidth)}" y="${band * row}" height="${band - 2}" fill="${colour}" opacity="0.75"/>`;
      return colour ? bar + (end - start > 50 && panel.options.showValue !== 'never' ? label(start + 4, text) : '') : '';
    }).join('');
  });
  return `<svg width="${width}" height="${height}">${rows.join('')}${timeAxis(area, left, height - 2)}</svg>`;
}

function graph(panel, { series }, area) {
  const { width, height, position } = area;
  if (!series.length) return `<div class="tile" style="font-size:14px">${panel.fieldConfig.defaults.noValue ?? 'No data'}</div>`;
  const { lineInterpolation, showPoints } = panel.fieldConfig.defaults.custom;
  const signed = ({ isNegative }, value) => (isNegative ? -value : value);
  const values = series.flatMap((one) => one.points.map(([, value]) => signed(one, value ?? 0)));
  const [low, high, bottom] = [Math.min(0, ...values), Math.max(...values) || 1, height - 44 - TIMES];
  const y = (value) => bottom - ((value - low) / (high - low)) * (bottom - 8);
  const axis = [low, high].map((value) =>
    `<path d="M${AXIS},${y(value)}H${width}" stroke="${border.weak}"/><text y="${y(value) + 4}">${series[0].format(value).text}</text>`);
  const paths = series.map((one) => {
    const path = one.points.map(([time, value], index) => {
      const [across, up] = [position(time, AXIS), y(signed(one, value))];
      if (value === null) return '';
      if ((one.points[index - 1]?.[1] ?? null) === null) return `M${across},${up}h0`;
      return lineInterpolation === 'stepAfter' ? `H${across}V${up}` : `L${across},${up}`;
    });
    const thickness = showPoints === 'always' ? 5 : 1.5;
    return `<path d="${path.join('')}" fill="none" stroke="${one.colour}" stroke-width="${thickness}" stroke-linecap="round"/>`;
  });
  const legend = series.map(({ name, colour }) => `<span style="color:${colour}">━</span>&nbsp;${escape(name)}`);
  axis.push(timeAxis(area, AXIS, bottom + TIMES));
  return `<svg width="${width}" height="${bottom + 8 + TIMES}">${axis.join('')}${paths.join('')}</svg><div>${legend.join(' &nbsp; ')}</div>`;
}

const DRAWINGS = { stat: tiles, table, 'state-timeline': timeline, timeseries: graph };

export async function draw(board, view, file) {
  const { panels } = board;
  let html = `<!doctype html><meta charset="utf-8"><style>${STYLE}</style><h1>${escape(board.title)}</h1>`;
  for (const panel of panels) {
    const { x, y, w, h } = panel.gridPos;
    const [width, height] = [(w * WIDTH) / 24 - 24, h * ROW - 40];
    const position = (time, left) => left + Math.max(0, (time - view.from) / (view.to - view.from)) * (width - left);
    const place = `left:${(x * WIDTH) / 24 + 3}px;top:${HEADER + y * ROW}px;width:${width + 18}px;height:${height + 34}px`;
    const title = escape(panel.title);
    const content = panel.type === 'row'
      ? `<h2>› ${title} <small>${escape(panel.panels.map((one) => one.title).join(' · '))}</small></h2>`
      : `<h2>${title}</h2>${DRAWINGS[panel.type](panel, await show(panel, view), { width, height, position, view })}`;
    html += `<section style="${place}">${content}</section>`;
  }
  const directory = mkdtempSync(join(tmpdir(), 'chinthe-picture-'));
  writeFileSync(join(directory, 'board.html'), html);
  const bottom = HEADER + ROW * Math.max(...panels.map(({ gridPos }) => gridPos.y + gridPos.h));
  const options = ['--headless', '--no-sandbox', '--disable-gpu', '--hide-scrollbars', '--disable-background-networking'];
  const output = [`--user-data-dir=${directory}`, `--window-size=${WIDTH},${bottom}`, `--screenshot=${file}`];
  execFileSync('chromium', [...options, ...output, `file://${directory}/board.html`], { stdio: 'ignore' });
  rmSync(directory, { recursive: true });
}
