/** Requests to the node that serves this page. All addresses are relative, because a proxy may add a path. */

import { linked, setLinkedOutage } from './datacenter.js';

/** The page at this path. Pages behind one proxy share the storage of the browser. */
export const PLACE = `konsul ${new URL('.', location.href).pathname}`;

/**
 * Texts in a storage of the browser. If the browser blocks it, or it is full, the page keeps them until it is loaded
 * again.
 *
 * @param {() => Storage} find
 */
function texts(find) {
  /** @type {Map<string, string>} */
  const own = new Map();
  return {
    /** @param {string} name */
    get(name) {
      try {
        return find().getItem(name) ?? own.get(name) ?? '';
      } catch {
        return own.get(name) ?? '';
      }
    },
    /**
     * @param {string} name
     * @param {string} text empty: none
     */
    set(name, text) {
      own.set(name, text);
      try {
        if (text) find().setItem(name, text);
        else find().removeItem(name);
      } catch {
        // `own` has it.
      }
    },
  };
}
export const ofTab = texts(() => sessionStorage);
export const ofBrowser = texts(() => localStorage);

const [token = '', cluster = '', since = '0'] = ofTab.get(PLACE).split(' ');

/**
 * The token, with the mark of its cluster and the time of the sign-in.
 *
 * @type {{ token: string, cluster: string, since: number, outage: Outage | null, heard: number }}
 */
export const session = { token, cluster, since: Number(since), outage: null, heard: Date.now() };

/** Returns the outage of the datacenter that the view shows. */
export const shownOutage = () => (linked.name && !session.outage?.silent ? linked.outage : session.outage);

export const NOBODY = { token: '', cluster: '', since: 0 };

/** @param {typeof NOBODY} next */
export function store({ token, cluster, since }) {
  Object.assign(session, { token, cluster, since });
  ofTab.set(PLACE, token && `${token} ${cluster} ${since}`);
}

/** @type {Promise<AccessMode> | null} */
let met = null;

/**
 * Asks, without a token, for the mode of access control and the mark of the cluster.
 *
 * @param {boolean} isNew also if this node has already answered
 */
export function meet(isNew = false) {
  if (met && !isNew) return met;
  const asked = send('acl/mode', {}, {}).then(({ data }) => /** @type {AccessMode} */ (data));
  asked.catch(() => {
    if (met === asked) met = null;
  });
  return (met = asked);
}

/** The API refused a request, or failed to run it. */
export class Refusal extends Error {
  /**
   * @param {number} status
   * @param {string} text
   * @param {string | null} missing the permission that the token lacks
   * @param {string | null} reason the value by which the page decides, such as `no-leader`
   */
  constructor(status, text, missing, reason = null) {
    super(text);
    this.status = status;
    this.missing = missing;
    this.reason = reason;
  }
}

/** @param {Outage | null} outage */
function setOutage(outage) {
  const isNew = Boolean(outage) !== Boolean(session.outage) || outage?.silent !== session.outage?.silent;
  session.outage = outage;
  if (isNew) dispatchEvent(new Event('outage'));
}

/**
 * Learns from the headers of an answer whether the cluster has a leader.
 *
 * @param {Headers} headers
 */
function learn(headers) {
  const known = headers.get('X-Consul-KnownLeader');
  if (known === 'false') {
    const age = Number(headers.get('X-Consul-LastContact') ?? 0);
    setOutage({ since: session.outage?.since ?? Date.now() - age, silent: false });
  } else if (known === 'true' || session.outage?.silent) {
    setOutage(null);
  }
  if (!session.outage) session.heard = Date.now();
}

/**
 * Learns from the answer to a request for the linked datacenter whether its data is current.
 *
 * @param {Response} response
 */
function learnOfLinked({ status, headers }) {
  if (headers.get('X-Consul-KnownLeader') === 'false') {
    setLinkedOutage({ since: Date.now() - Number(headers.get('X-Consul-LastContact') ?? 0), silent: false });
  } else if (status < 500) {
    linked.heard = Date.now();
    setLinkedOutage(null);
  } else if (linked.heard) {
    setLinkedOutage({ since: linked.heard, silent: false });
  }
}

/**
 * Sends a request, with the token of the visitor. After a lost connection, a tunnel may lead to another cluster, which
 * must not get the token.
 *
 * @param {string} path behind `/v1/`
 * @param {RequestOptions} options
 */
export async function ask(path, options = {}) {
  if (session.token && (await meet()).cluster_mark !== session.cluster) {
    store(NOBODY);
    dispatchEvent(new Event('stranger'));
    throw new Refusal(403, 'This address now points to a different cluster.', null);
  }
  return send(path, options, session.token ? { 'X-Consul-Token': session.token } : {});
}

