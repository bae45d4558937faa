// Draws who speaks to whom: those who connect on the left, those whom they need further to the right.

import { order, shape } from './dom.js';

const BOX_WIDTH = 190;
const BOX_HEIGHT = 38;
/** Columns stand as far apart as there is room, within these bounds. */
const GAP_X_MIN = 70;
const GAP_X_LABELLED = 170;
const GAP_X_MAX = 260;
const GAP_Y = 10;
/** What a line takes that passes a column. */
const GAP_HEIGHT = 8;
const MARGIN = 12;
/** Names that fit into the drawing; the table has the others. */
const BOXES_MAX = 60;
const NAME_CHARACTERS_MAX = 26;

export const keyOf = (end) => JSON.stringify([end.cluster, end.name]);

/** Rate, errors and mean latency of an edge's HTTP requests; empty without any. */
export const requestsText = ({ http }) =>
  http ? `${http.requests_per_second}/s, ${http.errors} 5xx, ${http.latency_mean_ms} ms` : '';

/** The edges between the first so many names. Dropped ones and busy ones come first. */
function chosen(edges) {
  const boxes = new Map();
  const kept = [];
  for (const edge of edges) {
    const ends = [edge.from, edge.to].filter((end) => !boxes.has(keyOf(end)));
    if (boxes.size + ends.length <= BOXES_MAX) {
      ends.forEach((end) => boxes.set(keyOf(end), { end, column: 0, before: [], isUnwell: false }));
      kept.push(edge);
      boxes.get(keyOf(edge.from)).isUnwell ||= edge.dropped > 0;
      boxes.get(keyOf(edge.to)).isUnwell ||= edge.dropped > 0;
    }
  }
  return { boxes, kept };
}

/** Gives every box a column, right of all that connect to it. Edges that close a circle do not count. */
function arrange(boxes, edges) {
  const next = new Map([...boxes.keys()].map((key) => [key, []]));
  for (const edge of edges) {
    next.get(keyOf(edge.from)).push(keyOf(edge.to));
    boxes.get(keyOf(edge.to)).before.push(keyOf(edge.from));
  }
  const state = new Map();
  const sorted = [];
  const forward = [];
  const visit = (key) => {
    state.set(key, 'open');
    for (const other of next.get(key)) {
      if (state.get(other) !== 'open') {
        forward.push([key, other]);
      }
      if (!state.has(other)) {
        visit(other);
      }
    }
    state.set(key, 'done');
    sorted.unshift(key);
  };
  // Those to whom nobody connects begin. The names make the picture the same each time.
  const keys = [...boxes.keys()].sort(order);
  keys.sort((a, b) => Math.min(boxes.get(a).before.length, 1) - Math.min(boxes.get(b).before.length, 1));
  keys.forEach((key) => state.has(key) || visit(key));
  for (const key of sorted) {
    for (const [from, to] of forward) {
      if (from === key) {
        const box = boxes.get(to);
        box.column = Math.max(box.column, boxes.get(from).column + 1);
      }
    }
  }
  for (const [key, box] of boxes) {
    if (!box.before.length) {
      box.column = Math.min(...next.get(key).map((other) => boxes.get(other).column)) - 1;
    }
  }
}

/** The places through which each edge goes: its ends, and a gap in each column between them. */
function ways(boxes, edges) {
  return edges.map((edge) => {
    const [from, to] = [boxes.get(keyOf(edge.from)), boxes.get(keyOf(edge.to))];
    const step = Math.sign(to.column - from.column);
    const way = [from];
    for (let column = from.column + step; step && column !== to.column; column += step) {
      way.push({ column, isGap: true, isUnwell: edge.dropped > 0 });
    }
    return { edge, way: [...way, to] };
  });
}

/** Gives every place its height: near those in the column before to which it is joined. Returns the height of all. */
function stack(boxes, routes) {
  const places = new Set([...boxes.values(), ...routes.flatMap(({ way }) => way)]);
  const joined = new Map([...places].map((place) => [place, []]));
  for (const { way } of routes) {
    for (let index = 1; index < way.length; index += 1) {
      joined.get(way[index]).push(way[index - 1]);
      joined.get(way[index - 1]).push(way[index]);
    }
  }
  const columns = [];
  places.forEach((place) => (columns[place.column] ??= []).push(place));
  let all = 0;
  columns.forEach((column, index) => {
    for (const place of column) {
      const before = joined.get(place).filter((other) => other.column === index - 1);
      place.wish = before.length ? before.reduce((sum, other) => sum + other.y, 0) / before.length : 0;
    }
    const name = (place) => (place.isGap ? '' : keyOf(place.end));
    // What is dropped stands above.
    column.sort((a, b) => a.wish - b.wish || b.isUnwell - a.isUnwell || order(name(a), name(b)));
    let free = 0;
    for (const place of column) {
      const height = place.isGap ? GAP_HEIGHT : BOX_HEIGHT;
      place.y = Math.max(free + height / 2, place.wish);
      free = place.y + height / 2 + GAP_Y;
    }
    all = Math.max(all, free - GAP_Y);
  });
  return all;
}

