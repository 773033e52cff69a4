/** One key: its value, and the history of its changes, each of which can be undone. */

import { Refusal, ask, askUndoable, keyPath, read } from './api.js';
import { linked } from './datacenter.js';
import { diff } from './diff.js';
import { address, button, crumbs, h, link, say, title, writes } from './dom.js';
import { live } from './live.js';
import { may } from './sign_in.js';
import { when } from './time.js';
import { by, bytes, indentedJson, size, text } from './value.js';

/** More characters are only shown on demand. */
const SHOWN_MAX = 65_536;
/** The values of keys with such names are only shown on demand, because others may see the screen. */
const SECRET_NAME = /passw|secret|token|credential|private/i;

/** @typedef {{ entry: KeyValue | null, past: KeyHistory, mayWrite: boolean }} Shown */

/**
 * @param {View} view
 * @param {string} key
 */
export function key(view, key) {
  /** @type {Shown | null} */
  let shown = null;
  /** What has to be confirmed: the index of a change, or `forget`. */
  let asked = '';
  let isWhole = false;
  let isCovered = SECRET_NAME.test(key);
  let isIndented = false;

  const draw = () => shown && view.show(...content(shown));
  const askFor = (/** @type {string} */ what) => () => {
    asked = what;
    draw();
  };

  /** @param {Shown} shown */
  function content({ entry, past, mayWrite }) {
    const newest = past.changes[0];
    const name = key.split('/').at(-1) || key;
    const writer = newest && ` by ${by(newest.writer, newest.kind)}. `;
    const changed = newest && h('p.quiet', {}, WORDS[newest.kind], ' ', when(newest.time), writer);
    const go = (/** @type {string} */ to) => () => (location.hash = address(to, key));
    if (!entry) {
      const create = mayWrite && h('div.actions', {}, writes('Create', go('edit'), 'main'));
      return [crumbs(key), title(`Key “${name}” not found`), changed, create, ...history(null, past, mayWrite)];
    }
    const value = text(entry.Value);
    const length = bytes(entry.Value).length;
    changed?.append(`${size(length)}.`);
    return [
      crumbs(key),
      title(name),
      changed ?? h('p.quiet', {}, `${size(length)}.`),
      entry.Session &&
        h('div.box', {}, h('p', {}, 'Session ', link('sessions', entry.Session), ' holds the lock on this key.')),
      value === null ? h('p', {}, 'The value is not text.') : valueText(value),
      h(
        'div.actions',
        {},
        mayWrite && value !== null && writes('Edit', go('edit'), 'main'),
        value !== null && isSecureContext && button('Copy', () => copy(value)),
        value === null && button('Download', () => download(name, entry.Value)),
        mayWrite && writes('Delete…', go('delete'), 'bad'),
      ),
      ...history(entry, past, mayWrite),
    ];
  }

  /** @param {() => void} change */
  const redrawAfter = (change) => () => {
    change();
    draw();
  };

  /**
   * @param {string} value
   * @returns {Child}
   */
  function valueText(value) {
    const uncover = redrawAfter(() => (isCovered = false));
    if (isCovered) return h('p', {}, 'The value may be a secret. ', button('Reveal', uncover));
    const isCut = value.length > SHOWN_MAX && !isWhole;
    const formatted = isCut ? null : indentedJson(value);
    const shown = isCut ? value.slice(0, SHOWN_MAX) : (isIndented && formatted) || value;
    const showAll = redrawAfter(() => (isWhole = true));
    const toggle = redrawAfter(() => (isIndented = !isIndented));
    return [
      h('pre', { tabindex: 0, role: 'region', 'aria-label': 'Value' }, shown),
      isCut && h('p.quiet.below', {}, 'The value is truncated. ', button('Show all', showAll)),
      formatted && h('p.below', {}, button(isIndented ? 'Show as stored' : 'Format JSON', toggle)),
    ];
  }

  /**
   * @param {KeyValue | null} entry
   * @param {KeyHistory} past
   * @param {boolean} mayWrite
   * @returns {Child[]}
   */
  function history(entry, { enabled, why_not, changes }, mayWrite) {
    const heading = h('h2', {}, 'History');
    if (!enabled) return [heading, h('p.quiet', {}, `History is unavailable: ${why_not ?? 'it is disabled'}`)];
    const hasOld = changes.some((change) => change.old);
    const forget = () => ask(keyPath('cluster/history', key), { method: 'DELETE' }).then(done('History cleared.'));
    const question = [
      h('p', {}, 'Delete all previous values of this key? They cannot be restored. Backups keep their copies.'),
      h(
        'div.actions',
        {},
        writes('Clear history', () => forget().catch(view.fail), 'bad'),
        button('Cancel', askFor('')),
      ),
    ];
    return [
      heading,
      h(
        'p.quiet',
        {},
        'The last 10 values are kept for 30 days. ',
        hasOld && mayWrite && writes('Clear history…', askFor('forget')),
      ),
      asked === 'forget' && h('div.box.bad', { tabindex: -1 }, ...question),
      changes.length > 0 && h('ol.changes', {}, ...changes.map((_, at) => change(entry, changes, at, mayWrite))),
    ];
  }

  /**
   * One change, as the difference between the value before and after it.
   *
   * @param {KeyValue | null} entry
   * @param {Change[]} changes
   * @param {number} at
   * @param {boolean} mayWrite
   */
  function change(entry, changes, at, mayWrite) {
    const { index, kind, merged, old, time, writer } = changes[at];
    const next = at === 0 ? entry?.Value : changes[at - 1].old?.value;
    const before = typeof old?.value === 'string' ? text(old.value) : null;
    const after = kind === 'deleted' ? '' : typeof next === 'string' ? text(next) : null;
    const about = `Change at ${new Date(time).toLocaleString('en-GB')}`;
    const difference = !isCovered && before !== null && after !== null && diff(before, after, about);
    const isAsked = asked === String(index);
    return h(
      'li',
      { 'data-key': index },
      h(
        'div.head',
        {},
        h('strong', {}, when(time)),
        h('span', {}, by(writer, kind)),
        h('span.quiet', {}, `${WORDS[kind].toLowerCase()} it`),
        merged && h('span.quiet', {}, '(quick changes were merged here, without their values)'),
        old && mayWrite && !isAsked && writes('Restore previous value…', askFor(String(index))),
      ),
      isAsked && old
        ? question(entry, old)
        : difference || (old && h('p.quiet', {}, `Previous value: ${size(old.size)}.`)),
    );
  }

  /**
   * @param {KeyValue | null} entry
   * @param {OldValue} old
   */
  function question(entry, old) {
    const now = text(entry?.Value ?? '');
    const then = typeof old.value === 'string' ? text(old.value) : null;
    const accept = () => restore(key, old, entry?.ModifyIndex ?? 0).then(done('Previous value restored.'));
    return h(
      'div.box',
      { tabindex: -1 },
      h('p', {}, h('strong', {}, 'Restore this value?'), ` It is from ${new Date(old.time).toLocaleString('en-GB')}.`),
      now !== null && then !== null && diff(now, then, 'Changes that the restore makes'),
      h(
        'div.actions',
        {},
        writes('Restore', () => accept().catch(view.fail), 'main'),
        button('Cancel', askFor('')),
      ),
    );
  }

  const done = (/** @type {string} */ result) => () => {
    asked = '';
    say(result);
    again();
  };

  const again = live(
    view,
    () => keyPath('kv', key),
    async (/** @type {KeyValue[] | null} */ data) => {
      const [past, mayWrite] = await Promise.all([
        linked.name ? { data: withoutHistory() } : read(keyPath('cluster/history', key), view.signal),
        may('key', 'write', key),
      ]);
      shown = { entry: data?.[0] ?? null, past: past.data, mayWrite };
      draw();
    },
  );
}

