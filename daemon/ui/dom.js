/** Elements. Text is always text, so nothing that a client stored can become markup. */

import { LINKED_VIEWS, linked } from './datacenter.js';
import { shownOutage } from './freshness.js';
import { encodeName, exactPart, printable } from './name.js';

/** Listeners are properties of their elements, so that `update` can replace them. */
const LISTENERS = /** @type {const} */ (['onclick', 'oninput', 'onsubmit']);

/**
 * @param {Child[]} children
 * @returns {(Node | string)[]}
 */
const flat = (children) =>
  /** @type {any[]} */ (children)
    .flat(Infinity)
    .filter((child) => (child ?? false) !== false)
    .map((child) => (typeof child === 'string' ? printable(child) : child));

/**
 * Makes an element.
 *
 * @param {string} name the tag, with classes: `td.number`
 * @param {Record<string, unknown>} attributes and listeners
 * @param {...Child} children
 */
export function h(name, attributes = {}, ...children) {
  const [tag, ...classes] = name.split('.');
  const made = document.createElement(tag);
  if (classes.length) made.className = classes.join(' ');
  for (const [key, value] of Object.entries(attributes)) {
    if (typeof value === 'function') Object.assign(made, { [key]: value });
    else if (value === true) made.setAttribute(key, '');
    else if (value !== false && value !== null && value !== undefined) made.setAttribute(key, String(value));
  }
  for (const child of flat(children)) made.append(child);
  return made;
}

/** @param {Node} node */
const keyOf = (node) => (node instanceof HTMLElement ? node.dataset.key : undefined);

/**
 * Changes the content of an element where it differs, so that focus, selection and typed text stay.
 *
 * @param {Element} parent
 * @param {Child[]} children
 */
export function update(parent, children) {
  /** @type {Map<string, ChildNode>} */
  const keyed = new Map();
  for (const child of parent.childNodes) {
    const key = keyOf(child);
    if (key !== undefined) keyed.set(key, child);
  }
  let at = parent.firstChild;
  for (const child of flat(children)) {
    const next = typeof child === 'string' ? document.createTextNode(child) : child;
    const key = keyOf(next);
    const known = key === undefined ? at : keyed.get(key);
    if (known && keyOf(known) === key && known.nodeName === next.nodeName) {
      if (known === at) at = at.nextSibling;
      else parent.insertBefore(known, at);
      merge(known, next);
    } else {
      parent.insertBefore(next, at);
    }
  }
  while (at) {
    const gone = at;
    at = at.nextSibling;
    gone.remove();
  }
}

/**
 * @param {Node} old
 * @param {Node} next
 */
function merge(old, next) {
  if (!(old instanceof HTMLElement) || !(next instanceof HTMLElement)) {
    if (old.nodeValue !== next.nodeValue) old.nodeValue = next.nodeValue;
    return;
  }
  for (const { name } of [...old.attributes]) if (!next.hasAttribute(name)) old.removeAttribute(name);
  for (const { name, value } of next.attributes) if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  for (const name of LISTENERS) Object.assign(old, { [name]: next[name] });
  update(old, [...next.childNodes]);
}

/**
 * Finds an element that is always on the page.
 *
 * @param {string} selector
 */
export function find(selector) {
  const found = document.querySelector(selector);
  if (!(found instanceof HTMLElement)) throw new Error(`the page has no ${selector}`);
  return found;
}

/**
 * The heading of a view, which is its answer.
 *
 * @param {...Child} text
 */
export const title = (...text) => h('h1', { tabindex: -1 }, ...text);

/**
 * The address of a view of this page. It stays in the current datacenter, if that view can show it.
 *
 * @param {string} view
 * @param {string} name
 * @param {Record<string, string>} parameters an empty one is left out
 */
export function address(view, name = '', parameters = {}) {
  const all = Object.entries({ dc: LINKED_VIEWS.includes(view) ? linked.name : '', ...parameters });
  const query = new URLSearchParams(all.filter(([, value]) => value));
  return `#/${view}/${encodeName(name).replaceAll('%2F', '/')}${query.size ? `?${query}` : ''}`;
}

/**
 * @param {string} view
 * @param {string} name
 * @param {...Child} text
 */
export const link = (view, name, ...text) => h('a', { href: address(view, name) }, ...(text.length ? text : [name]));

/**
 * The address of a view of one key. A name that ends in a slash would otherwise stand for its prefix.
 *
 * @param {string} view
 * @param {string} key
 */
export const keyAddress = (view, key) => address(view, key, { key: key.endsWith('/') ? 'yes' : '' });

/**
 * @param {string} key
 * @param {string} text
 */
export const keyLink = (key, text = key) => h('a', { href: keyAddress('keys', key) }, visible(text));

/**
 * Links to a key whose raw bytes a route may have replaced. Its prefix then lists it by its exact name.
 *
 * @param {string} key
 * @param {string} text
 */
