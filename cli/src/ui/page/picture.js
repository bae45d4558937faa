// Draws the mesh: this cluster in the middle, with a link to each peer and each group of VMs.
// The style sheet lays out the cards, so they follow the window and the font. The wires are then drawn between them.

import { badge, byId, counted, make, order, shape, show } from './dom.js';

/** @typedef {import('./types.js').Place} Place */
/** @typedef {import('./types.js').Backend} Backend */
/**
 * @typedef {object} Scene
 * @property {Place[]} places
 * @property {import('./types.js').Problem[]} problems
 * @property {Map<string, Backend[]>} backends Of the chosen Service, by place.
 * @property {string | null} selected
 */

/** With more links, the cards are small. */
const ROOMY_LINKS_MAX = 8;
/** With more links of one kind, both sides share them. */
const ONE_SIDED_MAX = 4;
const DOTS_MAX = 10;
const TRUNK_INSET_PX = 14;
const ENCRYPTION = { all: 'encrypted', some: 'partly encrypted', none: 'not encrypted' };

const picture = byId('picture');
/** @type {Map<string, HTMLElement>} Buttons outlive an update, so that it disturbs neither a click nor a screen reader. */
let buttons = new Map();

/** @param {import('./types.js').Link} link */
export function linkTexts({ paths, encrypted, roundTripMs, lossPercent }) {
  return {
    path: paths.join(', '),
    encryption: encrypted ? ENCRYPTION[encrypted] : '',
    roundTrip: roundTripMs === null ? '' : `${roundTripMs || '<1'} ms`,
    loss: lossPercent === null ? '' : `${lossPercent} %`,
  };
}

/** @param {Place} place */
export const sizeText = ({ kind, size }) => counted(size, kind === 'vms' ? 'VM' : 'node');

/**
 * The share of new connections. Without an agent's answer, the backends that should get some.
 * @param {Backend[]} backends
 */
function shareText(backends) {
  const used = backends.filter((backend) => backend.used).length;
  if (backends[0].sharePercent === null) {
    return `${used}/${backends.length}`;
  }
  const percent = Math.round(backends.reduce((sum, { sharePercent }) => sum + (sharePercent ?? 0), 0));
  return `${used && !percent ? '<1' : Math.min(percent, 100)} %`;
}

/** @param {Place} place */
function linkLabel({ link }) {
  const { path, encryption, roundTrip, loss } = linkTexts(link);
  /** @param {string[]} parts */
  const joined = (...parts) => parts.filter(Boolean).join(' · ');
  const measured = link.unanswered && !link.answered ? 'no answer' : joined(roundTrip, loss && `${loss} loss`);
  return make(
    'span',
    { class: 'link' },
    make('span', { class: 'measured' }, measured || 'not measured'),
    make('span', { class: encryption && link.encrypted !== 'all' ? 'unencrypted' : 'quiet' }, joined(path, encryption) || 'path unknown'),
  );
}

/** @type {(place: Place, scene: Scene) => HTMLElement} */
function card(place, { problems, backends }) {
  const [worst, ...more] = causes(place.problems, problems);
  const all = backends.get(place.id) ?? [];
  const dots = Array.from({ length: Math.min(place.size, DOTS_MAX) }, () => make('i', null));
  const noun = make('span', { class: 'noun' }, all[0]?.sharePercent === null ? ' backends in use' : ' of traffic');
  return make(
    'span',
    { class: 'card' },
    badge(place.verdict),
    make('b', { class: 'name' }, place.name),
    make('span', { class: 'size quiet' }, place.kind === 'own' ? 'this cluster, ' : '', sizeText(place)),
    make('span', { class: 'dots', 'aria-hidden': true }, ...dots, place.size > DOTS_MAX ? '…' : ''),
    worst === undefined ? '' : make('span', { class: 'mark' }, problems[worst].code, more.length ? ` +${more.length}` : ''),
    all.length ? make('span', { class: 'share' }, shareText(all), noun) : '',
  );
}

/**
 * The order depends only on names, so a place stays where it is when it fails.
 * @param {Place[]} places
 */
function columns(places) {
  const [vms, own, peers] = ['vms', 'own', 'peer'].map((kind) =>
    places.filter((place) => place.kind === kind).sort((a, b) => order(a.name, b.name)),
  );
  if (Math.max(vms.length, peers.length) <= ONE_SIDED_MAX) {
    return { hub: own, left: vms, right: peers };
  }
  const all = [...peers, ...vms];
  const half = Math.ceil(all.length / 2);
  return { hub: own, left: all.slice(0, half), right: all.slice(half) };
}

