/** Who the visitor is, and what the token allows. The page itself changes no permissions. */

import { Refusal, ask, session } from './api.js';
import { command, complain, complaint, facts, h, link, table, title } from './dom.js';
import { UNNAMED, allowed, may, signIn, signOut, tokenCommand, tokenName, whoNow } from './sign_in.js';
import { when } from './time.js';

/** The token that applies to visitors without one. */
const ANONYMOUS = '00000000-0000-0000-0000-000000000002';

/** @type {[text: string, permission: Permission][]} */
const PERMISSIONS = [
  ['read all keys', { Resource: 'key', Access: 'read', Segment: '' }],
  ['write all keys', { Resource: 'key', Access: 'write', Segment: '' }],
  ['register services', { Resource: 'service', Access: 'write', Segment: '' }],
  ['view the cluster status', { Resource: 'operator', Access: 'read', Segment: '' }],
  ['administer the cluster', { Resource: 'operator', Access: 'write', Segment: '' }],
  ['manage access control', { Resource: 'acl', Access: 'write', Segment: '' }],
];

/** @param {View} view */
export async function access(view) {
  const { mode, token } = await whoNow();
  if (mode === 'off') {
    view.show(
      title('Anyone who opens this page can change everything'),
      h('p', {}, 'This cluster is open. To close it, run this on a server:'),
      command('sudo konsulctl acl enable'),
      h('p.quiet.below', {}, 'Add --watch to log what would be denied, without enforcing anything yet.'),
    );
    return;
  }
  const mayRead = token && (await may('acl', 'read'));
  // The form is also needed if the node rejects its own default token.
  const [heading, ...rest] = token ? await signedIn(token) : signInForm(view, await granted().catch(() => ''));
  view.show(
    heading,
    mode === 'watch' && h('div.box', {}, h('p', {}, 'Access control is in watch mode: anyone can still change data.')),
    rest,
    mayRead && h('p', {}, link('tokens', '', 'All tokens and policies')),
    mayRead && !session.outage && (await refused()),
  );
}

/** Names the permissions that the node grants to the requests of this visitor. */
async function granted() {
  const answers = await allowed(PERMISSIONS.map(([, permission]) => permission));
  return PERMISSIONS.flatMap(([text], at) => (answers[at] ? [text] : [])).join(', ');
}

/**
 * @param {Token} token
 * @returns {Promise<Child[]>}
 */
async function signedIn(token) {
  const names = [...(token.Policies ?? []), ...(token.Roles ?? [])].map(({ Name }) => Name);
  const isNamed = token !== UNNAMED;
  return [
    title(isNamed ? `You are signed in as ${tokenName(token)}` : 'You are signed in'),
    !isNamed && h('p', {}, 'This node accepts your token. Its name and policies appear when there is a leader.'),
    facts(
      ['Permissions', (await granted()) || 'limited to the keys, services and hosts in your policies'],
      isNamed && ['Policies and roles', names.join(', ') || 'none'],
      isNamed && ['Expires', token.ExpirationTime ? when(Date.parse(token.ExpirationTime)) : 'never'],
      isNamed && ['Accessor ID', h('span.mono', {}, token.AccessorID)],
    ),
    h('div.actions', {}, h('button', { type: 'button', onclick: signOut }, 'Sign out')),
  ];
}

/**
 * @param {View} view
 * @param {string} permissions those of a visitor without a token
 * @returns {Child[]}
 */
function signInForm(view, permissions) {
  if (!isSecureContext) {
    return [
      title('Sign-in needs a secure connection'),
      h(
        'p',
        {},
        'This connection is not encrypted, so others could read the token. This command shows two secure alternatives:',
      ),
      command('konsulctl ui'),
    ];
  }
  const input = /** @type {HTMLInputElement} */ (
    h('input', { id: 'token', type: 'password', autocomplete: 'current-password', required: true })
  );
  const onsubmit = (/** @type {Event} */ event) => {
    event.preventDefault();
    signIn(input.value.trim()).catch((error) => {
      if (view.signal.aborted) return;
      const isUnknown = error.reason === 'unknown-token';
      complain(isUnknown ? 'This token is unknown or has expired.' : error.message);
    });
  };
  // Password managers only store a password with a name.
  const user = h('input', { name: 'user', autocomplete: 'username', value: 'konsul', hidden: true });
  return [
    title('Sign in'),
    h(
      'p',
      {},
      'Without a token you have the permissions of this host’s default token, or the anonymous ones if it has none.',
    ),
    permissions && h('p', {}, h('strong', {}, `You can already ${permissions}.`)),
    h(
      'form',
      { onsubmit },
      user,
      h('div.field', {}, h('label', { for: 'token' }, 'Token'), input),
      h('p.quiet', {}, 'The token stays in this browser until you close the tab.'),
      complaint(),
      h('button.main', {}, 'Sign in'),
    ),
    h('h2', {}, 'No token?'),
    h('p', {}, 'On a server, this command prints one that allows everything for eight hours:'),
    tokenCommand(),
  ];
}

/** @returns {Promise<Child[]>} */
async function refused() {
  /** @type {RefusedRequest[]} */
  let found;
  try {
    found = (await ask('acl/refusals')).data;
  } catch (error) {
    // While access control is watched, everything is allowed but this.
    if (error instanceof Refusal && error.status === 403) return [];
    throw error;
  }
  const newest = found.sort((a, b) => b.last.localeCompare(a.last)).slice(0, 20);
  if (newest.length === 0) return [h('h2', {}, 'Denied requests'), h('p.quiet', {}, 'None recorded.')];
  const rows = newest.map((refusal) => {
    const { accessor, from, missing, resource, name, prefix, access, times, last } = refusal;
    const kind = prefix ? `${resource}_prefix` : resource;
    const rule = name || prefix ? `${kind} "${name}" { policy = "${access}" }` : `${resource} = "${access}"`;
    return {
      key: `${accessor} ${from} ${missing}`,
      cells: [
        accessor && accessor !== ANONYMOUS ? accessor.slice(0, 8) : `no token, ${from}`,
        h('code', {}, resource ? rule : missing),
        `${times}×`,
        when(Date.parse(last)),
      ],
    };
  });
  return [
    h('h2', {}, 'Denied requests'),
    h(
      'p',
      {},
      'Each row shows the rule that would allow the request. To add one: ',
      h('code', {}, 'konsulctl acl policy write'),
    ),
    table('Denied requests', [['Token'], ['Missing rule', 'full'], ['Count', 'number'], ['Latest', 'narrow']], rows),
  ];
}
