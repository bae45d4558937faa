// The top of the page: verdict, picture and problems. It keeps the user's selection, and knows how old its data is.

import { badge, byId, clock, counted, make, order, say, show } from './dom.js';
import { drawPicture } from './picture.js';
import { serviceOf, showProblems } from './problems.js';

/** @typedef {import('./types.js').Mesh} Mesh */
/** @typedef {import('./types.js').Place} Place */
/** @typedef {import('./types.js').Backend} Backend */
/** @typedef {import('./types.js').ServiceAnswer} ServiceAnswer */

/** An answer counts as stale after this, also while the next request still hangs. */
const FRESH_MS = 15_000;
const AGE_CHECK_EVERY_MS = 1_000;
const DESTINATIONS_NAMED_MAX = 4;

const chooser = /** @type {HTMLSelectElement} */ (byId('traced'));

/** @type {(places: Place[], backends: Backend[]) => Map<string, Backend[]>} */
function byPlace(places, backends) {
  const own = places.find(({ kind }) => kind === 'own');
  const groups = new Map(places.flatMap(({ id, vms }) => vms.map((vm) => [vm, id])));
  const found = new Map(places.map(({ id }) => [id, /** @type {Backend[]} */ ([])]));
  for (const backend of backends) {
    const id = backend.cluster === own?.name ? (groups.get(backend.node) ?? own.id) : `peer ${backend.cluster}`;
    found.get(id)?.push(backend);
  }
  return found;
}

/** @type {(answer: ServiceAnswer, scene: import('./picture.js').Scene) => string} */
function trafficText(answer, { places, backends }) {
  if ('error' in answer) {
    return answer.error;
  }
  const destinations = places.flatMap(({ id, name }) => {
    const used = backends.get(id)?.filter((backend) => backend.used).length;
    return used ? [`${name} (${counted(used, 'backend')})`] : [];
  });
  if (!destinations.length) {
    return 'No backend gets new connections.';
  }
  const more = destinations.splice(DESTINATIONS_NAMED_MAX).length;
  const subject = answer.service.askedNodes.length ? 'New connections go' : 'No agent answers. New connections should go';
  return `${subject} to ${destinations.join(', ')}${more ? ` and ${more} more` : ''}.`;
}

export class Overview {
  /** @type {Mesh | null} */
  #mesh = null;
  #meshTime = 0;
  /** @type {import('./types.js').Problem | null} */
  #failure = null;
  /** @type {string | null} */
  #selected = null;
  /** @type {string | null} The user's Service; empty for none. Until then, the page chooses. */
  #chosen = null;
  #service = '';
  /** @type {ServiceAnswer | null} */
  #traffic = null;
  #trafficTime = 0;
  /** @type {Set<string>} Services with a request under way. */
  #asking = new Set();
  #drawnAges = '';
  #askService;

  /** @param {(name: string) => Promise<ServiceAnswer>} askService */
  constructor(askService) {
    this.#askService = askService;
    chooser.addEventListener('change', () => this.#choose(chooser.value));
    byId('overview').addEventListener('click', ({ target }) => {
      if (target instanceof HTMLButtonElement) {
        this.#press(target);
      }
    });
    byId('overview').addEventListener('keydown', ({ key }) => key === 'Escape' && this.#select(null));
    const checkAge = () => this.#drawnAges !== String(this.#expired()) && this.#draw();
    setInterval(checkAge, AGE_CHECK_EVERY_MS);
    document.addEventListener('visibilitychange', checkAge);
  }

  /** @param {Mesh} mesh */
  update(mesh) {
    [this.#mesh, this.#meshTime, this.#failure] = [mesh, Date.now(), null];
    this.#offerServices(mesh);
    this.#draw();
    this.#askTraffic();
  }

  /** @param {string} reason */
  fail(reason) {
    const remedy = 'run `clustermesh troubleshoot`, which also works without the server';
    this.#failure = { level: 'error', object: 'No answer', text: reason, remedy };
    this.#draw();
  }

  /** @param {HTMLButtonElement} button */
  #press(button) {
    const { key, place, service } = button.dataset;
    if (service) {
      this.#choose(service);
      chooser.focus();
    } else if (button.matches('.place')) {
      this.#select(key && key !== this.#selected ? key : null);
      // In a narrow window, the panel lies below the picture.
      if (this.#selected && byId('panel').offsetTop > byId('picture').offsetTop) {
        byId('panel').scrollIntoView({ block: 'nearest' });
      }
    } else {
      this.#select(place ?? null);
      byId('panel').focus({ preventScroll: true });
    }
  }

  /** @param {string | null} id */
  #select(id) {
    this.#selected = id;
    this.#draw();
  }

  /** @param {string} name */
  #choose(name) {
    this.#chosen = name;
    if (this.#mesh) {
      this.#offerServices(this.#mesh);
    }
    this.#draw();
    this.#askTraffic();
  }

