/** The changes of all keys under a prefix, also of deleted ones. What was deleted together can be restored together. */

import { keyPath } from './api.js';
import { button, crumbs, h, keyLink, partial, plural, table, title, unseen, writes } from './dom.js';
import { live } from './live.js';
import { decodeName, encodeName, exactPart } from './name.js';
import { named, restoreDeleted } from './restore.js';
import { allowed } from './sign_in.js';
import { when } from './time.js';
import { by, kindOfChange } from './value.js';

const PAGE_ROWS = 100;

/** @type {[string, string?][]} */
const COLUMNS = [
  ['Key', 'full'],
  ['Change', 'narrow'],
  ['By', 'wide'],
  ['When', 'narrow'],
  ['Undo', 'narrow'],
];

/**
 * @param {View} view
 * @param {string} prefix
 */
export function changes(view, prefix) {
  const { query } = view;
  const before = query.get('before') ?? '';
  const from =
    before && `&before=${Number(before)}&before_key=${encodeName(decodeName(query.get('before_key') ?? ''))}`;
  const path = keyPath(
    'cluster/history',
    prefix,
    `recurse${query.has('each') ? '' : '&grouped'}&limit=${PAGE_ROWS}${from}`,
  );

  /** @param {Reader} reader */
  async function load({ watch }) {
    const { data, filtered } = /** @type {Answer<KeyHistory>} */ (await watch(path));
    /** What a newer row has changed is not offered again. */
    const seen = new Set();
    const gone = data.changes.filter(({ key, kind, group }) => {
      const same = `${group?.keys ?? 1} ${(group?.names ?? [key]).join('\n')}`;
      return !seen.has(same) && seen.add(same) && kind === 'deleted';
    });
    const answers = await allowed(gone.map(({ key }) => ['key', 'write', key]));
    return { ...data, filtered, restorable: gone.filter((_, at) => answers[at]) };
  }

  /**
   * @param {Change} deletion the newest one of its group
   * @param {number} first the index of the oldest one to restore
   */
  async function restoreGroup({ key, index, writer, group }, first) {
    const isOne = !group || group.keys === 1;
    const folder = exactPart(group?.folder ?? '');
    const isPart = (/** @type {Change} */ other) =>
      isOne ? other.key === key : JSON.stringify(other.writer) === JSON.stringify(writer);
    await restoreDeleted(isOne ? key : folder.startsWith(prefix) ? folder : prefix, first, index, isPart);
    view.again();
  }

  /**
   * Deletions within a minute share a row, but only the last one may have been a mistake.
   *
   * @param {Change} deletion
   */
  function restoreButtons(deletion) {
    const { index, group } = deletion;
    const restore = (/** @type {string} */ text, first = index) => writes(text, () => restoreGroup(deletion, first));
    if (!group || group.keys === 1) return restore('Restore');
    if (group.oldest.index === index) return restore('Restore all');
    return [
      h('span.said', {}, 'Deleted in several steps'),
      h('div.actions', {}, restore('Restore the last step'), restore('Restore all steps', group.oldest.index)),
    ];
  }

  /**
   * @param {Change} change
   * @param {boolean} isRestorable
   */
  function row(change, isRestorable) {
    const { key, index, kind, time, writer, group } = change;
    const { keys = 1, names = [], folder = '' } = group ?? {};
    const each = view.at({ each: 'yes', before: String(index + 1), before_key: '' });
    const what =
      keys === 1
        ? h('span.mono', {}, keyLink(key, key.slice(prefix.length) || key))
        : [
            h('a', { href: each }, plural(keys, 'key')),
            folder && [' in ', h('span.mono', {}, folder)],
            h(
              'span.said',
              {},
              named(
                names.map((name) => name.slice(folder.length) || name),
                keys,
              ),
            ),
          ];
    const cells = [what, kindOfChange(change), by(writer, kind), when(time), isRestorable && restoreButtons(change)];
    return { key: `${index} ${key}`, cells };
  }

  return live(view, load, ({ enabled, why_not, changes, filtered, restorable }) => {
    const above = prefix && crumbs(`${prefix}x`);
    if (filtered && changes.length === 0 && !before) return [above, unseen('changes', 'key:read')];
    const rows = changes.map((change) => row(change, restorable.includes(change)));
    const last = changes.at(-1);
    const oldest = last && (last.group?.oldest ?? last);
    const older = oldest && { before: String(oldest.index), before_key: encodeName(oldest.key) };
    return [
      above,
      title(prefix ? `Changes in ${prefix}` : 'All key changes'),
      filtered && partial('keys', 'key:read'),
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
    ];
  });
}
