/** Who the visitor is, and what the visitor may do. Each change of the former is announced as the event `identity`. */

import { Refusal, ask, firstContact, isTransient, meet, send } from './api.js';
import { linked } from './datacenter.js';
import { command, h, link } from './dom.js';
import { freshness } from './freshness.js';
import { endToken, session, useToken } from './token.js';
import { tokenLabel } from './value.js';

/** A token that the node accepts, but cannot describe without a leader. */
export const UNNAMED = { AccessorID: '', Description: '' };

/** @typedef {{ mode: AccessMode['mode'], token: Token | null }} Identity */

let identity = firstContact.then(identify);
// A failure is reported to the next caller of `who`.
identity.catch(() => {});

/**
 * Describes a token. Throws a refusal if the cluster does not know it.
 *
 * @param {typeof ask} request sends that token
 * @returns {Promise<Token>}
 */
async function describe(request) {
  try {
    if (!freshness.cluster) return (await request('acl/token/self')).data;
  } catch (error) {
    if (!isTransient(error)) throw error;
  }
  // This route checks the token against the state of this node.
  await request('internal/acl/authorize', { method: 'POST', body: '[]' });
  return UNNAMED;
}

/**
 * @param {AccessMode | null} [known]
 * @returns {Promise<Identity>}
 */
async function identify(known) {
  const { mode } = known ?? (await meet());
  const { token } = session;
  if (mode === 'off' || !token) return { mode, token: null };
  try {
    return { mode, token: await describe(ask) };
  } catch (error) {
    if (!(error instanceof Refusal && error.reason === 'unknown-token')) throw error;
    if (session.token === token) endToken('Your token is unknown or has expired');
    return { mode, token: null };
  }
}

/** Returns who the visitor is. After a failure, it asks again. */
export const who = () => identity.catch(() => (identity = identify()));

/** Asks again who the visitor is. A failure changes nothing, because the views report it. */
export async function renew() {
  const asked = identity;
  const [before, now] = await Promise.all([asked, identify()].map((it) => it.catch(() => null)));
  if (!now || asked !== identity || JSON.stringify(before) === JSON.stringify(now)) return;
  if (now.token === UNNAMED && before?.token && before.mode === now.mode) return;
  identity = Promise.resolve(now);
  dispatchEvent(new Event('identity'));
}

addEventListener('token', () => {
  identity = identify();
  identity.catch(() => {});
  dispatchEvent(new Event('identity'));
});

/**
 * Signs in, if the cluster knows the token.
 *
 * @param {string} token
 */
export async function signIn(token) {
  // A header cannot carry other characters.
  if (!/^[!-~]+$/.test(token)) throw new Refusal(403, 'no token has such characters', 'unknown-token');
  const { cluster_mark } = await meet();
  await describe((path, options) => send(path, { ...options, token }));
  useToken(token, cluster_mark);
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

/**
 * Asks which of these permissions the visitor has. Nothing is cached, so each refresh of a view follows the policies.
 *
 * @param {Permission[]} permissions
 * @returns {Promise<boolean[]>}
 */
export async function allowed(permissions) {
  const { mode } = await who();
  if (mode === 'off' || permissions.length === 0) return permissions.map(() => true);
  const body = JSON.stringify(permissions.map(([Resource, Access, Segment = '']) => ({ Resource, Access, Segment })));
  const { data } = await ask('internal/acl/authorize', { method: 'POST', body });
  // Watch mode enforces only the permission for access control itself.
  return permissions.map(([resource], at) => data[at].Allow || (mode === 'watch' && resource !== 'acl'));
}

/**
 * Returns whether the visitor has a permission, so that the page only shows buttons that work. In a linked
 * datacenter, the page neither writes nor administers.
 *
 * @param {Permission} permission
 */
export const may = async (...permission) => !linked.name && (await allowed([permission]))[0];

/**
 * Returns whether the visitor now has a permission that a refusal has named.
 *
 * @param {string} missing such as `key:read app/color`
 */
export async function hasGained(missing) {
  const [, kind, access, name] = /^(\w+):(\w+) ?(.*)/.exec(missing) ?? [];
  if (!kind || document.hidden) return false;
  const resource = kind === 'key_prefix' ? kind : kind.replace('_prefix', '');
  return (await allowed([[resource, access, name]]).catch(() => [false]))[0];
}