export const roughKeyLink = (key, text = key) =>
  exactPart(key) === key ? keyLink(key, text) : link('keys', exactPart(key), text);

/**
 * Puts a name in quotes if it begins or ends with white space.
 *
 * @param {string} name
 */
export const visible = (name) => (name && name === name.trim() ? name : JSON.stringify(name));

/**
 * A state is always an icon and a word, never a colour alone. Good news that is out of date is no news.
 *
 * @param {StateKind} kind
 * @param {string} word
 */
export const state = (kind, word) =>
  kind === 'good' && shownOutage() ? h('span.state.unknown', {}, 'Unknown') : h(`span.state.${kind}`, {}, word);

/**
 * @param {string} text
 * @param {() => unknown} onclick
 * @param {'' | 'main' | 'bad'} kind
 */
export const button = (text, onclick, kind = '') =>
  h(kind ? `button.${kind}` : 'button', { type: 'button', onclick }, text);

/**
 * A button that changes something, or leads to a change. It is disabled while the cluster takes no changes, and ignores
 * the second half of a double click.
 *
 * @param {string} text
 * @param {() => unknown} onclick
 * @param {'' | 'main' | 'bad'} kind
 */
export function writes(text, onclick, kind = '') {
  const made = button(text, onclick, kind);
  made.onclick = ({ detail }) => void (detail < 2 && onclick());
  made.dataset.writes = '';
  return made;
}

/** @param {string[] | null} names */
export const tagList = (names) => (names ?? []).map((name, at) => [at > 0 && ' ', h('span.tag', {}, name)]);

/**
 * A button that copies a text. Browsers allow that only over HTTPS and on localhost.
 *
 * @param {string} text
 */
export function copyButton(text) {
  const onclick = async (/** @type {Event} */ event) => {
    const pressed = /** @type {HTMLElement} */ (event.target);
    pressed.textContent = await navigator.clipboard.writeText(text).then(
      () => 'Copied',
      () => 'Copy failed',
    );
    setTimeout(() => (pressed.textContent = 'Copy'), 2_000);
  };
  return isSecureContext && h('button', { type: 'button', 'aria-live': 'polite', onclick }, 'Copy');
}

/**
 * A command for a terminal. A click selects all of it, and nothing else.
 *
 * @param {string} text
 */
export const command = (text) => h('div.command', {}, h('code', {}, text), copyButton(text));

/** Puts web2 before web10. */
export const COLLATOR = new Intl.Collator('en', { numeric: true });

/**
 * The order that the visitor has chosen for a table. It is the parameter `sort` of the address: the title of a column,
 * after a minus if it descends. A view sorts its items before it cuts a long list.
 *
 * @template T
 * @param {View} view
 * @param {Record<string, (item: T) => string | number>} values by the title of a column; numbers are whole and not negative
 */
export function sorter(view, values) {
  const chosen = () => view.query.get('sort') ?? '';
  return {
    /** @param {T[]} items */
    sorted(items) {
      const column = chosen().replace(/^-/, '');
      if (!Object.hasOwn(values, column)) return items;
      const sign = column === chosen() ? 1 : -1;
      const value = values[column];
      return [...items].sort((a, b) => sign * COLLATOR.compare(String(value(a)), String(value(b))));
    },
    /** @type {Sorter['head']} */
    head(tag, column) {
      if (!Object.hasOwn(values, column)) return null;
      const direction = chosen() === column ? 'ascending' : chosen() === `-${column}` && 'descending';
      const choose = () => {
        view.keep({ sort: direction === 'ascending' ? `-${column}` : direction ? '' : column });
        view.redraw();
      };
      return h(tag, { scope: 'col', 'aria-sort': direction }, button(column, choose));
    },
  };
}

/**
 * @param {string} about
 * @param {[title: string, classes?: string][]} columns
 * @param {{ key: string, cells: Child[] }[]} rows
 * @param {Sorter} [sort]
 */
export function table(about, columns, rows, sort) {
  const kinds = columns.map(([, classes]) => (classes ? `.${classes}` : ''));
  const heads = columns.map(
    ([text], at) => sort?.head(`th${kinds[at]}`, text) ?? h(`th${kinds[at]}`, { scope: 'col' }, text),
  );
  const body = rows.map(({ key, cells }) =>
    h('tr', { 'data-key': key }, ...cells.map((cell, at) => h(`td${kinds[at]}`, {}, cell))),
  );
  return h('table', { 'aria-label': about }, h('thead', {}, h('tr', {}, ...heads)), h('tbody', {}, ...body));
}

/**
 * A list of terms with their values.
 *
 * @param {...([term: string, value: Child] | false)} rows
 */
export const facts = (...rows) =>
  h(
    'dl',
    {},
    rows.map((row) => row && [h('dt', {}, row[0]), h('dd', {}, row[1])]),
  );

