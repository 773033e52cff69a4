/** Who the visitor is, and what the token allows. The page itself changes no permissions. */

import { Refusal } from './api.js';
import { deniedRequests, loadDenied } from './denied.js';
import { button, command, complaint, facts, h, link, title } from './dom.js';
import { setOutage } from './freshness.js';
import { live } from './live.js';
import { UNNAMED, allowed, signIn, tokenCommand, tokenName, who } from './sign_in.js';
import { when } from './time.js';
import { session, signOut } from './token.js';

/** @type {[text: string, permission: Permission][]} */
const PERMISSIONS = [
  ['read all keys', ['key_prefix', 'read']],
  ['write all keys', ['key_prefix', 'write']],
  ['register services', ['service', 'write']],
  ['view the cluster status', ['operator', 'read']],
  ['administer the cluster', ['operator', 'write']],
  ['manage access control', ['acl', 'write']],
];

export const openCluster = () => [
  title('Anyone who opens this page can change everything'),
  h('p', {}, 'This cluster is open. To close it, run this on a server:'),
  command('sudo konsulctl acl enable'),
  h('p.quiet.below', {}, 'Add --watch to log what would be denied, without enforcing anything yet.'),
];

/** @param {Reader} reader */
async function load(reader) {
  const { mode, token } = await who();
  if (mode === 'off') return null;
  const asked = PERMISSIONS.map(([, permission]) => permission);
  /** @type {boolean[]} */
  const [mayList, ...answers] = await allowed([['acl', 'read'], ...asked]).catch((error) => {
    // The form is also needed if the node rejects its own default token.
    if (!token && error instanceof Refusal && error.status === 403) return [];
    throw error;
  });
  const permissions = PERMISSIONS.flatMap(([text], at) => (answers[at] ? [text] : [])).join(', ');
  return { mode, token, permissions, mayList, denied: mayList ? await loadDenied(reader) : null };
}

/** @param {View} view */
export function access(view) {
  /** The form keeps its message across refreshes. */
  const form = signInForm(view);
  return live(view, load, (data) => {
    if (!data) return openCluster();
    const { mode, token, permissions, mayList, denied } = data;
    const [heading, ...rest] = token ? signedIn(token, permissions) : anonymous(permissions);
    return [
      heading,
      mode === 'watch' &&
        h('div.box', {}, h('p', {}, 'Access control is in watch mode: anyone can still change data.')),
      rest,
      mayList && h('p', {}, link('tokens', '', 'All tokens and policies')),
      token && h('h2', {}, 'Use another token'),
      form(),
      !token && howToGetOne(),
      mayList && deniedRequests(view, denied),
    ];
  });
}

/**
 * Stands in for every view after the token has stopped working. The address stays, so a sign-in leads back to it.
 *
 * @param {View} view
 */
export function tokenEnded(view) {
  setOutage('view', null);
  const form = signInForm(view);
  view.redraw = () =>
    view.show(
      title(session.ending),
      h('p', {}, 'Sign in again to continue where you were. Unsaved text is kept.'),
      form(),
      howToGetOne(),
      h('p.below', {}, button('Sign out, and discard unsaved text', signOut)),
    );
  view.redraw();
}

/**
 * @param {Token} token
 * @param {string} permissions
 * @returns {Child[]}
 */
function signedIn(token, permissions) {
  const names = [...(token.Policies ?? []), ...(token.Roles ?? [])].map(({ Name }) => Name);
  const isNamed = token !== UNNAMED;
  const limited = 'the keys, services and hosts in your policies';
  return [
    title(isNamed ? `You are signed in as ${tokenName(token)}` : 'You are signed in'),
    !isNamed && h('p', {}, 'This node accepts your token. Its name and policies appear when there is a leader.'),
    facts(
      ['Permissions', permissions || `limited to ${limited}`],
      isNamed && ['Policies and roles', names.join(', ') || 'none'],
      isNamed && ['Expires', token.ExpirationTime ? when(Date.parse(token.ExpirationTime)) : 'never'],
      isNamed && ['Accessor ID', h('span.mono', {}, token.AccessorID)],
    ),
    h('div.actions', {}, button('Sign out', signOut)),
  ];
}

/** @param {string} permissions those of a visitor without a token */
const anonymous = (permissions) => [
  title(isSecureContext ? 'Sign in' : 'Sign-in needs a secure connection'),
  h(
    'p',
    {},
    'Without a token you have the permissions of this host’s default token, or the anonymous ones if it has none.',
  ),
  permissions && h('p', {}, h('strong', {}, `You can already ${permissions}.`)),
];

const howToGetOne = () =>
  isSecureContext && [
    h('h2', {}, 'No token?'),
    h('p', {}, 'On a server, this command prints one that allows everything for eight hours:'),
    tokenCommand(),
  ];

/**
 * Returns a function that draws the form.
 *
 * @param {View} view
 * @returns {() => Child}
 */
function signInForm(view) {
  let message = '';
  const onsubmit = (/** @type {Event} */ event) => {
    event.preventDefault();
    const { value } = /** @type {HTMLFormElement} */ (event.target).token;
    signIn(value.trim()).catch((error) => {
      message = error.reason === 'unknown-token' ? 'This token is unknown or has expired.' : error.message;
      view.redraw();
    });
  };
  const insecure =
    'This connection is not encrypted, so others could read the token. This command shows two secure alternatives:';
  if (!isSecureContext) return () => [h('p', {}, insecure), tokenCommand()];
  return () =>
    h(
      'form',
      { onsubmit, 'data-key': 'sign-in' },
      // Password managers only store a password with a name.
      h('input', { name: 'user', autocomplete: 'username', value: 'konsul', hidden: true }),
      h(
        'div.field',
        {},
        h('label', { for: 'token' }, 'Token'),
        h('input', { id: 'token', type: 'password', autocomplete: 'current-password', required: true }),
      ),
      h('p.quiet', {}, 'The token stays in this browser until you close its tabs.'),
      complaint(message),
      h('button.main', {}, 'Sign in'),
    );
}