  /** @param {Mesh} mesh */
  #offerServices({ services, problems }) {
    const rows = (services?.rows ?? []).filter(({ here }) => here).sort((a, b) => Number(b.global) - Number(a.global));
    const names = new Set(rows.map(({ namespace, name }) => `${namespace}/${name}`));
    const candidates = [...problems.map(serviceOf), this.#service, ...names];
    const service = this.#chosen ?? candidates.find((name) => name && names.has(name)) ?? '';
    if (service !== this.#service) {
      [this.#service, this.#traffic] = [service, null];
    }
    const options = [...names.add('').add(service)].sort(order);
    show('traced', options, () => options.map((value) => make('option', { value }, value || 'no Service')));
    if (chooser.value !== service) {
      chooser.value = service;
    }
  }

  async #askTraffic() {
    const name = this.#service;
    if (!name || this.#asking.has(name)) {
      return;
    }
    this.#asking.add(name);
    const answer = await this.#askService(name);
    this.#asking.delete(name);
    if (name === this.#service) {
      [this.#traffic, this.#trafficTime] = [answer, Date.now()];
      this.#draw();
    }
  }

  /** By the wall clock, because the monotonic one stands still while a laptop sleeps. */
  #expired() {
    return [this.#meshTime, this.#trafficTime].map((time) => Math.abs(Date.now() - time) > FRESH_MS);
  }

  #draw() {
    const mesh = this.#mesh;
    const [isMeshOld, isTrafficOld] = this.#expired();
    this.#drawnAges = String([isMeshOld, isTrafficOld]);
    const isStale = isMeshOld || this.#failure !== null;
    const traffic = isStale || isTrafficOld ? null : this.#traffic;
    /** @type {Place[]} */
    const places = (mesh?.places ?? []).map((place) => (isStale && place.verdict === 'ok' ? { ...place, verdict: 'unknown' } : place));
    const backends = byPlace(places, traffic && 'service' in traffic ? traffic.service.backends : []);
    const scene = { places, problems: mesh?.problems ?? [], backends, selected: this.#selected };
    document.body.classList.toggle('stale', isStale || !mesh?.status.quorum);
    this.#showVerdict(isStale);
    drawPicture(scene);
    showProblems(scene, this.#failure, isStale);
    const waiting = isStale ? 'Unknown now.' : 'Asking the agents…';
    say('traffic', this.#service && (traffic ? trafficText(traffic, scene) : waiting));
  }

  /** @param {boolean} isStale */
  #showVerdict(isStale) {
    const mesh = this.#mesh;
    const verdict = mesh && !isStale ? mesh.status.verdict : 'unknown';
    let text = this.#failure ? 'UNKNOWN: no answer' : 'Asking the server…';
    if (mesh) {
      text = isStale ? `UNKNOWN: no new data since ${clock(new Date(this.#meshTime))}` : mesh.headline;
    }
    byId('verdict').className = verdict;
    show('verdict', [verdict, text], () => [badge(verdict), make('span', null, text)]);
    document.title = verdict === 'ok' ? 'Clustermesh' : `${verdict.toUpperCase()} · Clustermesh`;
  }
}
