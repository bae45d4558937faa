// Asks the command again and again, and shows the answers. Names come from users: they become text, never markup.

import { byId, clock, make, order, say, show } from './dom.js';
import { draw, keyOf, requestsText } from './map.js';
import { Overview } from './overview.js';
import { serviceOf } from './problems.js';

const MESH_EVERY_MS = 5_000;
const FLOWS_EVERY_MS = 3_000;
const ANSWER_MS_MAX = 40_000;
/** Busy nodes tell of less than a minute at once, so connections stay on the map for so long. */
const REMEMBERED_MS = 60_000;
const SILENT_NAMED_MAX = 3;

const overview = new Overview(askService);
const wanted = byId('wanted');
let paused = false;
let mesh = null;
/** The service whose backends are shown, and what is known of them. */
let open = null;
let backends = null;

const cells = (...contents) => contents.map((content) => make('td', null, content));

/** A word with a sign, so that nobody needs its colour. */
function state(kind, word) {
  const sign = { good: '✓', warn: '!', bad: '✕' }[kind];
  return make('span', { class: kind }, make('span', { 'aria-hidden': 'true' }, `${sign}\u00a0`), word);
}

async function ask(path) {
  let response;
  let text;
  try {
    response = await fetch(path, { signal: AbortSignal.timeout(ANSWER_MS_MAX) });
    text = await response.text();
  } catch {
    throw new Error('`clustermesh ui` does not answer. Start it again if it has ended.');
  }
  if (response.ok) {
    return JSON.parse(text);
  }
  let reason = text;
  try {
    reason = JSON.parse(text).error;
  } catch {
    // The reason is plain text.
  }
  throw new Error(reason);
}

function askService(name) {
  return ask(`api/service?${new URLSearchParams({ name })}`).catch((error) => ({ error: error.message }));
}

// Clusters and nodes

function connection(peer) {
  const kind = { synced: 'good', connecting: 'warn', syncing: 'warn' }[peer.state] ?? 'bad';
  return state(kind, peer.state);
}

// The pairs of nodes on each kind of path to a peer, with their longest round trip.
function paths(nodes, cluster) {
  const all = nodes.flatMap((node) => node.encryption?.paths ?? []).filter((of) => of.cluster === cluster);
  const texts = [...new Set(all.map((of) => of.path))].sort().map((path) => {
    const same = all.filter((of) => of.path === path);
    const pairs = same.reduce((sum, of) => sum + of.nodes, 0);
    const micros = Math.max(...same.map((of) => of.roundTripMicros));
    return `${pairs} ${path}${micros ? ` (${(micros / 1000).toFixed(1)} ms)` : ''}`;
  });
  return texts.join(', ');
}

function showClusters(status) {
  const nodes = status.nodes ?? [];
  const peers = (status.peers ?? []).map((peer) => ({ ...peer, paths: paths(nodes, peer.cluster) }));
  say('cluster', status.cluster ?? '');
  show('cluster-rows', [status.cluster, nodes.length, peers], () => [
    make('tr', null, make('th', { scope: 'row' }, status.cluster), ...cells('this cluster', nodes.length, '', '', '', '', '', '')),
    ...peers.map((peer) =>
      make(
        'tr',
        null,
        make('th', { scope: 'row' }, peer.cluster),
        ...cells(
          connection(peer),
          peer.nodes,
          peer.endpoints,
          peer.services,
          peer.paths,
          peer.reconnects,
          peer.lastContactUnixMs ? clock(new Date(peer.lastContactUnixMs)) : 'never',
          peer.lastError || peer.warning || '',
        ),
      ),
    ),
  ]);
  const connected = nodes.filter((node) => node.state === 'connected').length;
  say('node-count', `${connected} of ${nodes.length} connected`);
  // Thousands of rows are built only while somebody looks at them.
  if (!byId('nodes').open) {
    return;
  }
  const rows = nodes.map((node) => ({
    name: node.name,
    state: node.state,
    applied: applied(node.applied),
    cidrs: node.podCIDRs.join(', '),
    encryption: encryption(node.encryption),
    version: node.agentVersion,
  }));
  show('node-rows', rows, () =>
    rows.map((row) =>
      make(
        'tr',
        null,
        make('th', { scope: 'row' }, row.name),
        ...cells(
          state(row.state === 'connected' ? 'good' : 'bad', row.state),
          row.applied,
          row.cidrs,
          row.encryption,
          row.version,
        ),
      ),
    ),
  );
}