/** A line through all places of a way, from side to side. */
function path(way, x, y) {
  const isBack = way.at(-1).column < way[0].column;
  const side = (place, isLeft) => x(place) + (isLeft ? 0 : BOX_WIDTH);
  let line = `M${side(way[0], isBack)} ${y(way[0])}`;
  for (let index = 1; index < way.length; index += 1) {
    const [from, to] = [way[index - 1], way[index]];
    const [x1, x2] = [side(from, isBack), side(to, !isBack)];
    const middle = (x1 + x2) / 2;
    line += `C${middle} ${y(from)} ${middle} ${y(to)} ${x2} ${y(to)}`;
    if (to.isGap) {
      line += `H${side(to, isBack)}`;
    }
  }
  const [tipX, tipY] = [side(way.at(-1), !isBack), y(way.at(-1))];
  return { line, tip: `M${tipX} ${tipY}l${isBack ? 8 : -8} -4v8z` };
}

/** Draws the edges; returns how many did not fit. */
export function draw(svg, edges, own) {
  const { boxes, kept } = chosen(edges);
  arrange(boxes, kept);
  const routes = ways(boxes, kept);
  const columns = Math.max(1, ...[...boxes.values()].map((box) => box.column + 1));
  const room = svg.parentElement.clientWidth - 2 * MARGIN - columns * BOX_WIDTH;
  const gapMin = kept.some((edge) => edge.http) ? GAP_X_LABELLED : GAP_X_MIN;
  const gap = Math.min(GAP_X_MAX, Math.max(gapMin, room / Math.max(1, columns - 1)));
  const x = (place) => MARGIN + place.column * (BOX_WIDTH + gap);
  const y = (place) => MARGIN + place.y;
  const width = 2 * MARGIN + columns * BOX_WIDTH + (columns - 1) * gap;
  const height = 2 * MARGIN + stack(boxes, routes);
  svg.setAttribute('viewBox', `0 0 ${width} ${height}`);
  svg.setAttribute('width', width);
  svg.setAttribute('height', height);
  const lines = routes.flatMap(({ edge, way }) => {
    // The table has those who speak to themselves.
    if (way[0] === way.at(-1)) {
      return [];
    }
    const { line, tip } = path(way, x, y);
    const said = `${edge.from.name} to ${edge.to.name}, ${edge.ports.join(', ')}`;
    const isDropped = edge.dropped > 0;
    const title = shape('title', {}, isDropped ? `${said}: ${edge.dropped} dropped, ${edge.reason}` : said);
    const drawn = [
      shape('path', { class: isDropped ? 'edge dropped' : 'edge', d: line }, title),
      shape('path', { class: isDropped ? 'tip dropped' : 'tip', d: tip }),
    ];
    const isBack = way[1].column < way[0].column;
    const middle = x(way[0]) + (isBack ? -gap / 2 : BOX_WIDTH + gap / 2);
    const level = (y(way[0]) + y(way[1])) / 2;
    if (isDropped) {
      // A cross, for those who do not see the colour.
      drawn.push(shape('text', { class: 'dropped', x: middle, y: level + 5 }, '✕'));
    }
    if (edge.http) {
      drawn.push(shape('text', { class: 'quiet', 'text-anchor': 'middle', x: middle, y: level - 8 }, requestsText(edge)));
    }
    return drawn;
  });
  const drawn = [...boxes.values()].map((box) => {
    const { cluster, name } = box.end;
    const letters = [...name];
    const short = letters.length > NAME_CHARACTERS_MAX ? `${letters.slice(0, NAME_CHARACTERS_MAX - 1).join('')}…` : name;
    const where = cluster && cluster !== own ? `cluster ${cluster}` : '';
    return shape(
      'g',
      { transform: `translate(${x(box)} ${y(box) - BOX_HEIGHT / 2})` },
      shape('title', {}, name),
      shape('rect', { width: BOX_WIDTH, height: BOX_HEIGHT, rx: 5 }),
      shape('text', { x: 10, y: where ? 16 : 24 }, short),
      shape('text', { x: 10, y: 31, class: 'quiet' }, where),
    );
  });
  svg.replaceChildren(...lines, ...drawn);
  return edges.length - kept.length;
}