/**
 * Sends a change that can be undone later. If the history cannot keep the old values, the visitor decides.
 *
 * @param {string} path with parameters
 * @param {RequestOptions} options
 */
export async function askUndoable(path, options) {
  try {
    return await ask(`${path}&undoable`, options);
  } catch (error) {
    if (!(error instanceof Refusal) || error.reason !== 'not-undoable') throw error;
    const why = /could not be undone: ([^;]*)/.exec(error.message)?.[1] ?? error.message;
    if (confirm(`This cannot be undone: ${why}. Continue anyway?`)) return ask(path, options);
    throw new Refusal(409, 'you cancelled the change.', null);
  }
}

/**
 * @param {string} path
 * @param {RequestOptions} options
 * @param {Record<string, string>} headers
 * @returns {Promise<Answer<any>>}
 */
async function send(path, { method = 'GET', body, signal, isLinked }, headers) {
  let response;
  try {
    response = await fetch(`../v1/${path}`, { method, body, signal, headers, cache: 'no-store' });
  } catch (error) {
    if (!signal?.aborted) {
      met = null;
      setOutage({ since: session.outage?.since ?? session.heard, silent: true });
    }
    throw error;
  }
  if (isLinked) learnOfLinked(response);
  else learn(response.headers);
  const text = await response.text();
  const index = Number(response.headers.get('X-Consul-Index') ?? 0);
  const filtered = response.headers.get('X-Consul-Results-Filtered-By-ACLs') === 'true';
  if (response.status === 404 && method === 'GET' && path.startsWith('kv/')) return { data: null, index, filtered };
  if (!response.ok) throw refusalOf(response, text);
  return { data: parse(text), index, filtered };
}

/**
 * @param {Response} response
 * @param {string} body
 */
function refusalOf({ status, headers }, body) {
  const message = messageOf(body);
  const reason = headers.get('X-Konsul-Reason');
  return new Refusal(status, message, headers.get('X-Konsul-Missing'), reason);
}

/** @param {string} text */
function messageOf(text) {
  try {
    return JSON.parse(text).error ?? text;
  } catch {
    return text;
  }
}

/**
 * Flags have 64 bits, more than a number of JavaScript. So they become text. A text in JSON cannot contain these
 * characters, because its quotes are escaped.
 *
 * @param {string} text
 */
const parse = (text) => (text ? JSON.parse(text.replace(/"([Ff]lags)":(\d+)/g, '"$1":"$2"')) : null);

/** Finds out whether this node knows a leader. Only the headers of the response matter. */
export const probe = () => send('acl/mode', {}, {}).catch(() => {});

/** Without a leader, only a stale read is quick. So the first read waits until it is known whether there is one. */
const firstContact = meet().catch(() => {});

/**
 * Reads in the datacenter of the view, and accepts the state of this node if the cluster has no leader.
 *
 * @param {string} path
 * @param {AbortSignal} [signal]
 * @param {string} waiting parameters that wait for a change
 * @returns {Promise<Answer<any>>}
 */
export async function read(path, signal, waiting = '') {
  const separator = path.includes('?') ? '&' : '?';
  const stale = `${path}${separator}stale`;
  if (linked.name) {
    // Only for a stale read does a server keep the last response, which it returns while the link is down.
    const parameters = [`dc=${encodeURIComponent(linked.name)}`, waiting].filter(Boolean).join('&');
    return ask(`${stale}&${parameters}`, { signal, isLinked: true });
  }
  await firstContact;
  if (session.outage) return ask(stale, { signal });
  try {
    return await ask(waiting ? `${path}${separator}${waiting}` : path, { signal });
  } catch (error) {
    if (error instanceof Refusal && error.status >= 500) return ask(stale, { signal });
    throw error;
  }
}

/** Browsers and proxies change a path with empty or dotted parts. */
const UNSTABLE = /^\/|\/\/|(^|\/)\.\.?(\/|$)/;

/**
 * The path of a key, exactly as it is, with parameters. Slashes stay if they can: Apache refuses encoded ones.
 *
 * @param {string} route
 * @param {string} key
 * @param {string} parameters
 */
export function keyPath(route, key, parameters = '') {
  const encoded = encodeURIComponent(key);
  const path = UNSTABLE.test(key) ? encoded : encoded.replaceAll('%2F', '/');
  return `${route}/${path}?literal${parameters && `&${parameters}`}`;
}