function applied(sources) {
  const late = Object.entries(sources).filter(([, source]) => source.behind !== 0);
  const text = late.map(([cluster, { behind }]) => `${cluster}: ${behind === null ? 'nothing yet' : `${behind} behind`}`);
  return text.length ? text.join(', ') : 'everything';
}

function encryption(report) {
  if (!report) {
    return 'off';
  }
  const ways = ['encrypted', 'clear', 'withheld'].filter((way) => report[way] > 0);
  const parts = ways.map((way) => `${report[way]} ${way}`);
  return parts.join(', ') || report.backend;
}

// Pairs

const paired = byId('paired');
const PAIR_KINDS = { ok: 'good', broken: 'bad', unknown: 'warn' };

function offerPairs({ cluster, peers = [] }) {
  // The table of clusters has the only pair.
  byId('all-pairs').hidden = peers.length < 2;
  const names = [cluster, ...peers.map((peer) => peer.cluster)].sort(order);
  const chosen = paired.value;
  show('paired', names, () => [
    make('option', { value: '' }, 'pairs that are not ok'),
    ...names.map((value) => make('option', { value, ...(value === chosen && { selected: '' }) }, `all pairs of ${value}`)),
  ]);
}

function showPairs({ summary, rows, omitted }) {
  say('pair-note', `${summary}.${omitted ? ` ${omitted} more are not ok; choose a cluster to see them.` : ''}`);
  show('pair-rows', rows, () => rows.map((row) => make('tr', null, ...cells(state(PAIR_KINDS[row.state], row.state), row.from, row.to, row.cause))));
}

async function updatePairs() {
  if (byId('all-pairs').hidden) {
    return;
  }
  const cluster = paired.value;
  const unknown = (error) => ({ summary: `unknown: ${error.message}`, rows: [] });
  const answer = await ask(`api/pairs?${new URLSearchParams({ cluster })}`).catch(unknown);
  if (!paused && cluster === paired.value) {
    showPairs(answer);
  }
}

// Services

const STATES = {
  down: ['bad', 'no backend is ready'],
  empty: ['warn', 'no backend'],
  partly: ['warn', 'some are not ready'],
  ready: ['good', 'ready'],
};

function showServices() {
  const services = mesh?.services;
  if (!services) {
    say('service-count', mesh ? 'Services are not known now.' : '');
    return;
  }
  const text = byId('find').value.trim().toLowerCase();
  const onlyUnwell = byId('unwell').checked;
  // Reversed, so that each Service keeps its worst problem.
  const problems = new Map(mesh.problems.map((problem) => [serviceOf(problem), problem]).reverse());
  // A peer's records call its backends ready, also while this cluster cannot reach them.
  const failing = mesh.places.filter(({ kind, verdict }) => kind === 'peer' && verdict === 'failing');
  const faults = new Map(failing.map((peer) => [peer.name, mesh.problems[peer.problems[0]].code]));
  const problemOf = ({ namespace, name, clusters }) => {
    const peer = clusters.find(({ cluster, ready }) => ready && faults.has(cluster))?.cluster;
    return problems.get(`${namespace}/${name}`) ?? (peer && { level: 'warning', code: `${peer}: ${faults.get(peer)}` });
  };
  const rows = services.rows
    .map((service) => ({ ...service, problem: problemOf(service) }))
    .filter((service) => `${service.namespace}/${service.name}`.toLowerCase().includes(text))
    .filter((service) => !onlyUnwell || service.problem || service.state !== 'ready')
    .sort((a, b) => !a.problem - !b.problem);
  say('service-count', `${rows.length} of ${services.total}`);
  show('service-rows', [rows, open, backends], () => rows.flatMap(serviceRows));
}