/** @returns {KeyHistory} */
const withoutHistory = () => ({
  enabled: false,
  why_not: `it does not cross links. To see it, or to edit the key, open the web UI of ${linked.name}.`,
  changes: [],
});

const WORDS = { created: 'Created', changed: 'Changed', deleted: 'Deleted' };

/** @param {string} value */
async function copy(value) {
  await navigator.clipboard.writeText(value);
  say('Value copied.');
}

/**
 * @param {string} name
 * @param {string | null} value
 */
function download(name, value) {
  const href = URL.createObjectURL(new Blob([bytes(value)]));
  h('a', { href, download: name }).click();
  setTimeout(() => URL.revokeObjectURL(href), 10_000);
}

/**
 * Writes an old value again, unless somebody has changed the key meanwhile.
 *
 * @param {string} key
 * @param {OldValue} old
 * @param {number} index the index of the present value, or 0 if there is none
 */
export async function restore(key, old, index) {
  const value = typeof old.value === 'string' ? old.value : await wholeValue(key, old.index);
  const path = keyPath('kv', key, `cas=${index}&flags=${old.flags}`);
  const { data: isWritten } = await askUndoable(path, { method: 'PUT', body: new Blob([bytes(value)]) });
  if (!isWritten) throw new Refusal(409, `Another client has just changed ${key}. Review it and try again.`, null);
}

/**
 * Reads an old value that is too long for the usual response.
 *
 * @param {string} key
 * @param {number} index
 */
async function wholeValue(key, index) {
  const past = /** @type {KeyHistory} */ ((await read(keyPath('cluster/history', key, 'full'))).data);
  const value = past.changes.find((change) => change.old?.index === index)?.old?.value;
  if (typeof value !== 'string') throw new Refusal(404, 'This value is no longer in the history.', null);
  return value;
}