/**
 * A search field. Its text is the parameter `find` of the address.
 *
 * @param {View} view
 * @param {string} label
 * @param {() => unknown} draw
 */
export function searchField(view, label, draw = () => view.redraw()) {
  const typed = () => view.query.get('find') ?? '';
  const oninput = (/** @type {Event} */ event) => {
    view.keep({ find: /** @type {HTMLInputElement} */ (event.target).value.trim() });
    draw();
  };
  const input = h('input', { id: 'find', type: 'search', value: typed(), autocomplete: 'off', oninput });
  return {
    field: h('div.field', { 'data-key': 'find' }, h('label', { for: 'find' }, label), input),
    typed,
    /** Returns a test for texts that contain the typed one, in upper or lower case. */
    matcher() {
      const part = typed().toLowerCase();
      return (/** @type {string} */ text) => text.toLowerCase().includes(part);
    },
  };
}

/**
 * Keeps the rows of a view in their first order, so that nothing moves under the pointer. New rows come last.
 *
 * @template T
 * @param {(row: T) => string} name
 * @returns {(rows: T[]) => T[]}
 */
export function steady(name) {
  /** @type {Map<string, number>} */
  const places = new Map();
  /** @param {T} row */
  const place = (row) => places.get(name(row)) ?? 0;
  return (rows) => {
    for (const row of rows) if (!places.has(name(row))) places.set(name(row), places.size);
    return [...rows].sort((a, b) => place(a) - place(b));
  };
}

/**
 * Links to the prefixes above a key.
 *
 * @param {string} key
 */
export function crumbs(key) {
  const parts = key.replace(/\/$/, '').split('/').slice(0, -1);
  /** @type {Child[]} */
  const above = parts.map((name, at) => [' / ', link('keys', `${parts.slice(0, at + 1).join('/')}/`, name || '/')]);
  return h('p.path', {}, link('keys', '', 'Keys'), ...above);
}

/**
 * Says why a list is empty, if the visitor may not see its entries.
 *
 * @param {string} what
 * @param {string} permission
 */
export const unseen = (what, permission) => [
  title(`No permission to see ${what}`),
  h(
    'p',
    {},
    'Required permission: ',
    h('code', {}, permission),
    '. ',
    link('access', '', 'Sign in'),
    ' with a token that has it.',
  ),
  linkPolicyNote(),
];

/**
 * Says that a list lacks entries which the visitor may not see.
 *
 * @param {string} what
 * @param {string} permission
 */
export const partial = (what, permission) =>
  h('p.quiet', {}, `This page lacks the ${what} that you may not see. They need `, h('code', {}, permission), '.');

/**
 * Filters a list by the parameter `status` of the address, which Consul's bookmarks have.
 *
 * @param {View} view
 */
export function statusFilter(view) {
  const wanted = view.query.get('status')?.split(',');
  const all = h('a', { href: view.at({ status: '' }) }, 'Show every status');
  return {
    note: wanted && h('p.quiet', {}, `Only with the status ${wanted.join(' or ')}. `, all),
    fits: (/** @type {string} */ status) => wanted?.includes(status) ?? true,
  };
}

/** Names the second place at which a permission in a linked datacenter may be missing. */
export const linkPolicyNote = () =>
  linked.name !== '' &&
  h(
    'p',
    {},
    `The policy of the link has to allow it, too. On a server of ${linked.name}, see `,
    h('code', {}, 'konsulctl cluster link-policy'),
    '.',
  );

/**
 * Announces the progress or the result of an action. It stays until the visitor leaves the view.
 *
 * @param {'good' | 'bad' | 'unknown'} kind
 * @param {...Child} children
 */
export function say(kind, ...children) {
  const said = find('#said');
  said.className = `notice ${kind}`;
  said.replaceChildren(h('p', {}, ...children));
  said.scrollIntoView({ block: 'nearest' });
}

export const unsay = () => find('#said').replaceChildren();

/** Whether the next change of the view is part of the action that was announced last. */
let isFollowingUp = false;

/**
 * Opens the view that shows the result of an action, unless the visitor has already left.
 *
 * @param {View} view
 * @param {string} next its address
 */
export function followUp(view, next) {
  if (view.signal.aborted) return;
  isFollowingUp = true;
  location.hash = next;
}

/** Removes an announcement that concerns the view before. That of a write in progress stays. */
export function leaveView() {
  if (!isFollowingUp && !find('#said').matches('.unknown')) unsay();
  isFollowingUp = false;
}

/**
 * Says why a form does not work.
 *
 * @param {Child} message
 */
export const complaint = (message) => h('p', { role: 'alert' }, message || null);

/**
 * @param {number} count
 * @param {string} one
 */
export const plural = (count, one) => `${count.toLocaleString('en')} ${one}${count === 1 ? '' : 's'}`;