function serviceRows(service) {
  const name = `${service.namespace}/${service.name}`;
  const isOpen = service.here && open === name;
  const { problem } = service;
  const [kind, word] = problem ? [problem.level === 'error' ? 'bad' : 'warn', problem.code] : STATES[service.state];
  const share = ({ cluster, ready, total, evacuated }) =>
    `${cluster} ${ready}/${total}${evacuated ? ' (evacuated)' : ''}`;
  let title = name;
  if (service.here) {
    title = make('button', { type: 'button', class: 'plain', 'aria-expanded': isOpen, 'data-key': name }, name);
    title.addEventListener('click', () => toggle(name));
  }
  const row = make(
    'tr',
    null,
    make('th', { scope: 'row' }, title),
    ...cells(
      state(kind, word),
      `${service.ready}/${service.total}`,
      service.clusters.map(share).join(', '),
      service.addresses.join(', '),
      service.ports.join(', '),
    ),
  );
  return isOpen ? [row, make('tr', null, make('td', { colspan: 6 }, backendTable(name)))] : [row];
}

function backendTable(name) {
  if (!backends) {
    return 'Asking the server…';
  }
  if (backends.error) {
    return backends.error;
  }
  const rows = backends.service.backends;
  if (!rows.length) {
    return backends.hint ?? 'There is no backend.';
  }
  const heading = ['Cluster', 'Node', 'Pod', 'Addresses', 'Health', 'New connections', 'Why'];
  const kinds = { ready: 'good', draining: 'warn' };
  return make(
    'table',
    null,
    make('caption', { class: 'unseen' }, `Backends of ${name}`),
    make('thead', null, make('tr', null, ...heading.map((word) => make('th', { scope: 'col' }, word)))),
    make(
      'tbody',
      null,
      ...rows.map((row) =>
        make(
          'tr',
          null,
          ...cells(
            row.cluster,
            row.node,
            row.pod,
            row.addresses.join(', '),
            state(kinds[row.health] ?? 'bad', row.health),
            row.used ? 'yes' : 'no',
            row.why,
          ),
        ),
      ),
    ),
  );
}

async function toggle(name) {
  open = open === name ? null : name;
  backends = null;
  showServices();
  await askBackends();
}

async function askBackends() {
  const name = open;
  if (name === null) {
    return;
  }
  const answer = await askService(name);
  // Another one may have been opened meanwhile.
  if (open === name) {
    backends = answer;
    showServices();
  }
}

// Flows and the map

let asked = null;
const remembered = new Map();

const endText = ({ cluster, name }) => (cluster && cluster !== mesh?.status.cluster ? `${name} (${cluster})` : name);

function flowEnd({ pod, cluster, outside, address, port }) {
  const bare = address.includes(':') && port !== null ? `[${address}]` : address;
  const name = pod ? endText({ cluster, name: pod }) : (outside ?? bare);
  return make('td', { title: address }, port === null ? name : `${name}:${port}`);
}

function verdict({ dropped, audited }) {
  if (audited) {
    return state('warn', 'forwarded; policies would drop it');
  }
  return dropped ? state('bad', 'dropped') : state('good', 'forwarded');
}

function showFlows(flows) {
  show('flow-rows', flows, () =>
    flows.map((flow) =>
      make(
        'tr',
        null,
        make('td', null, make('time', { datetime: flow.time ?? '' }, flow.time ? clock(new Date(flow.time)) : '')),
        make('td', null, verdict(flow)),
        flowEnd(flow.from),
        flowEnd(flow.to),
        ...cells(flow.summary, flow.node),
      ),
    ),
  );
}

