// Finding, making and updating the elements of the page.

export const root = document.documentElement;

/**
 * The first element for `selector`. It has to exist, and to be of this `type`.
 * @template {Element} T
 * @param {string} selector
 * @param {new () => T} type
 * @param {ParentNode} [parent]
 * @returns {T}
 */
export function find(selector, type, parent = document) {
  const found = parent.querySelector(selector);
  if (found instanceof type) return found;
  throw new Error(`the page has no ${selector}`);
}

/** @param {string} id */
export const byId = (id) => find(`#${id}`, HTMLElement);

/**
 * Strings among the `children` stay text.
 * @param {string} tag
 * @param {string} className
 * @param {(Node | string)[]} children
 */
export function element(tag, className, ...children) {
  const made = Object.assign(document.createElement(tag), { className });
  made.append(...children);
  return made;
}

/**
 * The parts of a sentence, in which the names between backquotes are bold.
 * @param {string} sentence
 */
export const withNames = (sentence) => sentence.split('`').map((part, index) => (index % 2 ? element('strong', '', part) : part));

/**
 * Writes a sentence unless it is there already, because a screen reader announces each change.
 * @param {HTMLElement} place
 * @param {string} sentence
 * @param {string} className
 */
export function say(place, sentence, className) {
  if (place.textContent !== sentence.replaceAll('`', '')) place.replaceChildren(...(sentence ? withNames(sentence) : []));
  place.className = className;
}

/** @param {number} time milliseconds since the epoch */
export const timeOfDay = (time) => new Date(time).toISOString().slice(11, 19);

/** @param {Node} node */
const idOf = (node) => (node instanceof Element ? node.id : '');

/**
 * Makes `node` equal to `fresh`. Equal parts are not replaced, so that focus, selection and scroll position stay.
 * A child with an id keeps it, so that a button never comes to stand for something else.
 * @param {Node} node
 * @param {Node} fresh
 */
export function update(node, fresh) {
  if (!(node instanceof Element && fresh instanceof Element)) {
    if (node.nodeValue !== fresh.nodeValue) node.nodeValue = fresh.nodeValue;
    return;
  }
  if (node.hasAttribute('data-live')) return; // a script writes the content
  for (const { name } of [...node.attributes]) if (!fresh.hasAttribute(name)) node.removeAttribute(name);
  for (const { name, value } of fresh.attributes) {
    if (node.getAttribute(name) !== value) node.setAttribute(name, value);
  }
  const old = [...node.childNodes];
  const named = new Map(old.filter(idOf).map((child) => [idOf(child), child]));
  const unnamed = old.filter((child) => !idOf(child)).values();
  const children = new Set([...fresh.childNodes].map((child) => {
    const same = idOf(child) ? named.get(idOf(child)) : unnamed.next().value;
    if (same?.nodeName !== child.nodeName) return child;
    update(same, child);
    return same;
  }));
  for (const child of old) if (!children.has(child)) child.remove();
  let next = node.firstChild;
  for (const child of children) {
    if (child === next) next = child.nextSibling;
    else node.insertBefore(child, next);
  }
}

/**
 * Whether a part of the element is within `margin` pixels of the window.
 * @param {Element} part
 */
export function isInView(part, margin = 0) {
  const { top, bottom, height } = part.getBoundingClientRect();
  return height > 0 && bottom > -margin && top < innerHeight + margin;
}

/**
 * The rows that the reader may be looking at, the most likely first: under the pointer, with the focus, and then by their
 * distance from the middle of the window. At the top of the page, a new problem may push the rows down.
 */
function rowsBeingRead() {
  const used = ['tbody tr:hover', 'tbody tr:has(:focus-visible)'].flatMap((selector) => [...document.querySelectorAll(selector)]);
  const tables = scrollY > 0 ? [...document.querySelectorAll('tbody')].filter((body) => isInView(body)) : [];
  /** @param {Element} row */
  const placed = (row) => ({ row, top: row.getBoundingClientRect().top });
  const others = tables.flatMap((body) => [...body.rows]).filter((row) => isInView(row)).map(placed);
  others.sort((a, b) => Math.abs(a.top - innerHeight / 2) - Math.abs(b.top - innerHeight / 2));
  return [...used.filter((row) => isInView(row)).map(placed), ...others];
}

/**
 * Runs `change`, and scrolls so that the row that is being read stays in its place.
 * @param {() => void} change
 */
export function keepRowInPlace(change) {
  const rows = rowsBeingRead();
  change();
  const kept = rows.find(({ row }) => row.getClientRects().length > 0);
  if (!kept) return;
  for (const scroller of [kept.row.closest('.wide'), window]) scroller?.scrollBy(0, kept.row.getBoundingClientRect().top - kept.top);
}

/**
 * Gives the tables of `fresh` the present order of their rows while the reader uses them. A table that is sorted by its
 * figures would otherwise move a button away from the pointer.
 * @param {Document} fresh
 */
export function keepOrderInUse(fresh) {
  for (const body of document.querySelectorAll('tbody:is(:hover, :has(:focus-visible))')) {
    const same = [...body.children].flatMap(({ id }) => fresh.getElementById(id) ?? []);
    const known = new Set(same);
    const freshBody = same[0]?.parentElement;
    if (!freshBody) continue;
    const inOldOrder = same.values();
    freshBody.replaceChildren(...[...freshBody.children].map((row) => (known.has(/** @type {HTMLElement} */ (row)) && inOldOrder.next().value) || row));
  }
}
