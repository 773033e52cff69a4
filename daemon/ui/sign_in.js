/**
 * The token of the visitor, and what it allows. It stays in the storage of this tab. A new tab gets it from an open
 * one, and signing out ends all of them.
 */

import { NOBODY, PLACE, Refusal, ask, meet, ofBrowser, session, store } from './api.js';
import { linked } from './datacenter.js';
import { command, h, link, say } from './dom.js';
import { tokenLabel } from './value.js';

const channel = new BroadcastChannel(PLACE);

/** @type {Map<string, Promise<boolean>>} */
const known = new Map();

// A tab that slept, or that the browser opens again, has missed the message of a sign-out.
const hasEnded = () => session.token !== '' && session.since <= Number(ofBrowser.get(PLACE));
if (hasEnded()) store(NOBODY);

/** A token that the node accepts, but cannot describe without a leader. */
export const UNNAMED = { AccessorID: '', Description: '' };

let identity = identify();

/**
 * Describes the token of the visitor. Throws a refusal if the cluster does not know it.
 *
 * @returns {Promise<Token>}
 */
async function ownToken() {
  try {
    if (!session.outage) return (await ask('acl/token/self')).data;
  } catch (error) {
    if (!(error instanceof Refusal && error.status >= 500)) throw error;
  }
  // This route checks the token against the state of this node.
  await ask('internal/acl/authorize', { method: 'POST', body: '[]' });
  return UNNAMED;
}

/** Returns the link to the sign-in form. A visitor without a token also learns how to get one. */
export const signInOffer = () =>
  session.token
    ? [h('p', {}, link('access', '', 'Use another token'))]
    : [
        h('p', {}, link('access', '', 'Sign in'), ' with the token that this command prints on a server:'),
        tokenCommand(),
      ];

export const tokenCommand = () => command('sudo konsulctl ui');

/** @param {Token} token */
export const tokenName = ({ Description, AccessorID }) => tokenLabel(Description, AccessorID);

/** @returns {Promise<{ mode: AccessMode['mode'], token: Token | null }>} */
async function identify() {
  known.clear();
  const { mode } = await meet();
  if (mode === 'off' || !session.token) return { mode, token: null };
  try {
    return { mode, token: await ownToken() };
  } catch (error) {
    if (!(error instanceof Refusal && error.status === 403)) throw error;
    if (session.token) say('Your token is unknown or has expired. Sign in again.');
    store(NOBODY);
    return { mode, token: null };
  }
}

/** Returns who the visitor is. After a failure, it asks again. */
export const who = () => identity.catch(() => (identity = identify()));

/** Returns who the visitor is now. The token may have ended since it was asked for the last time. */
export function whoNow() {
  if (!session.outage) identity = identify();
  return who();
}

/** Draws the view again if access control was switched on or off meanwhile, or if the token now has a name. */
export async function renew() {
  const { mode, token } = await who();
  if (session.outage || ((await meet(true)).mode === mode && token !== UNNAMED)) return;
  identity = identify();
  dispatchEvent(new Event('identity'));
}

/** @param {typeof NOBODY} next */
function use(next) {
  store(next);
  identity = identify();
  dispatchEvent(new Event('identity'));
}

const own = () => ({ token: session.token, cluster: session.cluster, since: session.since });
const leave = () => hasEnded() && use(NOBODY);
channel.onmessage = (/** @type {MessageEvent} */ { data }) => {
  leave();
  if (data === 'ask' && session.token) channel.postMessage(own());
  else if (data === 'out' && session.token) use(NOBODY);
  else if (data.token && !session.token) use(data);
};
addEventListener('pageshow', leave);
// A hidden tab has no connection, so it does not notice that the address leads to another cluster.
document.addEventListener('visibilitychange', () => !document.hidden && renew().catch(() => {}));
addEventListener('stranger', () => {
  say('This address now points to a different cluster. Sign in again.');
  use(NOBODY);
});
if (!session.token) channel.postMessage('ask');

/**
 * Signs in, if the cluster knows the token.
 *
 * @param {string} token
 */
export async function signIn(token) {
  const before = own();
  const { cluster_mark: cluster } = await meet(true);
  const next = { token, cluster, since: Date.now() };
  Object.assign(session, next);
  try {
    await ownToken();
  } catch (error) {
    Object.assign(session, before);
    throw error;
  }
  use(next);
  channel.postMessage(next);
}

export function signOut() {
  ofBrowser.set(PLACE, String(Date.now()));
  channel.postMessage('out');
  use(NOBODY);
}

/**
 * Asks which of these permissions the visitor has.
 *
 * @param {Permission[]} permissions
 * @returns {Promise<boolean[]>}
 */
export async function allowed(permissions) {
  const { mode } = await who();
  if (mode !== 'on') return permissions.map(() => true);
  const { data } = await ask('internal/acl/authorize', { method: 'POST', body: JSON.stringify(permissions) });
  return data.map((/** @type {Permission} */ { Allow }) => Boolean(Allow));
}

/**
 * Returns whether the visitor has a permission, so that the page only shows buttons that work. In a linked
 * datacenter, the page neither writes nor administers.
 *
 * @param {string} resource
 * @param {string} access
 * @param {string} name
 * @returns {Promise<boolean>}
 */
export function may(resource, access, name = '') {
  if (linked.name) return Promise.resolve(false);
  const permission = `${resource}:${access} ${name}`;
  let answer = known.get(permission);
  if (!answer) {
    answer = allowed([{ Resource: resource, Access: access, Segment: name }]).then(([isAllowed]) => isAllowed);
    known.set(permission, answer);
    answer.catch(() => known.delete(permission));
  }
  return answer.catch((error) => {
    if (error instanceof Refusal || error instanceof TypeError) return false;
    throw error;
  });
}
