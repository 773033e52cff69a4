/** Deletes a key or a prefix, on the condition that it still is as the page has shown it. */

import { ask, currentEntry, keyPath } from './api.js';
import { address, button, complaint, crumbs, followUp, h, keyAddress, plural, title, writes } from './dom.js';
import { live } from './live.js';
import { encodeName, lastPart, parentOf, printable } from './name.js';
import { named, restoreDeleted } from './restore.js';
import { may, signInOffer } from './sign_in.js';
import { changeKeys, write } from './write.js';

/** The history keeps a deletion of this many keys as a whole. */
const KEYS_MAX = 10_000;
const PAGE_ROWS = 1_000;
/** From this number on, the visitor types the prefix. */
const TYPED_FROM = 100;
const LOCKS_MAX = 20;

/**
 * @typedef {object} Doomed
 * @property {Pick<Entry, 'key' | 'lock' | 'without_history'>[]} keys
 * @property {number} index the condition of the deletion
 */

/**
 * @param {Reader} reader
 * @param {string} prefix
 * @param {Doomed | null} known
 * @returns {Promise<Doomed>} with more than `KEYS_MAX` keys, but not all, if there are too many
 */
async function listPrefix({ watch, get }, prefix, known) {
  const path = keyPath('cluster/keys', prefix, `recurse&limit=${PAGE_ROWS}`);
  let { data, index } = await watch(path);
  if (data.next && index === known?.index) return known;
  const keys = [...data.entries];
  while (data.next && keys.length <= KEYS_MAX) {
    ({ data } = await get(`${path}&after=${encodeName(keys.at(-1).key)}`));
    keys.push(...data.entries);
  }
  return { keys, index };
}

/**
 * @param {Reader} reader
 * @param {string} key
 * @returns {Promise<Doomed>}
 */
async function listKey({ watch }, key) {
  /** @type {KeyValue | undefined} */
  const entry = (await watch(keyPath('kv', key))).data?.[0];
  return { keys: entry ? [{ key, lock: entry.Session ?? null }] : [], index: entry?.ModifyIndex ?? 0 };
}

/**
 * Describes the sessions that hold locks. Without the permission for that, the page shows their ids.
 *
 * @param {Reader} reader
 * @param {Doomed} doomed
 */
async function holders({ get }, { keys }) {
  const ids = [...new Set(keys.flatMap(({ lock }) => lock ?? []).slice(0, LOCKS_MAX))];
  if (ids.length === 0 || !(await may('operator', 'read'))) return new Map();
  const pages = await Promise.all(ids.map((id) => get(`cluster/sessions?id=${id}`)));
  const sessions = pages.flatMap(({ data }) => /** @type {SessionPage} */ (data).sessions);
  return new Map(sessions.map(({ id, name, node }) => [id, `“${name || id}” on ${node}`]));
}

/**
 * @param {View} view
 * @param {string} name a key, or a prefix with its final slash
 */