/** @param {Scene} scene */
export function drawPicture(scene) {
  const { places, backends, selected } = scene;
  const before = buttons;
  buttons = new Map();
  for (const place of places) {
    const button = before.get(place.id) ?? make('button', { type: 'button', 'data-key': place.id, title: place.name, tabindex: -1 });
    button.className = `place ${place.kind} ${place.verdict}`;
    button.classList.toggle('used', backends.get(place.id)?.some((backend) => backend.used) ?? false);
    button.setAttribute('aria-pressed', String(place.id === selected));
    button.replaceChildren(card(place, scene), place.kind === 'own' ? '' : linkLabel(place));
    buttons.set(place.id, button);
  }
  picture.classList.toggle('dense', places.length - 1 > ROOMY_LINKS_MAX);
  for (const [side, column] of Object.entries(columns(places))) {
    const ids = column.map((place) => place.id);
    show(side, ids, () => ids.map((id) => buttons.get(id) ?? ''));
  }
  if (!picture.querySelector('[tabindex="0"]')) {
    picture.querySelector('button')?.setAttribute('tabindex', '0');
  }
  drawWires();
}

/** @param {Element} element */
function boxOf(element) {
  const [box, origin] = [element.getBoundingClientRect(), picture.getBoundingClientRect()];
  const [left, top] = [box.left - origin.left, box.top - origin.top];
  return { left, right: left + box.width, middle: top + box.height / 2, bottom: top + box.height, height: box.height };
}

function drawWires() {
  const hub = boxOf(byId('hub'));
  const spread = (0.8 * hub.height) / picture.clientHeight;
  const isTree = getComputedStyle(picture).flexDirection === 'column';
  const trunk = hub.left + TRUNK_INSET_PX;
  let trunkEnd = hub.bottom;
  const wires = [...picture.querySelectorAll('.side > button')].map((button) => {
    const label = boxOf(button.children[1]);
    const isLeft = !isTree && label.left < hub.left;
    const [start, near, far] = isLeft ? [hub.left, label.right, label.left] : [hub.right, label.left, label.right];
    const y = Math.round(label.middle);
    const [startY, bend] = [Math.round(hub.middle + (y - hub.middle) * spread), (start + near) / 2];
    trunkEnd = y - TRUNK_INSET_PX;
    const approach = isTree
      ? `M${trunk} ${trunkEnd}Q${trunk} ${y} ${near} ${y}`
      : `M${start} ${startY}C${bend} ${startY} ${bend} ${y} ${near} ${y}`;
    return shape(
      'g',
      { class: button.className.replace('place', 'wire') },
      shape('path', { d: `${approach}H${far}` }),
      button.matches('.used') ? shape('path', { class: 'arrow', d: `M${far} ${y}l${isLeft ? 11 : -11} -6v12z` }) : '',
    );
  });
  if (isTree) {
    wires.push(shape('path', { class: 'wire ok', d: `M${trunk} ${hub.bottom}V${trunkEnd}` }));
  }
  // Wires overlap near the hub. Marked ones lie on top.
  /** @param {Element} wire */
  const layer = (wire) => Number(wire.matches('.used, :not(.ok)'));
  byId('wires').replaceChildren(...wires.sort((a, b) => layer(a) - layer(b)));
}

/**
 * The button to which a key leads: up and down follow the list, left and right cross the picture.
 * @type {(from: HTMLButtonElement, key: string) => HTMLElement | undefined}
 */
function neighbour(from, key) {
  const all = [...picture.querySelectorAll('button')];
  const here = boxOf(from);
  if (key === 'ArrowLeft' || key === 'ArrowRight') {
    const beside = all.map((button) => {
      const box = boxOf(button);
      const gap = key === 'ArrowLeft' ? here.left - box.right : box.left - here.right;
      return { button, gap: Math.round(gap), offset: Math.abs(box.middle - here.middle) };
    });
    return beside.filter(({ gap }) => gap >= 0).sort((a, b) => a.gap - b.gap || a.offset - b.offset)[0]?.button;
  }
  const index = all.indexOf(from);
  return all[{ ArrowUp: index - 1, ArrowDown: index + 1, Home: 0, End: all.length - 1 }[key] ?? -1];
}

picture.addEventListener('keydown', (event) => {
  const next = event.target instanceof HTMLButtonElement && !event.altKey && !event.metaKey && neighbour(event.target, event.key);
  if (next) {
    event.preventDefault();
    next.focus();
  }
});
// The picture is one tab stop, however many clusters it has.
picture.addEventListener('focusin', ({ target }) => buttons.forEach((button) => (button.tabIndex = button === target ? 0 : -1)));
new ResizeObserver(drawWires).observe(picture);

/**
 * Leaves out the problems that another of these includes.
 * @type {(indices: number[], problems: import('./types.js').Problem[]) => number[]}
 */
export function causes(indices, problems) {
  const listed = new Set(indices);
  return indices.filter((index) => !listed.has(problems[index].partOf ?? -1));
}
