/**
 * Tokens, roles and policies. Only the list of tokens is read, because it contains no secret. The response about a single
 * token would contain one.
 */

import { access } from './access.js';
import { ask, probe, session } from './api.js';
import { h, link, plural, searchField, sorter, table, title } from './dom.js';
import { tokenName, who } from './sign_in.js';
import { when } from './time.js';

const ROWS_MAX = 200;

/**
 * @param {View} view
 * @param {string} name that of a policy; empty: the list of everything
 */
export async function tokens(view, name) {
  const [{ mode }] = await Promise.all([who(), probe()]);
  if (mode === 'off') return access(view);
  const path = h(
    'p.path',
    {},
    link('access', '', 'Access'),
    name && [' / ', link('tokens', '', 'Tokens and policies')],
  );
  if (session.outage) {
    addEventListener('outage', () => dispatchEvent(new Event('identity')), { signal: view.signal });
    return view.show(path, title('Tokens and policies need a leader'), h('p', {}, 'This page updates automatically.'));
  }
  const get = async (/** @type {string} */ what) => (await ask(`acl/${what}`, { signal: view.signal })).data;
  /** @type {[Token[], Role[], Policy[]]} */
  const [all, roles, policies] = await Promise.all([get('tokens?hide-secrets'), get('roles'), get('policies')]);
  all.sort((a, b) => tokenName(a).localeCompare(tokenName(b)));
  if (!name) return list(view, path, all, roles, policies);
  if (!policies.some(({ Name }) => Name === name)) return view.show(path, title(`Policy ${name} not found`));
  view.show(path, policy(await get(`policy/name/${name}`), all, roles));
}

/**
 * @param {View} view
 * @param {Child} path
 * @param {Token[]} all
 * @param {Role[]} roles
 * @param {Policy[]} policies
 */
function list(view, path, all, roles, policies) {
  const search = searchField(view, 'Search tokens by description, accessor ID, policy or role', draw);
  const ofRoles = roles.map((role) => ({ key: role.Name, cells: [role.Name, grants(role)] }));
  const ofPolicies = policies.map(({ Name, Description }) => ({
    key: Name,
    cells: [link('tokens', Name), Description],
  }));
  const sort = sorter(view, draw, { Token: tokenName });
  function draw() {
    const fits = search.matcher();
    const found = all.filter((token) => {
      const { AccessorID, Policies = [], Roles = [] } = token;
      return [tokenName(token), AccessorID, ...[...Policies, ...Roles].map(({ Name }) => Name)].some(fits);
    });
    view.show(
      path,
      title(`${plural(all.length, 'token')}, ${policies.length} ${policies.length === 1 ? 'policy' : 'policies'}`),
      h('p.quiet', {}, 'Secrets are never shown. To change permissions, use ', h('code', {}, 'konsulctl acl'), '.'),
      search.field,
      tokenTable(sort.sorted(found), sort),
      roles.length > 0 && [h('h2', {}, 'Roles'), table('Roles', [['Role'], ['Granted through']], ofRoles)],
      h('h2', {}, 'Policies'),
      table('Policies', [['Policy'], ['Description', 'full']], ofPolicies),
    );
  }
  draw();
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
