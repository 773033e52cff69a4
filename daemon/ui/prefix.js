/** One level of the tree of keys, and the search for keys below it. */

import { keyPath, read } from './api.js';
import { linked } from './datacenter.js';
import { address, button, crumbs, h, link, plural, searchField, sorter, table, title, unseen, writes } from './dom.js';
import { live } from './live.js';
import { may } from './sign_in.js';
import { when } from './time.js';
import { by, size } from './value.js';

const PAGE_ROWS = 200;

/**
 * @param {View} view
 * @param {string} prefix
 */
export function keysOf(view, prefix) {
  const after = view.query.get('after') ?? '';
  const search = searchField(view, 'Search by name', draw);
  const sort = sorter(view, draw, {
    Name: (/** @type {ListedKey} */ { key }) => key,
    Changed: ({ time }) => time ?? 0,
  });
  /** @type {Level} */
  let level = { entries: [], next: null };
  let mayWrite = false;
  /** @type {{ keys?: string[] } | null} All names below the prefix. The API cannot search, so each search reads them once. */
  let all = null;

  function found() {
    if (!all) {
      /** @type {{ keys?: string[] }} */
      const asked = (all = {});
      const keep = (/** @type {Answer<string[] | null>} */ { data }) => {
        asked.keys = data ?? [];
        draw();
      };
      read(keyPath('kv', prefix, 'keys'), view.signal).then(keep, view.fail);
    }
    if (!all.keys) return h('p.quiet', { role: 'status' }, 'Searching…');
    const fits = search.matcher();
    const keys = all.keys.filter((key) => fits(key.slice(prefix.length)));
    const rows = keys.slice(0, PAGE_ROWS).map((key) => ({ key, cells: [link('keys', key, key.slice(prefix.length))] }));
    const cut = keys.length > PAGE_ROWS && `. Showing the first ${PAGE_ROWS}.`;
    return [
      h('p.quiet', { role: 'status' }, `${keys.length.toLocaleString('en')} of ${plural(all.keys.length, 'key')}`, cut),
      rows.length > 0 && table('Search results', [['Name']], rows),
    ];
  }

  function listed() {
    const { next } = level;
    // The order of one page would say nothing about the whole prefix.
    const ofWhole = after || next ? undefined : sort;
    const entries = ofWhole?.sorted(level.entries) ?? level.entries;
    // Consul's page marks a prefix by a key with its name.
    const rows = entries.filter((entry) => entry.is_folder || entry.key !== prefix).map((entry) => row(entry, prefix));
    return [
      rows.length > 0 &&
        table(`Keys in ${prefix || 'the top level'}`, linked.name ? [['Name']] : COLUMNS, rows, ofWhole),
      h(
        'div.actions',
        {},
        after && button('First page', () => (location.hash = view.at({ after: '' }))),
        next && button(`Next ${PAGE_ROWS}`, () => (location.hash = view.at({ after: next }))),
      ),
    ];
  }

  function draw() {
    if (!search.typed()) all = null;
    const go = (/** @type {string} */ to) => () => (location.hash = address(to, prefix));
    const isEmpty = level.entries.length === 0 && !after;
    const last = prefix.split('/').at(-2);
    view.show(
      prefix && crumbs(prefix),
      title(isEmpty ? (prefix ? `No keys in ${prefix}` : 'There are no keys yet') : prefix ? `${last}/` : 'Keys'),
      h(
        'div.actions',
        {},
        mayWrite && writes('New key', go('edit'), 'main'),
        !linked.name && button('Changes and deleted keys', go('changes')),
        mayWrite && prefix && !isEmpty && writes('Delete prefix…', go('delete'), 'bad'),
      ),
      !isEmpty && [search.field, search.typed() ? found() : listed()],
    );
  }

  const path = linked.name
    ? keyPath('kv', prefix, 'keys&separator=/')
    : keyPath('cluster/keys', prefix, `limit=${PAGE_ROWS}${after && `&after=${encodeURIComponent(after)}`}`);
  live(
    view,
    () => path,
    async (answer, filtered) => {
      const data = linked.name ? pageOfNames(answer ?? [], prefix, after) : /** @type {Level} */ (answer);
      if (filtered && data.entries.length === 0)
        return view.show(prefix && crumbs(prefix), unseen('these keys', 'key:read'));
      mayWrite = await may('key', 'write', prefix);
      // A search shows none of these data, and filtering many names again would take time.
      const isSame = all && search.typed();
      level = data;
      if (!isSame) draw();
    },
  );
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
  const name = link('keys', key, key.slice(prefix.length) || key);
  if (linked.name) return { key, cells: [name] };
  const value = preview === null ? h('span.quiet', {}, `${size(bytes)}, not text`) : h('span.mono', {}, preview);
  const locked = lock && h('span.said', {}, `Locked by session ${lock.slice(0, 8)}`);
  return {
    key,
    cells: [
      name,
      is_folder ? h('span.quiet', {}, 'Prefix') : [value, locked],
      time ? when(time) : '',
      writer ? by(writer) : '',
    ],
  };
}
