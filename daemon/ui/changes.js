/** The changes of all keys under a prefix, also of deleted ones. What was deleted together can be restored together. */

import { Refusal, ask, keyPath, read } from './api.js';
import { button, crumbs, h, link, plural, say, table, title, unseen, writes } from './dom.js';
import { live } from './live.js';
import { may } from './sign_in.js';
import { when } from './time.js';
import { by, bytes } from './value.js';

const PAGE_ROWS = 100;
/** The API sends at most this many changes at once. */
const RESTORED_ROWS = 1_000;
/** A character has up to three bytes, and the API takes batches of 1 MiB. */
const BATCH_CHARACTERS = 300_000;
const NAMED_MAX = 6;

/**
 * @param {View} view
 * @param {string} prefix
 */
export function changes(view, prefix) {
  const { query } = view;
  const before = query.get('before') ?? '';
  const isEach = query.has('each');

  /** @param {Change} deletion the newest one of its group */
  async function restoreGroup({ key, index, writer, group }) {
    const isPart = (/** @type {Change} */ other) =>
      other.writer.kind === writer.kind && other.writer.id === writer.id && other.writer.name === writer.name;
    const isOne = !group || group.keys === 1;
    const path = isOne ? key : group.folder.startsWith(prefix) ? group.folder : prefix;
    const isWanted = isOne ? (/** @type {Change} */ other) => other.key === key : isPart;
    say(await restoreDeleted(path, group?.oldest.index ?? index, index, isWanted));
    again();
  }

  /**
   * @param {KeyHistory} past
   * @param {boolean} filtered
   */
  async function draw({ enabled, why_not, changes }, filtered) {
    if (filtered && changes.length === 0)
      return view.show(prefix && crumbs(`${prefix}x`), ...unseen('changes', 'key:read'));
    const mayWrite = await may('key', 'write', prefix);
    /** What a newer row has changed is not offered again. */
    const seen = new Set();
    const rows = changes.map((change) => {
      const { key, index, kind, time, writer, group } = change;
      const { keys = 1, names = [key], folder = '' } = group ?? {};
      const same = `${keys} ${names.join('\n')}`;
      const isGone = kind === 'deleted' && !seen.has(same);
      seen.add(same);
      const undo = () => restoreGroup(change).catch(view.fail);
      const each = `${view.at({ each: 'yes', before: String(index + 1), before_key: '' })}`;
      const what =
        keys === 1
          ? link('keys', key, h('span.mono', {}, key.slice(prefix.length) || key))
          : [h('a', { href: each }, plural(keys, 'key')), folder && [' in ', h('span.mono', {}, folder)]];
      const about =
        keys > 1 &&
        h(
          'span.said',
          {},
          named(
            names.map((name) => name.slice(folder.length) || name),
            keys,
          ),
        );
      const action = mayWrite && isGone && writes(keys === 1 ? 'Restore' : 'Restore all', undo);
      return { key: `${index} ${key}`, cells: [[what, about], kind, by(writer, kind), when(time), action] };
    });
    const last = changes.at(-1);
    const oldest = last && (last.group?.oldest ?? last);
    const older = oldest && { before: String(oldest.index), before_key: exactKey(oldest) };
    view.show(
      prefix && crumbs(`${prefix}x`),
      title(prefix ? `Changes in ${prefix}` : 'All key changes'),
      !enabled && h('p', {}, `History is unavailable: ${why_not ?? 'it is disabled'}`),
      enabled &&
        rows.length === 0 &&
        h('p.quiet', {}, before ? 'No older changes.' : 'No changes in the last 30 days.'),
      rows.length > 0 && table('Changes', COLUMNS, rows),
      h(
        'div.actions',
        {},
        before && button('Newest', () => (location.hash = view.at({ before: '', before_key: '', each: '' }))),
        older && changes.length === PAGE_ROWS && button('Older', () => (location.hash = view.at(older))),
      ),
    );
  }

  const from = before && `&before=${Number(before)}&before_key=${query.get('before_key') ?? ''}`;
  const path = keyPath('cluster/history', prefix, `recurse${isEach ? '' : '&grouped'}&limit=${PAGE_ROWS}${from}`);
  const again = live(view, () => path, draw);
}

