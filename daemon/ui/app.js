/** The frame of the page: finds the view of an address, and shows who the visitor is and how old the data is. */

import { access } from './access.js';
import { Refusal, ask, probe, session } from './api.js';
import { backups } from './backups.js';
import { changes } from './changes.js';
import { LINKED_VIEWS, chooseDatacenter, linked } from './datacenter.js';
import { remove } from './delete.js';
import { address, find, h, link, linkPolicyNote, say, title, update } from './dom.js';
import { edit } from './edit.js';
import { host } from './host.js';
import { hosts } from './hosts.js';
import { instance } from './instance.js';
import { key } from './key.js';
import { OUTAGE_PAUSE_MS } from './live.js';
import { showMenu } from './menu.js';
import { nextStep, overview } from './overview.js';
import { keysOf } from './prefix.js';
import { service } from './service.js';
import { services } from './services.js';
import { sessions } from './sessions.js';
import { UNNAMED, may, renew, signInOffer, signOut, tokenName, who } from './sign_in.js';
import { clock } from './time.js';
import { tokens } from './tokens.js';

/** @type {Record<string, (view: View, name: string) => unknown>} */
const VIEWS = {
  '': overview,
  services: (view, name) => (name ? service(view, name) : services(view)),
  instance,
  hosts: (view, name) => (name ? host(view, name) : hosts(view)),
  keys: (view, name) => (name && !name.endsWith('/') ? key(view, name) : keysOf(view, name)),
  edit,
  delete: remove,
  changes,
  sessions,
  backups,
  access,
  tokens,
};
/** @type {Record<string, string>} The item of the menu for each view that has none of its own. */
const PARENTS = { instance: 'services', edit: 'keys', delete: 'keys', changes: 'keys', tokens: 'access' };

let current = new AbortController();
let isFirst = true;
let answer = '';
/** @type {string[]} The datacenter of this node, and then the linked ones. */
let datacenters = [];

/** Returns the view, the name and the parameters in the address. */
function place() {
  const [path, parameters] = location.hash.split('?');
  const [, view, name] = /^#?\/?([^/]*)\/?(.*)$/s.exec(path) ?? ['', '', ''];
  const query = new URLSearchParams(parameters);
  try {
    return { view: Object.hasOwn(VIEWS, view) ? view : '', name: decodeURIComponent(name), query };
  } catch {
    return { view: '', name: '', query };
  }
}

/** @param {string} text */
function setTitle(text) {
  answer = text;
  // A hidden tab asks nothing, so its answer may be wrong.
  const brand = find('.brand').textContent.trim();
  document.title = document.hidden || !answer ? brand : `${answer} – ${brand}`;
}

function open() {
  current.abort();
  current = new AbortController();
  const { signal } = current;
  const { view: own, name, query } = place();
  const chosen = LINKED_VIEWS.includes(own) ? (query.get('dc') ?? '') : '';
  chooseDatacenter(chosen === datacenters[0] ? '' : chosen);
  showMenu(PARENTS[own] ?? own);
  showDatacenters();

  // The old view fades if the new one is slow.
  find('main').ariaBusy = 'true';
  let isDrawn = false;
  /** @type {View} */
  const view = {
    signal,
    query,
    at: (parameters) => {
      const next = new URLSearchParams(view.query);
      for (const [key, value] of Object.entries(parameters)) value ? next.set(key, value) : next.delete(key);
      return `${location.hash.split('?')[0] || '#/'}${next.size ? `?${next}` : ''}`;
    },
    keep: (parameters) => {
      if (signal.aborted) return;
      history.replaceState(history.state, '', view.at(parameters));
      view.query = place().query;
    },
    show: (...children) => {
      if (signal.aborted) return;
      const main = find('main');
      const hadFocus = main.contains(document.activeElement);
      if (!isDrawn) main.replaceChildren();
      main.ariaBusy = null;
      update(main, children);
      const heading = main.querySelector('h1');
      setTitle(heading?.textContent ?? '');
      guard();
      if (!isDrawn && !isFirst) {
        heading?.focus({ preventScroll: true });
        scrollTo(0, history.state ?? 0);
      } else if (hadFocus && !main.contains(document.activeElement)) {
        // The pressed button has given way to a question.
        /** @type {HTMLElement | null} */ (main.querySelector('.box[tabindex]') ?? heading)?.focus();
      }
      isDrawn = true;
      isFirst = false;
    },
    fail: (error) => view.show(...failure(error)),
  };
  Promise.resolve()
    .then(() => VIEWS[own](view, name))
    .catch((error) => signal.aborted || view.fail(error));
}

/**
 * @param {unknown} error
 * @returns {Child[]}
 */
