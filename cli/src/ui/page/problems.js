// The panel beside the picture: problems with cause and remedy, and the details of the selected place.

import { badge, byId, clock, counted, make, say, show } from './dom.js';
import { causes, linkTexts, sizeText } from './picture.js';

/** @typedef {import('./types.js').Place} Place */
/** @typedef {import('./types.js').Problem} Problem */

const PROBLEMS_SHOWN_MAX = 100;
const NAMED_MAX = 5;
const KINDS = { own: 'This cluster', peer: 'Peer', vms: 'VMs' };

/** @type {(names: string[], total?: number) => string} */
function someOf(names, total = names.length) {
  const named = names.slice(0, NAMED_MAX);
  return named.join(', ') + (total > named.length ? ` and ${(total - named.length).toLocaleString('en')} more` : '');
}

/** @param {number} unixMs */
function since(unixMs) {
  const time = new Date(unixMs);
  return `since ${time.toDateString() === new Date().toDateString() ? '' : `${time.toLocaleDateString()} `}${clock(time)}`;
}

/**
 * Only remedies get this. A cause may quote a peer, whose text must not look like a command of ours.
 * @param {string} remedy
 */
const withCommands = (remedy) => remedy.split('`').map((part, index) => (index % 2 ? make('code', null, part) : part));

/** @param {Problem} problem */
export const serviceOf = ({ object }) => object?.match(/^service (\S+)$/)?.[1];

/** @type {(problem: Problem, target: string | undefined) => HTMLElement} */
function item(problem, target) {
  const { level, text, remedy, code, severity, object, cause, pending, sinceUnixMs, nodes = [], nodesTotal } = problem;
  const verdict = pending ? 'unknown' : level === 'error' ? 'failing' : 'warning';
  const subject = object || someOf(nodes, nodesTotal) || code;
  const service = serviceOf(problem);
  const button = { type: 'button', class: 'plain', 'data-key': `${code} ${subject}`, [service ? 'data-service' : 'data-place']: service ?? target ?? '' };
  const facts = [pending ? 'pending' : severity, code, sinceUnixMs && since(sinceUnixMs), object && nodes.length && `on ${someOf(nodes, nodesTotal)}`];
  return make(
    'li',
    { class: verdict },
    make('p', { class: 'subject' }, badge(verdict), target ? make('button', button, subject) : subject),
    make('p', null, cause ?? text),
    remedy && make('p', null, make('b', null, 'Remedy: '), ...withCommands(remedy)),
    ...(problem.consequences ?? []).map((line) => make('p', { class: 'small' }, line)),
    make('p', { class: 'quiet small' }, facts.filter(Boolean).join(' · ')),
  );
}

/** @type {(place: Place, backends: import('./types.js').Backend[]) => string[][]} */
function details(place, backends) {
  const { path, encryption, roundTrip, loss } = linkTexts(place.link);
  const { answered, unanswered } = place.link;
  const reasons = new Set(backends.filter(({ used, why }) => !used && why).map(({ why }) => why));
  const rows = [
    [KINDS[place.kind], place.kind === 'vms' ? someOf(place.vms) : `${place.name}, ${sizeText(place)}`],
    ['Path', path || 'unknown'],
    ['Encryption', encryption || 'unknown'],
    ['Round trip', roundTrip || 'not measured'],
    ['Loss', loss || 'not measured'],
    ['Probes', answered + unanswered ? `answered for ${answered.toLocaleString('en')} of ${counted(answered + unanswered, 'agent')}` : 'no result'],
    ['Unused backends', someOf([...reasons])],
  ];
  return rows.filter(([, value]) => value);
}

/**
 * @param {import('./picture.js').Scene} scene
 * @param {Problem | null} failure Why the page has no new answer.
 * @param {boolean} isStale
 */
export function showProblems({ places, problems, backends, selected }, failure, isStale) {
  const place = places.find(({ id }) => id === selected);
  const indices = causes(place ? [...place.problems, ...place.possibleProblems] : [...problems.keys()], problems);
  const listed = indices.slice(0, PROBLEMS_SHOWN_MAX).map((index) => ({
    problem: problems[index],
    target: (place ?? places.find((marked) => marked.problems.includes(index)))?.id,
  }));
  const rows = place ? details(place, backends.get(place.id) ?? []) : [];
  say('wrong', place ? place.name : 'Problems');
  byId('all-problems').hidden = !place;
  show('details', rows, () => rows.flatMap(([term, value]) => [make('dt', null, term), make('dd', null, value)]));
  show('problems', [failure, listed], () => [
    ...(failure ? [item(failure, undefined)] : []),
    ...listed.map(({ problem, target }) => item(problem, target)),
  ]);
  const notes = [
    isStale && places.length && 'Newer problems are unknown.',
    !isStale && !indices.length && (place ? 'No known problem names it.' : 'No problem is known. Select a cluster or VM to see its link.'),
    place?.possibleProblems.length && 'A problem names only its first nodes, so it may apply here too.',
    indices.length > listed.length && `${indices.length - listed.length} more: see clustermesh status -o json.`,
  ];
  say('problem-note', notes.filter(Boolean).join(' '));
}
