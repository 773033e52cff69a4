/**
 * Tokens, roles and policies. Only the list of tokens is read, because it contains no secret. The response about a single
 * token would contain one.
 */

import { openCluster } from './access.js';
import { ask } from './api.js';
import { h, link, plural, searchField, sorter, table, title } from './dom.js';
import { freshness } from './freshness.js';
import { live } from './live.js';
import { tokenName, who } from './sign_in.js';
import { when } from './time.js';

const ROWS_MAX = 200;

/**
 * @param {View} view
 * @param {string} name that of a policy; empty: the list of everything
 */
export function tokens(view, name) {
  /** @param {Reader} reader */
  async function load({ signal }) {
    if ((await who()).mode === 'off') return 'open';
    if (freshness.cluster?.cause === 'no-leader') return 'no-leader';
    const get = async (/** @type {string} */ what) => (await ask(`acl/${what}`, { signal })).data;
    /** @type {[Token[], Role[], Policy[]]} */
    const [all, roles, policies] = await Promise.all([get('tokens?hide-secrets'), get('roles'), get('policies')]);
    all.sort((a, b) => tokenName(a).localeCompare(tokenName(b)));
    /** @type {Policy | null} */
    const chosen = policies.some(({ Name }) => Name === name) ? await get(`policy/name/${name}`) : null;
    return { all, roles, policies, chosen };
  }

  return live(view, load, (data) => {
    if (data === 'open') return openCluster();
    const above = name && [' / ', link('tokens', '', 'Tokens and policies')];
    const path = h('p.path', {}, link('access', '', 'Access'), above);
    if (data === 'no-leader') return [path, title('Tokens and policies need a leader')];
    const { all, roles, policies, chosen } = data;
    if (!name) return [path, list(view, all, roles, policies)];
    return [path, chosen ? policy(chosen, all, roles) : title(`Policy ${name} not found`)];
  });
}

/**
 * @param {View} view
 * @param {Token[]} all
 * @param {Role[]} roles
 * @param {Policy[]} policies
 */
function list(view, all, roles, policies) {
  const search = searchField(view, 'Search tokens by description, accessor ID, policy, role or identity');
  const ofRoles = roles.map((role) => ({ key: role.Name, cells: [role.Name, grants(role)] }));
  const ofPolicies = policies.map(({ Name, Description }) => ({
    key: Name,
    cells: [link('tokens', Name), Description],
  }));
  const sort = sorter(view, { Token: tokenName });
  const fits = search.matcher();
  const found = all.filter((token) => {
    const { AccessorID, Policies = [], Roles = [], ServiceIdentities = [], NodeIdentities = [] } = token;
    const names = [...Policies, ...Roles].map(({ Name }) => Name);
    const identities = [...ServiceIdentities.map((it) => it.ServiceName), ...NodeIdentities.map((it) => it.NodeName)];
    return [tokenName(token), AccessorID, ...names, ...identities].some(fits);
  });
  return [
    title(`${plural(all.length, 'token')}, ${policies.length} ${policies.length === 1 ? 'policy' : 'policies'}`),
    h('p.quiet', {}, 'Secrets are never shown. To change permissions, use ', h('code', {}, 'konsulctl acl'), '.'),
    search.field,
    tokenTable(sort.sorted(found), sort),
    roles.length > 0 && [h('h2', {}, 'Roles'), table('Roles', [['Role'], ['Granted through']], ofRoles)],
    h('h2', {}, 'Policies'),
    table('Policies', [['Policy'], ['Description', 'full']], ofPolicies),
  ];
}

/**
 * @param {Policy} policy
 * @param {Token[]} all
 * @param {Role[]} roles
 * @returns {Child[]}
 */
function policy({ Name, Description, Rules, Datacenters }, all, roles) {
  const hasIt = (/** @type {Grants} */ { Policies }) => Policies?.some((other) => other.Name === Name);
  const withIt = roles.filter(hasIt).map((role) => role.Name);
  return [
    title(`Policy ${Name}`),
    Description && h('p', {}, Description),
    Datacenters && Datacenters.length > 0 && h('p', {}, `It applies only in ${Datacenters.join(', ')}.`),
    h('pre', { tabindex: 0, role: 'region', 'aria-label': 'Rules' }, Rules?.trim() || 'No rules.'),
    h('h2', {}, 'Tokens with this policy'),
    tokenTable(all.filter((token) => hasIt(token) || token.Roles?.some((role) => withIt.includes(role.Name)))),
  ];
}

/**
 * @param {Token[]} found
 * @param {Sorter} [sort]
 */
function tokenTable(found, sort) {
  if (found.length === 0) return h('p.quiet', {}, 'No matching tokens.');
  const row = (/** @type {Token} */ token) => {
    const { AccessorID, ExpirationTime } = token;
    const expiry = ExpirationTime && h('span.said', {}, 'Expires ', when(Date.parse(ExpirationTime)));
    return { key: AccessorID, cells: [[tokenName(token), h('span.said', {}, AccessorID), expiry], grants(token)] };
  };
  return [
    table('Tokens', [['Token'], ['Granted through', 'full']], found.slice(0, ROWS_MAX).map(row), sort),
    found.length > ROWS_MAX && h('p.quiet.below', {}, `Showing the first ${ROWS_MAX} of ${found.length} tokens.`),
  ];
}

/** @param {Grants} holder */
function grants({ Policies = [], Roles = [], ServiceIdentities = [], NodeIdentities = [] }) {
  const all = [
    ...Policies.map(({ Name }) => link('tokens', Name)),
    ...Roles.map(({ Name }) => `role ${Name}`),
    ...ServiceIdentities.map(({ ServiceName }) => `service identity ${ServiceName}`),
    ...NodeIdentities.map(({ NodeName }) => `node identity ${NodeName}`),
  ];
  return all.length ? all.map((one, at) => [at > 0 && ', ', one]) : 'no policy';
}