/** @type {[string, string?][]} */
const COLUMNS = [
  ['Key', 'full'],
  ['Change', 'narrow'],
  ['By', 'wide'],
  ['When', 'narrow'],
  ['Undo', 'narrow'],
];

/**
 * Names the first keys, and counts the others.
 *
 * @param {string[]} keys
 * @param {number} count
 */
export function named(keys, count = keys.length) {
  const shown = keys.slice(0, NAMED_MAX);
  const others = count - shown.length;
  return shown.join(', ') + (others > 0 ? ` and ${others.toLocaleString('en')} more` : '');
}

/**
 * Restores deleted keys with their last values and flags. Keys that exist again stay as they are. Returns the result
 * in words.
 *
 * @param {string} prefix the beginning of all keys
 * @param {number} first the index of the oldest deletion
 * @param {number} last that of the newest one
 * @param {(deletion: Change) => boolean} isWanted
 * @returns {Promise<string>}
 */
export async function restoreDeleted(prefix, first, last, isWanted) {
  const found = new Set();
  let count = 0;
  let before = `${last + 1}`;
  for (;;) {
    const path = keyPath('cluster/history', prefix, `recurse&full&limit=${RESTORED_ROWS}&before=${before}`);
    const { changes } = /** @type {KeyHistory} */ ((await read(path)).data);
    const deletions = changes.filter((change) => {
      const name = exactKey(change);
      // The newest deletion of a key comes first.
      const isNext = change.kind === 'deleted' && change.old && change.index >= first && !found.has(name);
      return isNext && isWanted(change) && found.add(name);
    });
    count += await create(deletions);
    const oldest = changes.at(-1);
    if (!oldest || oldest.index < first) break;
    before = `${oldest.index}&before_key=${exactKey(oldest)}`;
  }
  const kept = found.size - count;
  return `${plural(count, 'key')} restored.${kept > 0 ? ` Skipped ${plural(kept, 'key')} that had been recreated.` : ''}`;
}

/**
 * The name of a key in an address, also if it is not UTF-8.
 *
 * @param {{ key: string, key_base64?: string }} change
 */
const exactKey = ({ key, key_base64 }) =>
  key_base64
    ? Array.from(bytes(key_base64), (byte) => `%${byte.toString(16).padStart(2, '0')}`).join('')
    : encodeURIComponent(key);

/**
 * Creates deleted keys again. Returns how many did not exist.
 *
 * @param {Change[]} deletions
 * @returns {Promise<number>}
 */
async function create(deletions) {
  const half = deletions.length >> 1;
  const halves = async () => (await create(deletions.slice(0, half))) + (await create(deletions.slice(half)));
  if (deletions.length === 0) return 0;
  // A batch is JSON, which holds only text.
  if (deletions.some(({ key_base64 }) => key_base64)) return half > 0 ? halves() : createOne(deletions[0]);
  // JSON.stringify cannot write the flags, which have more digits than a number of JavaScript.
  const operations = deletions.map(
    ({ key, old }) =>
      `{"op":"cas","key":${JSON.stringify(key)},"value":"${old?.value}","flags":${old?.flags},"index":0}`,
  );
  const body = `{"ops":[${operations.join(',')}]}`;
  if (half > 0 && body.length > BATCH_CHARACTERS) return halves();
  try {
    const { data } = await ask('batch', { method: 'POST', body });
    return data.results.filter(Boolean).length;
  } catch (error) {
    // This server may accept only smaller batches, and a value may be larger than a batch.
    if (!(error instanceof Refusal && error.status === 413)) throw error;
    return half > 0 ? halves() : createOne(deletions[0]);
  }
}

/** @param {Change} deletion */
async function createOne(deletion) {
  const { key, key_base64, old } = deletion;
  const parameters = `cas=0&flags=${old?.flags}`;
  const path = key_base64 ? `kv/${exactKey(deletion)}?literal&${parameters}` : keyPath('kv', key, parameters);
  return Number((await ask(path, { method: 'PUT', body: new Blob([bytes(old?.value)]) })).data);
}