function failure(error) {
  if (!(error instanceof Refusal)) {
    const isSilent = error instanceof TypeError && session.outage?.silent;
    if (isSilent) return [title('This node is not responding'), h('p', {}, 'Retrying every 2 seconds.')];
    return [title('Unexpected error in the web UI'), h('pre', {}, String(error))];
  }
  const toSignIn = signInOffer();
  if (error.reason === 'unknown-token') {
    return [title('Your token is unknown or has expired'), toSignIn];
  }
  if (error.status === 403) {
    const missing = error.missing && h('p', {}, 'Required permission: ', h('code', {}, error.missing), '.');
    return [title('Permission denied'), missing, linkPolicyNote(), toSignIn];
  }
  if (linked.name && error.status >= 500) {
    const step = nextStep('', 'sudo konsulctl cluster links', 'link-down.md');
    return [title(`${linked.name} cannot be reached`), h('p', {}, error.message), step];
  }
  const isCutOff = error.reason === 'agent-cut-off';
  return [
    title('The request failed'),
    h('p', {}, error.message || `Status ${error.status}`),
    (error.reason === 'no-leader' || isCutOff) && nextStep('start the servers that are down', '', 'no-leader.md'),
    isCutOff && nextStep('if they are running, check the connection from this host', '', 'agent-silent.md'),
  ];
}

/** Disables what writes while the cluster takes no changes. */
function guard() {
  for (const button of document.querySelectorAll('[data-writes]')) {
    button.toggleAttribute('disabled', session.outage !== null);
  }
}

/** Says since when the data is old. */
async function showOutage() {
  guard();
  const { outage } = session;
  const line = find('#outage');
  if (linked.name && !outage?.silent) {
    const since =
      linked.outage && h('strong', {}, `Showing data of ${linked.name} as of ${clock(linked.outage.since)}.`);
    return line.replaceChildren(...(since ? [h('p', {}, since, ' It has no leader, or the link to it is down.')] : []));
  }
  if (!outage) {
    line.replaceChildren();
    await renew();
    return showIdentity();
  }
  const at = clock(outage.since);
  if (outage.silent) {
    const text = ' Showing its data from that time. Retrying every 2 seconds.';
    return line.replaceChildren(h('p', {}, h('strong', {}, `This node has not responded since ${at}.`), text));
  }
  const tell = (/** @type {string} */ node) =>
    line.replaceChildren(
      h('p', {}, h('strong', {}, `Showing data from ${node} as of ${at}.`), ' Changes are disabled.'),
    );
  tell('this node');
  if (!(await may('operator', 'read'))) return;
  const { data } = await ask('cluster/status');
  if (session.outage?.since === outage.since) tell(data.node.name);
}

/** Shows who the visitor is, and the name of the cluster. */
async function showIdentity() {
  const you = find('.you');
  const { mode, token } = await who();
  if (mode === 'off') you.replaceChildren();
  else if (!token) you.replaceChildren(link('access', '', 'Sign in'));
  else {
    const out = h('button.plain', { type: 'button', onclick: signOut }, 'Sign out');
    const name = token === UNNAMED ? 'Signed in' : tokenName(token);
    you.replaceChildren(h('span.name', { title: name }, name), ' · ', out);
  }
  await readDatacenters();
}

async function readDatacenters() {
  datacenters = (await ask('catalog/datacenters')).data;
  // An address may name the datacenter of this node.
  if (linked.name === datacenters[0]) open();
  showDatacenters();
}

/** Shows the name of the datacenter, which is a menu if there are others. */
function showDatacenters() {
  if (datacenters.length === 0) return;
  const shown = linked.name || datacenters[0];
  const names = [...new Set([...datacenters, shown])];
  const menu = /** @type {HTMLSelectElement} */ (find('#datacenter'));
  update(
    menu,
    names.map((name) => h('option', {}, name)),
  );
  menu.value = shown;
  menu.hidden = names.length === 1;
  Object.assign(find('#cluster'), { textContent: shown, hidden: !menu.hidden });
  setTitle(answer);
}

/**
 * Opens the same service or key in another datacenter. Hosts and instances belong to one, so they lead to their lists.
 *
 * @param {string} chosen
 */
function switchDatacenter(chosen) {
  const { view, name } = place();
  const section = PARENTS[view] ?? view;
  const target = LINKED_VIEWS.includes(section) ? section : 'services';
  const keepsName = target === section && target !== 'hosts';
  location.hash = address(target, keepsName ? name : '', { dc: chosen === datacenters[0] ? '' : chosen });
}

/** Notices the end of an outage, also in views that send no requests. */
async function watchOutage() {
  if (session.outage && !document.hidden) await probe();
  setTimeout(watchOutage, OUTAGE_PAUSE_MS);
}

/** Without an answer, the views themselves show what is wrong. */
const ignore = () => {};

// "Back" returns to the place that the visitor has left.
addEventListener('click', () => history.replaceState(scrollY, ''), true);
document.addEventListener('visibilitychange', () => setTitle(answer));
find('.skip').onclick = (event) => {
  event.preventDefault();
  find('main').focus();
};
find('#datacenter').onchange = ({ target }) => switchDatacenter(/** @type {HTMLSelectElement} */ (target).value);
addEventListener('hashchange', () => {
  renew().catch(ignore);
  readDatacenters().catch(ignore);
  const said = find('#said');
  if (said.dataset.seen !== undefined) say();
  else said.dataset.seen = '';
  open();
});
addEventListener('outage', () => void showOutage().catch(ignore));
addEventListener('identity', () => {
  showIdentity().catch(ignore);
  open();
});
showIdentity().catch(ignore);
watchOutage();
open();
