// Builds the page's elements. Names and causes come from users and peers: they become text, never markup.

/** @typedef {Node | string | null | undefined} Child */
/** @typedef {Record<string, string | number | boolean> | null} Attributes */

/** @param {string} id */
export function byId(id) {
  const element = document.getElementById(id);
  if (!element) {
    throw new Error(`the page has no element #${id}`);
  }
  return element;
}

/** @type {<T extends Element>(element: T, attributes: Attributes, children: Child[]) => T} */
const filled = (element, attributes, children) => {
  for (const [name, value] of Object.entries(attributes ?? {})) {
    element.setAttribute(name, String(value));
  }
  element.append(...children.map((child) => child ?? ''));
  return element;
};

/** @type {(tag: string, attributes: Attributes, ...children: Child[]) => HTMLElement} */
export const make = (tag, attributes, ...children) => filled(document.createElement(tag), attributes, children);

/** @type {(tag: string, attributes: Attributes, ...children: Child[]) => SVGElement} */
export const shape = (tag, attributes, ...children) =>
  filled(document.createElementNS('http://www.w3.org/2000/svg', tag), attributes, children);

/** @type {Map<string, string>} */
const shown = new Map();

/**
 * Shows new children if the data has changed. The focus stays on the element with the same `data-key`.
 * @param {string} id
 * @param {unknown} data
 * @param {() => (Node | string)[]} children
 */
export function show(id, data, children) {
  const text = JSON.stringify(data);
  if (shown.get(id) === text) {
    return;
  }
  shown.set(id, text);
  const parent = byId(id);
  const focused = parent.contains(document.activeElement) && document.activeElement?.getAttribute('data-key');
  parent.replaceChildren(...children());
  const same = focused && parent.querySelector(`[data-key="${CSS.escape(focused)}"]`);
  if (same instanceof HTMLElement) {
    same.focus({ preventScroll: true });
  }
}

/**
 * Changes a text only if it differs: screen readers read out each change.
 * @param {string} id
 * @param {string} text
 */
export function say(id, text) {
  if (byId(id).textContent !== text) {
    byId(id).textContent = text;
  }
}

export const clock = new Intl.DateTimeFormat([], { timeStyle: 'medium', hourCycle: 'h23' }).format;

/** @type {(count: number, noun: string) => string} */
export const counted = (count, noun) => `${count.toLocaleString('en')}\u00a0${noun}${count === 1 ? '' : 's'}`;

/** `web-2` stands before `web-10`. */
export const order = new Intl.Collator('en', { numeric: true }).compare;

const SIGNS = { ok: '✓', warning: '!', failing: '✕', unknown: '?' };

/**
 * A verdict as a sign, so that nobody needs its colour.
 * @param {import('./types.js').Verdict} verdict
 */
export const badge = (verdict) => make('span', { class: `badge ${verdict}`, role: 'img', 'aria-label': verdict }, SIGNS[verdict]);