function showMap(edges, minutes) {
  const now = Date.now();
  // The servers know all of these minutes. Agents answer with their latest flows, so the page remembers those before.
  if (minutes) {
    remembered.clear();
  }
  for (const edge of edges) {
    remembered.set(keyOf(edge.from) + keyOf(edge.to), { edge, time: now });
  }
  for (const [key, { time }] of remembered) {
    if (now - time > REMEMBERED_MS) {
      remembered.delete(key);
    }
  }
  const all = [...remembered.values()].map(({ edge }) => edge);
  all.sort((a, b) => (b.dropped > 0) - (a.dropped > 0) || b.flows - a.flows);
  const lines = all.map((edge) => [keyOf(edge.from), keyOf(edge.to), edge.ports, edge.dropped > 0, edge.http]).sort();
  show('drawing', lines, () => {
    const left = draw(byId('drawing'), all, mesh?.status.cluster);
    const more = left ? ` ${left} more connections are in the table below.` : '';
    const choice = 'The fields of the table of flows choose what is shown here, too.';
    const time = minutes ? `last ${minutes} minutes` : 'last minute';
    say('map-note', `${all.length ? `The ${time}.` : `No flows in the ${time}.`} ${choice}${more}`);
    return [...byId('drawing').childNodes];
  });
  show('edge-rows', all, () =>
    all.map((edge) =>
      make(
        'tr',
        null,
        ...cells(endText(edge.from), endText(edge.to), edge.ports.join(', '), edge.flows, edge.dropped, edge.reason),
        ...cells(requestsText(edge)),
      ),
    ),
  );
}

function silentNote(silent) {
  const named = silent.slice(0, SILENT_NAMED_MAX).map(({ node, reason }) => `${node} (${reason})`);
  const more = silent.length - named.length;
  return `No answer from ${named.join(', ')}${more ? ` and ${more} more` : ''}.`;
}

function flowNote({ flows, lost, nodes }) {
  const parts = [];
  const { total, asked: count, silent } = nodes;
  if (silent.length === count) {
    parts.push('No agent answers. They do if their configuration has `[hubble] enabled = true` and no `port = 0`.');
  }
  if (silent.length) {
    parts.push(silentNote(silent));
  }
  if (count < total) {
    parts.push(`${count} of ${total} nodes are asked; name one to see its flows.`);
  }
  if (lost) {
    parts.push('Some flows were lost: agents were too busy to keep all.');
  }
  if (!flows.length && silent.length < count) {
    parts.push('No such flows.');
  }
  return parts.join(' ');
}

const query = () => new URLSearchParams(new FormData(wanted)).toString();

async function updateFlows() {
  const now = query();
  try {
    const answer = await ask(`api/flows?${now}`);
    if (paused || now !== query()) {
      return;
    }
    if (asked !== now) {
      remembered.clear();
      asked = now;
    }
    showFlows(answer.flows);
    showMap(answer.edges, answer.minutes);
    say('flow-note', flowNote(answer));
  } catch (error) {
    say('flow-note', error.message);
  }
}

// Processes

function processRow({ depth, binary, pid, parentPid, uid, started, pod, container, node }) {
  const branch = make('span', { 'aria-hidden': 'true' }, depth ? `${'\u2003'.repeat(depth - 1)}└\u00a0` : '');
  const time = make('time', { datetime: started }, new Date(started).toLocaleString([], { hour12: false }));
  return make('tr', null, make('th', { scope: 'row' }, branch, binary), ...cells(pid, parentPid, uid, time, pod, container, node));
}

/** Runs only on request, because each node lists all its processes for an answer. */
async function showProcesses(event) {
  event.preventDefault();
  say('process-note', 'Asking the nodes…');
  byId('process-rows').replaceChildren();
  try {
    const { processes, incomplete, silent } = await ask(`api/processes?${new URLSearchParams(new FormData(event.target))}`);
    byId('process-rows').replaceChildren(...processes.map(processRow));
    const parts = [
      processes.length ? `As of ${clock(new Date())}.` : 'No node reports a process of this workload.',
      incomplete && 'Some processes may be missing, because there are too many.',
      silent.length && silentNote(silent),
    ];
    say('process-note', parts.filter(Boolean).join(' '));
  } catch (error) {
    say('process-note', error.message);
  }
}

// History

const dated = new Intl.DateTimeFormat([], { dateStyle: 'medium', timeStyle: 'medium', hourCycle: 'h23' }).format;

function diffLines({ path, before, after }) {
  const line = (kind, sign, value) => (value === undefined ? '' : make('span', { class: kind }, `${sign} ${path}: ${JSON.stringify(value)}\n`));
  return [line('bad', '-', before), line('good', '+', after)];
}

