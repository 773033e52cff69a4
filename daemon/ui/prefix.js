/** One level of the tree of keys, and the search for keys below it. */

import { keyPath } from './api.js';
import { linked } from './datacenter.js';
import {
  address,
  button,
  crumbs,
  h,
  keyLink,
  link,
  partial,
  plural,
  roughKeyLink,
  searchField,
  sorter,
  table,
  title,
  unseen,
  writes,
} from './dom.js';
import { live } from './live.js';
import { decodeName, encodeName, lastPart } from './name.js';
import { isCovered } from './secret.js';
import { may } from './sign_in.js';
import { when } from './time.js';
import { by, size } from './value.js';

const PAGE_ROWS = 200;

/**
 * @param {View} view
 * @param {string} prefix
 */
export function keysOf(view, prefix) {
  const after = decodeName(view.query.get('after') ?? '');
  const sort = sorter(view, {
    Name: (/** @type {ListedKey} */ { key }) => key,
    Changed: ({ time }) => time ?? 0,
  });
  /** @type {Answer<string[] | null> | null} All names below the prefix, because the API cannot search. */
  let names = null;
  let isSearching = view.query.has('find');
  const onSearch = () => {
    if (isSearching !== view.query.has('find')) view.again();
    isSearching = view.query.has('find');
    view.redraw();
  };

  /** @param {Reader} reader */
  async function load({ watch, get }) {
    const { data, filtered, index } = await watch(
      linked.name
        ? keyPath('kv', prefix, 'keys&separator=/')
        : keyPath('cluster/keys', prefix, `limit=${PAGE_ROWS}${after && `&after=${encodeName(after)}`}`),
    );
    const level = linked.name ? pageOfNames(data ?? [], prefix, after) : /** @type {Level} */ (data);
    const [mayCreate, mayDelete] = await Promise.all([may('key', 'write', prefix), may('key_prefix', 'write', prefix)]);
    if (!isSearching) names = null;
    else if (names?.index !== index) names = { ...(await get(keyPath('kv', prefix, 'keys'))), index };
    return { level, filtered: filtered || Boolean(names?.filtered), mayCreate, mayDelete };
  }

  /** @param {(text: string) => boolean} fits */
  function found(fits) {
    if (!names) return h('p.quiet', { role: 'status' }, 'Searching…');
    const below = (/** @type {string} */ key) => key.slice(prefix.toWellFormed().length);
    const all = names.data ?? [];
    const keys = all.filter((key) => fits(below(key)));
    const rows = keys
      .slice(0, PAGE_ROWS)
      .map((key) => ({ key, cells: [roughKeyLink(prefix + below(key), below(key) || key)] }));
    const cut = keys.length > PAGE_ROWS && `. Showing the first ${PAGE_ROWS}.`;
    return [
      h('p.quiet', { role: 'status' }, `${keys.length.toLocaleString('en')} of ${plural(all.length, 'key')}`, cut),
      rows.length > 0 && table('Search results', [['Name']], rows),
    ];
  }

  /** @param {Level} level */
  function listed({ entries, next }) {
    // The order of one page would say nothing about the whole prefix.
    const ofWhole = after || next ? undefined : sort;
    const rows = (ofWhole?.sorted(entries) ?? entries).map((entry) => row(entry, prefix));
    const last = entries.at(-1)?.key ?? '';
    return [
      rows.length > 0 &&
        table(`Keys in ${prefix || 'the top level'}`, linked.name ? [['Name']] : COLUMNS, rows, ofWhole),
      h(
        'div.actions',
        {},
        after && button('First page', () => (location.hash = view.at({ after: '' }))),
        next && button(`Next ${PAGE_ROWS}`, () => (location.hash = view.at({ after: encodeName(last) }))),
      ),
    ];
  }

  return live(view, load, ({ level, filtered, mayCreate, mayDelete }) => {
    const go = (/** @type {string} */ to) => () => (location.hash = address(to, prefix));
    const isEmpty = level.entries.length === 0 && !after;
    if (isEmpty && filtered && !mayCreate) return [prefix && crumbs(prefix), unseen('these keys', 'key:read')];
    const search = searchField(view, 'Search by name', onSearch);
    const none = filtered ? 'No keys that you may see' : prefix ? `No keys in ${prefix}` : 'There are no keys yet';
    return [
      prefix && crumbs(prefix),
      title(isEmpty ? none : lastPart(prefix) || 'Keys'),
      filtered && partial('keys', 'key:read'),
      h(
        'div.actions',
        {},
        mayCreate && writes('New key', go('edit'), 'main'),
        !linked.name && button('Changes and deleted keys', go('changes')),
        mayDelete && prefix && !isEmpty && writes('Delete prefix…', go('delete'), 'bad'),
      ),
      !isEmpty && [search.field, search.typed() ? found(search.matcher()) : listed(level)],
    ];
  });
}

/**
 * Makes a page of the names in a linked datacenter. The route for pages does not cross links, because it names writers.
 *
 * @param {string[]} names
 * @param {string} prefix
 * @param {string} after
 * @returns {Level}
 */
function pageOfNames(names, prefix, after) {
  const rest = names.slice(names.indexOf(after) + 1);
  const entries = rest.slice(0, PAGE_ROWS).map((key) => ({ key, is_folder: key !== prefix && key.endsWith('/') }));
  return { entries, next: rest.length > PAGE_ROWS ? rest[PAGE_ROWS - 1] : null };
}

/** @type {[string, string?][]} */
const COLUMNS = [['Name'], ['Value', 'wide'], ['Changed', 'narrow'], ['By', 'narrow.wide']];

/**
 * @param {ListedKey} entry
 * @param {string} prefix
 */
function row({ key, is_folder, preview, size: bytes = 0, lock, time, writer }, prefix) {
  const below = key.slice(prefix.length);
  const own = !below && h('span.said', {}, 'A key with the name of this prefix');
  const name = is_folder ? link('keys', key, below) : [keyLink(key, below || key), own];
  if (linked.name) return { key, cells: [name] };
  const note = is_folder
    ? 'Prefix'
    : isCovered(key, [preview])
      ? 'Hidden'
      : preview === null && `${size(bytes)}, not text`;
  const value = note ? h('span.quiet', {}, note) : h('span.mono', {}, preview);
  const locked = lock && h('span.said', {}, `Locked by session ${lock.slice(0, 8)}`);
  return { key, cells: [name, [value, locked], time ? when(time) : '', writer ? by(writer) : ''] };
}
