/** Deletes a key or a prefix, after it has said what goes. */

import { ask, askUndoable, keyPath, read } from './api.js';
import { named, restoreDeleted } from './changes.js';
import { address, button, complain, complaint, crumbs, h, link, plural, say, title, writes } from './dom.js';
import { may } from './sign_in.js';

/** The history keeps a deletion of this many keys as a whole. */
const KEYS_MAX = 10_000;
/** From this number on, the visitor types the prefix. */
const TYPED_FROM = 100;

/**
 * @param {View} view
 * @param {string} name a key, or a prefix with its final slash
 */
export async function remove(view, name) {
  const isPrefix = name.endsWith('/');
  if (!(await may('key', 'write', name))) return view.show(crumbs(name), title('No permission to delete this'));
  const back = () => (location.hash = address('keys', name));
  const list = () => read(keyPath('kv', name, isPrefix ? 'keys' : ''), view.signal);
  const [found, past, held] = await Promise.all([
    list(),
    read(keyPath('cluster/history', name, isPrefix ? 'recurse&limit=1' : ''), view.signal),
    locks(name, isPrefix, view.signal),
  ]);
  /** @type {string[]} */
  const keys = isPrefix ? (found.data ?? []) : found.data ? [name] : [];
  const short = name.replace(/\/$/, '').split('/').at(-1);
  const what = isPrefix ? `the prefix “${short}/”` : `“${short}”`;
  if (keys.length === 0) {
    view.show(crumbs(name), title('There is nothing to delete'), h('p', {}, link('keys', name, 'Back')));
    return;
  }
  if (keys.length > KEYS_MAX) {
    const command = `konsulctl kv delete --recurse ${name}`;
    view.show(
      crumbs(name),
      title(`${plural(keys.length, 'key')} are too many to delete here`),
      h(
        'p',
        {},
        `The limit is ${KEYS_MAX.toLocaleString('en')}, because larger deletions cannot be undone. Use the command line:`,
      ),
      h('pre', {}, command),
    );
    return;
  }
  const confirmed = /** @type {HTMLInputElement} */ (h('input', { id: 'name', autocomplete: 'off' }));
  const isTyped = isPrefix && keys.length >= TYPED_FROM;
  const sure = async () => {
    if (isTyped && confirmed.value.trim() !== name) return complain(`Type ${name} to confirm.`);
    const path = keyPath('kv', name, isPrefix ? 'recurse' : `cas=${found.data[0].ModifyIndex}`);
    const send = past.data.enabled ? askUndoable : ask;
    const isSame = JSON.stringify((await list()).data) === JSON.stringify(found.data);
    if (!isSame || !(await send(path, { method: 'DELETE' })).data) {
      say('Nothing was deleted, because another client has just changed this. Review it and try again.');
      // Draws this view anew.
      dispatchEvent(new Event('hashchange'));
      return;
    }
    const done = isPrefix ? `${plural(keys.length, 'key')} deleted. ` : `“${name}” deleted. `;
    say(done, past.data.enabled && writes('Restore', () => undo(name, keys, past.index)));
    location.hash = address('keys', name.replace(/[^/]*\/?$/, ''));
  };
  view.show(
    crumbs(name),
    title(`Delete ${what}${isPrefix ? ` with ${plural(keys.length, 'key')}` : ''}?`),
    held.length > 0 && h('div.box.bad', {}, ...held.map(({ key, holder }) => warning(key, holder))),
    isPrefix &&
      h('p', {}, 'Keys to delete: ', h('span.mono', {}, named(keys.map((key) => key.slice(name.length) || key))), '.'),
    past.data.enabled
      ? h('p', {}, `You can restore ${keys.length === 1 ? 'it' : 'all of them'} for 30 days.`)
      : h('p', {}, h('strong', {}, 'This cannot be undone'), `: no history is kept. ${past.data.why_not ?? ''}`),
    isTyped && h('div.field', {}, h('label', { for: 'name' }, `To confirm, type ${name}`), confirmed),
    complaint(),
    h(
      'div.actions',
      {},
      writes(
        isPrefix ? `Delete ${plural(keys.length, 'key')}` : 'Delete',
        () => sure().catch((error) => complain(`Not deleted: ${error.message}`)),
        'bad',
      ),
      button('Cancel', back),
    ),
  );
}

/**
 * @param {string} key
 * @param {string} holder
 */
const warning = (key, holder) =>
  h('p', {}, h('strong', {}, `“${key}” is locked by ${holder}.`), ' Deleting the key releases the lock immediately.');

/**
 * Finds the locks that are held now, as far as the visitor may see them.
 *
 * @param {string} name
 * @param {boolean} isPrefix
 * @param {AbortSignal} signal
 */
async function locks(name, isPrefix, signal) {
  if (!(await may('operator', 'read'))) return [];
  const sessions = /** @type {SessionRow[]} */ ((await read('cluster/sessions', signal)).data.sessions);
  const held = sessions.flatMap((session) =>
    session.locks.map(({ key }) => ({ key, holder: `“${session.name || session.id}” on ${session.node}` })),
  );
  return held.filter(({ key }) => (isPrefix ? key.startsWith(name) : key === name));
}

/**
 * @param {string} name
 * @param {string[]} keys
 * @param {number} index that of the history before the deletion
 */
async function undo(name, keys, index) {
  say(`Restoring ${plural(keys.length, 'key')}…`);
  try {
    const isWanted = new Set(keys);
    say(await restoreDeleted(name, index + 1, Number.MAX_SAFE_INTEGER - 1, ({ key }) => isWanted.has(key)));
  } catch (error) {
    const why = error instanceof Error ? error.message : String(error);
    say(
      `The restore is incomplete: ${why} `,
      writes('Try again', () => undo(name, keys, index)),
    );
  }
}