export function remove(view, name) {
  const { isPrefix } = view;
  const back = isPrefix ? address('keys', name) : keyAddress('keys', name);
  /** @type {Doomed | null} What the visitor has reviewed. The page follows changes, but the first press after one only asks again. */
  let reviewed = null;
  /** @type {Doomed | null} */
  let latest = null;
  let message = '';

  /** @param {Reader} reader */
  async function load(reader) {
    if (!name || !(await may(isPrefix ? 'key_prefix' : 'key', 'write', name))) return null;
    const doomed = await (isPrefix ? listPrefix(reader, name, latest) : listKey(reader, name));
    const [past, holderNames] = await Promise.all([
      reader.get(keyPath('cluster/history', name, isPrefix ? 'recurse&limit=1' : '')),
      holders(reader, doomed),
    ]);
    reader.signal.throwIfAborted();
    latest = doomed;
    if (!reviewed?.keys.length) reviewed = doomed;
    return { keys: doomed.keys, past: /** @type {KeyHistory} */ (past.data), holderNames };
  }

  /**
   * @param {string[]} keys
   * @param {string[]} restorable
   */
  async function run(keys, restorable) {
    if (!reviewed) return;
    const { index } = reviewed;
    const path = isPrefix
      ? keyPath('cluster/keys', name, `unchanged-since=${index}`)
      : keyPath('kv', name, `cas=${index}`);
    const what = isPrefix ? plural(keys.length, 'key') : `“${name}”`;
    const isWanted = new Set(keys);
    const undo = () => restoreDeleted(name, index + 1, Infinity, ({ key }) => isWanted.has(key), keys);
    const isDeleted = await write({
      progress: `Deleting ${what}`,
      done: () => [`${what} deleted. `, restorable.length > 0 && writes('Restore', undo)],
      failed: 'Nothing was deleted',
      send: () => changeKeys(path, { method: 'DELETE' }, restorable.length === keys.length),
      isDone: () => (isPrefix ? isEmpty(name) : currentEntry(name).then((entry) => entry === null)),
    });
    if (isDeleted) return followUp(view, address('keys', parentOf(name)));
    reviewed = null;
    view.redraw();
    view.again();
  }

  return live(view, load, (data) => {
    if (!data) return [crumbs(name), title('No permission to delete this'), signInOffer()];
    const { keys, past, holderNames } = data;
    const count = plural(keys.length, 'key');
    if (keys.length === 0) {
      return [crumbs(name), title('There is nothing to delete'), h('p', {}, h('a', { href: back }, 'Back'))];
    }
    if (keys.length > KEYS_MAX) return [crumbs(name), tooMany(name)];
    const below = (/** @type {string[]} */ names) =>
      h('span.mono', {}, named(names.map((key) => key.slice(name.length) || key)));
    const names = keys.map(({ key }) => key);
    const lost = keys.filter((entry) => entry.without_history || !past.enabled).map(({ key }) => key);
    const kept = keys.filter((entry) => !entry.without_history && past.enabled).map(({ key }) => key);
    const locked = keys.filter(({ lock }) => lock);
    const isTyped = isPrefix && keys.length >= TYPED_FROM;
    const onsubmit = (/** @type {Event} */ event) => {
      event.preventDefault();
      const typed = /** @type {HTMLFormElement} */ (event.target).querySelector('input');
      message = typed && typed.value.trim() !== printable(name).trim() ? `Type ${name} to confirm.` : '';
      view.redraw();
      if (!message) run(names, kept);
    };
    const submit = writes(isPrefix ? `Delete ${count}` : 'Delete', () => {}, 'bad');
    submit.setAttribute('type', 'submit');
    return [
      crumbs(name),
      title(isPrefix ? `Delete the prefix “${lastPart(name)}” with ${count}?` : `Delete “${lastPart(name)}”?`),
      locked.length > 0 &&
        h(
          'div.box.bad',
          {},
          locked.slice(0, LOCKS_MAX).map(({ key, lock }) => {
            const holder = holderNames.get(lock) ?? `session ${lock}`;
            return h('p', {}, h('strong', {}, `“${key}” is locked by ${holder}.`), ' Deleting the key ends the lock.');
          }),
          locked.length > LOCKS_MAX && h('p', {}, `In all, ${plural(locked.length, 'key')} are locked.`),
        ),
      isPrefix && h('p', {}, 'Keys to delete: ', below(names), '.'),
      lost.length === 0 && h('p', {}, `You can restore ${keys.length === 1 ? 'it' : 'all of them'} for 30 days.`),
      kept.length === 0 &&
        h('p', {}, h('strong', {}, 'This cannot be undone'), `: no history is kept. ${past.why_not ?? ''}`),
      lost.length > 0 &&
        kept.length > 0 &&
        h(
          'p',
          {},
          h('strong', {}, `${plural(lost.length, 'key')} cannot be restored`),
          ', because no history is kept of: ',
          below(lost),
          '.',
        ),
      h(
        'form',
        { onsubmit, 'data-key': 'deletion' },
        isTyped &&
          h(
            'div.field',
            {},
            h('label', { for: 'name' }, `To confirm, type ${name}`),
            h('input', { id: 'name', autocomplete: 'off' }),
          ),
        complaint(message),
        h(
          'div.actions',
          {},
          reviewed && submit,
          button('Cancel', () => (location.hash = back)),
        ),
      ),
    ];
  });
}

/** @param {string} prefix */
async function isEmpty(prefix) {
  const { data } = await ask(keyPath('cluster/keys', prefix, 'recurse&limit=1&consistent'));
  return data.entries.length === 0;
}

/** @param {string} prefix */
const tooMany = (prefix) => [
  title('This prefix has too many keys to delete here'),
  h(
    'p',
    {},
    `The limit is ${KEYS_MAX.toLocaleString('en')}, because larger deletions cannot be undone. Use the command line:`,
  ),
  h('pre', {}, `konsulctl kv delete --recurse '${prefix.replaceAll("'", "'\\''")}'`),
];
