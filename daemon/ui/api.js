/** Requests to the node that serves this page. All addresses are relative, because a proxy may add a path. */

import { linked } from './datacenter.js';
import { freshness, setOutage } from './freshness.js';
import { encodeName, nameOfBytes } from './name.js';
import { endToken, session } from './token.js';

/** The limit of each request. A node that has lost its leader reports that itself after ten seconds. */
const TIMEOUT_MS = 20_000;

/** The API refused a request, or failed to run it. */
export class Refusal extends Error {
  /**
   * @param {number} status
   * @param {string} text
   * @param {string | null} reason the value by which the page decides, such as `no-leader`
   * @param {string | null} missing the permission that the token lacks
   */
  constructor(status, text, reason = null, missing = null) {
    super(text);
    this.status = status;
    this.reason = reason;
    this.missing = missing;
  }
}

/** Returns the error for a request without a response. */
export const silence = () => new Refusal(504, 'this node has not responded', 'silent');

/**
 * Returns whether a request has failed for a reason that may pass by itself.
 *
 * @param {unknown} error
 */
export const isTransient = (error) => error instanceof Refusal && (error.status >= 500 || error.status === 429);

/** @type {AccessMode | null} The last response of `meet`, until the connection is lost. */
let met = null;

/**
 * Asks, without a token, for the mode of access control and the mark of the cluster.
 *
 * @returns {Promise<AccessMode>}
 */
export const meet = async () => (met = (await send('acl/mode', {})).data);

/** Without a leader, only a stale read is quick. So the first requests wait until it is known whether there is one. */
export const firstContact = meet().catch(() => null);

/**
 * Sends a request, with the token of the visitor. After a lost connection, a tunnel may lead to another cluster, which
 * must not get the token.
 *
 * @param {string} path behind `/v1/`
 * @param {RequestOptions} options
 */
export async function ask(path, options = {}) {
  await firstContact;
  const { token, cluster } = session;
  if (token && (met ?? (await meet())).cluster_mark !== cluster) {
    const ending = 'This address now points to a different cluster';
    if (session.token === token) endToken(ending);
    throw new Refusal(403, ending);
  }
  return send(path, { ...options, token });
}

/**
 * Sends a request as it is, and learns from its outcome whether the node and its leader are there.
 *
 * @param {string} path
 * @param {RequestOptions} options
 * @returns {Promise<Answer<any>>}
 */
export async function send(path, { method = 'GET', body, signal, token, isLinked, previous }) {
  const timeout = AbortSignal.timeout(TIMEOUT_MS);
  let response;
  let text;
  try {
    response = await fetch(`../v1/${path}`, {
      method,
      body,
      signal: signal ? AbortSignal.any([signal, timeout]) : timeout,
      headers: token ? { 'X-Consul-Token': token } : {},
      cache: 'no-store',
    });
    text = await response.text();
  } catch (error) {
    if (signal?.aborted) throw error;
    met = null;
    setOutage('cluster', { cause: 'silent', since: freshness.refreshedAt });
    throw silence();
  }
  const { status, headers } = response;
  const outage = outageIn(headers, isLinked);
  if (outage && previous) outage.since = Math.max(outage.since, previous.outage?.since ?? freshness.refreshedAt);
  if (!isLinked && (outage || headers.has('X-Consul-KnownLeader'))) setOutage('cluster', outage);
  else if (freshness.cluster?.cause === 'silent') setOutage('cluster', null);
  // A proxy reports a node that has gone, and the next one may belong to another cluster.
  if (status === 502 || status === 504) met = null;
  const index = Number(headers.get('X-Consul-Index') ?? 0);
  // An agent caches only stale reads, so its cached response may be from an earlier outage.
  if (outage && previous && index < previous.index && (response.ok || status === 404)) return { ...previous, outage };
  const answer = { index, headers, outage, filtered: headers.get('X-Consul-Results-Filtered-By-ACLs') === 'true' };
  if (status === 404 && method === 'GET' && index && path.startsWith('kv')) return { ...answer, data: null };
  if (response.ok) return { ...answer, data: parse(text) };
  const message = headers.get('Content-Type')?.startsWith('text/html') ? '' : messageOf(text);
  const [reason, missing] = ['Reason', 'Missing'].map((name) => headers.get(`X-Konsul-${name}`));
  throw new Refusal(status, message || `status ${status}`, reason, missing);
}

/**
 * @param {Headers} headers
 * @param {boolean} [isLinked]
 * @returns {Outage | null}
 */
function outageIn(headers, isLinked) {
  if (headers.get('X-Konsul-Reason') === 'agent-cut-off') return { cause: 'cut-off', since: freshness.refreshedAt };
  if (headers.get('X-Consul-KnownLeader') !== 'false') return null;
  const since = Date.now() - Number(headers.get('X-Consul-LastContact') ?? 0);
  return { cause: isLinked ? 'link' : 'no-leader', since };
}

/** @param {string} text */
function messageOf(text) {
  try {
    return JSON.parse(text).error ?? text;
  } catch {
    return text.trim();
  }
}

/**
 * Flags have 64 bits, more than a number of JavaScript. So they become text. A text in JSON cannot contain these
 * characters, because its quotes are escaped.
 *
 * @param {string} text
 */
function parse(text) {
  try {
    const exact = text.replace(/"([Ff]lags)":(\d+)/g, '"$1":"$2"');
    return text ? JSON.parse(exact, text.includes('"key_base64":') ? withExactKey : undefined) : null;
  } catch {
    throw new Refusal(502, 'the response is not JSON; a proxy may have replaced it');
  }
}

/** @type {(name: string, value: any) => any} */
const withExactKey = (_, value) => (value?.key_base64 ? { ...value, key: nameOfBytes(atob(value.key_base64)) } : value);

/**
 * Reads in the datacenter of the view, and accepts the state of this node if the cluster has no leader.
 *
 * @param {string} path
 * @param {AbortSignal} [signal]
 * @param {string} waiting parameters that wait for a change
 * @param {Answer<any>} [previous] the response that the view shows
 * @returns {Promise<Answer<any>>}
 */
export async function read(path, signal, waiting = '', previous) {
  const options = { signal, previous };
  const separator = path.includes('?') ? '&' : '?';
  const stale = `${path}${separator}stale`;
  if (linked.name) {
    // Only for a stale read does a server keep the last response, which it returns while the link is down.
    const parameters = [`dc=${encodeURIComponent(linked.name)}`, waiting].filter(Boolean).join('&');
    return ask(`${stale}&${parameters}`, { ...options, isLinked: true });
  }
  await firstContact;
  if (freshness.cluster) return ask(stale, options);
  try {
    return await ask(waiting ? `${path}${separator}${waiting}` : path, options);
  } catch (error) {
    if (error instanceof Refusal && error.reason === 'no-leader') return ask(stale, options);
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
  const encoded = encodeName(key);
  const path = UNSTABLE.test(key) ? encoded : encoded.replaceAll('%2F', '/');
  // A browser resolves a part that has only dots, even encoded ones. The node decodes the slash before it routes.
  const slash = /^\.\.?$/.test(key) ? '%2F' : '/';
  return `${route}${slash}${path}?literal${parameters && `&${parameters}`}`;
}

/**
 * Reads a key from the leader.
 *
 * @param {string} key
 * @returns {Promise<KeyValue | null>}
 */
export const currentEntry = async (key) => (await ask(keyPath('kv', key, 'consistent'))).data?.[0] ?? null;