function entryItem({ time, timeUnixMs, revision, category, kind, name, action, author, diff, omittedFields }, opened) {
  const by = make('span', { class: 'quiet' }, `by ${author}, revision ${revision}`);
  const item = make('li', { class: category }, make('time', { datetime: time }, dated(timeUnixMs)), make('b', null, `${kind}/${name}`), ` ${action} `, by);
  if (diff.length) {
    const key = `${revision} ${kind}/${name}`;
    const summary = make('summary', { 'data-key': key }, diff.length === 1 ? diff[0].path : `${diff.length + omittedFields} fields`);
    const lines = make('pre', null, ...diff.flatMap(diffLines), omittedFields ? `${omittedFields} more fields were not recorded` : '');
    item.append(make('details', opened.has(key) ? { open: '' } : null, summary, lines));
  }
  return item;
}

function gapItem({ fromUnixMs, toUnixMs, categories, reason }) {
  const from = fromUnixMs ? `from ${dated(fromUnixMs)} ` : '';
  return make('li', { class: 'gap' }, state('warn', `Gap ${from}until ${dated(toUnixMs)} in ${categories.join(', ')}: ${reason}`));
}

/** The form as it was last confirmed, so that a half-typed kind is no error. */
let recalled = new URLSearchParams(new FormData(byId('recalled')));

async function updateHistory() {
  try {
    const { entries, gaps, more, stale } = await ask(`api/history?${recalled}`);
    if (paused) {
      return;
    }
    const opened = new Set([...byId('timeline').querySelectorAll('[open] > summary')].map((summary) => summary.dataset.key));
    const timeOf = (item) => item.timeUnixMs ?? item.toUnixMs;
    const items = [...gaps, ...entries].sort((a, b) => timeOf(a) - timeOf(b)).reverse();
    show('timeline', items, () => items.map((item) => (item.diff ? entryItem(item, opened) : gapItem(item))));
    const parts = [
      !entries.length && 'No entries.',
      more && `These are the latest ${entries.length} entries; name an object to see older ones.`,
      stale && 'The store has no quorum, so the latest changes may be missing.',
    ];
    say('history-note', parts.filter(Boolean).join(' '));
  } catch (error) {
    say('history-note', error.message);
  }
}

// Again and again

async function updateMesh() {
  try {
    const answer = await ask('api/mesh');
    if (paused) {
      return;
    }
    mesh = answer;
    overview.update(mesh);
    showClusters(mesh.status);
    offerPairs(mesh.status);
    showServices();
    say('age', `As of ${clock(new Date())}`);
    await Promise.all([askBackends(), updatePairs()]);
  } catch (error) {
    overview.fail(error.message);
    showPairs({ summary: 'unknown: no answer', rows: [] });
  }
}

/** Runs the task, and again after each pause; the result ends a pause. */
function repeat(everyMs, task) {
  let wake = () => {};
  let isWanted = false;
  const run = async () => {
    for (;;) {
      isWanted = false;
      if (!paused && !document.hidden) {
        await task();
      }
      if (!isWanted) {
        await new Promise((done) => {
          wake = done;
          setTimeout(done, everyMs);
        });
      }
    }
  };
  run();
  return () => {
    isWanted = true;
    wake();
  };
}

const wakeMesh = repeat(MESH_EVERY_MS, updateMesh);
const wakeFlows = repeat(FLOWS_EVERY_MS, updateFlows);
const wakeHistory = repeat(MESH_EVERY_MS, updateHistory);

byId('nodes').addEventListener('toggle', () => mesh && showClusters(mesh.status));
paired.addEventListener('change', updatePairs);
byId('find').addEventListener('input', showServices);
byId('unwell').addEventListener('input', showServices);
byId('inspected').addEventListener('submit', showProcesses);
byId('recalled').addEventListener('submit', (event) => event.preventDefault());
byId('recalled').addEventListener('change', () => {
  recalled = new URLSearchParams(new FormData(byId('recalled')));
  wakeHistory();
});
wanted.addEventListener('input', wakeFlows);
wanted.addEventListener('submit', (event) => event.preventDefault());
document.addEventListener('visibilitychange', () => {
  wakeMesh();
  wakeFlows();
  wakeHistory();
});
byId('pause').addEventListener('click', () => {
  paused = !paused;
  byId('pause').setAttribute('aria-pressed', paused);
  wakeMesh();
  wakeFlows();
  wakeHistory();
});
