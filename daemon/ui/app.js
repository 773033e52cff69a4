/** The frame of the page: finds the view of an address, and shows who the visitor is and how old the data is. */

import { access, tokenEnded } from './access.js';
import { ask } from './api.js';
import { backups } from './backups.js';
import { changes } from './changes.js';
import { LINKED_VIEWS, linked } from './datacenter.js';
import { remove } from './delete.js';
import { address, find, h, leaveView, link, unsay, update } from './dom.js';
import { edit } from './edit.js';
import { host } from './host.js';
import { hosts } from './hosts.js';
import { instance } from './instance.js';
import { key } from './key.js';
import { POLL_MS, pause } from './live.js';
import { showMenu } from './menu.js';
import { decodeName } from './name.js';
import { failure, guardWrites, showOutage } from './outage.js';
import { overview } from './overview.js';
import { keysOf } from './prefix.js';
import { coverAllBut } from './secret.js';
import { service } from './service.js';
import { services } from './services.js';
import { sessions } from './sessions.js';
import { settings } from './settings.js';
import { UNNAMED, renew, tokenName, who } from './sign_in.js';
import { session, signOut } from './token.js';
import { tokens } from './tokens.js';

/** @type {Record<string, (view: View, name: string) => unknown>} */
const VIEWS = {
  '': overview,
  services: (view, name) => (name ? service(view, name) : services(view)),
  instance,
  hosts: (view, name) => (name ? host(view, name) : hosts(view)),
  keys: (view, name) => (view.isPrefix ? keysOf(view, name) : key(view, name)),
  edit,
  delete: remove,
  changes,
  sessions,
  backups,
  settings,
  access,
  tokens,
};
/** @type {Record<string, string>} The item of the menu for each view that has none of its own. */
const PARENTS = { instance: 'services', edit: 'keys', delete: 'keys', changes: 'keys', tokens: 'access' };

let current = new AbortController();
/** @type {View | null} */
let currentView = null;
let isFirst = true;
let answer = '';
/** @type {string[]} The datacenter of this node, and then the linked ones. */
let datacenters = [];

/** Returns the view, the name and the parameters in the address. */
function place() {
  const [path, parameters] = location.hash.split('?');
  const [, view, name] = /^#?\/?([^/]*)\/?(.*)$/s.exec(path) ?? ['', '', ''];
  const query = new URLSearchParams(parameters);
  return { view: Object.hasOwn(VIEWS, view) ? view : '', name: decodeName(name), query };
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
  linked.name = chosen === datacenters[0] ? '' : chosen;
  coverAllBut(name);
  showOutage();
  showMenu(PARENTS[own] ?? own);
  showDatacenters();

  // The old view fades if the new one is slow.
  find('main').ariaBusy = 'true';
  let isDrawn = false;
  /** @type {View} */
  const view = {
    signal,
    query,
    isPrefix: name === '' || (name.endsWith('/') && !query.has('key')),
    redraw: ignore,
    again: ignore,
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
      guardWrites();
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
    fail: (error) => view.show(failure(error)),
  };
  currentView = view;
  Promise.resolve()
    .then(() => (session.ending ? tokenEnded(view) : VIEWS[own](view, name)))
    .catch((error) => signal.aborted || view.fail(error));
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
  const { view, name, query } = place();
  const section = PARENTS[view] ?? view;
  const target = LINKED_VIEWS.includes(section) ? section : 'services';
  const keepsName = target === section && target !== 'hosts';
  location.hash = address(target, keepsName ? name : '', {
    dc: chosen === datacenters[0] ? '' : chosen,
    key: query.get('key') ?? '',
  });
}

/** Follows the token and the mode of access control. A hidden tab asks nothing. */
async function watchIdentity() {
  for (;;) {
    await pause(POLL_MS);
    if (!document.hidden) await renew();
  }
}

/** Without an answer, the views themselves show what is wrong. */
const ignore = () => {};

// "Back" returns to the place that the visitor has left.
addEventListener('click', () => history.replaceState(scrollY, ''), true);
document.addEventListener('visibilitychange', () => {
  setTitle(answer);
  if (!document.hidden) renew();
});
find('.skip').onclick = (event) => {
  event.preventDefault();
  find('main').focus();
};
find('#datacenter').onchange = ({ target }) => switchDatacenter(/** @type {HTMLSelectElement} */ (target).value);
addEventListener('hashchange', () => {
  readDatacenters().catch(ignore);
  leaveView();
  open();
});
addEventListener('outage', showOutage);
// The view is only refreshed, because the visitor may be typing.
addEventListener('identity', () => {
  showIdentity().catch(ignore);
  currentView?.again();
});
// Nothing that the previous token has read stays on the screen.
addEventListener('token', () => {
  find('main').replaceChildren();
  find('.you').replaceChildren();
  coverAllBut('');
  unsay();
  open();
});
showIdentity().catch(ignore);
watchIdentity();
open();
