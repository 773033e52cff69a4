/** One key: its value, and the history of its changes, each of which can be undone. */

import { ask, currentEntry, keyPath } from './api.js';
import { linked } from './datacenter.js';
import { diff } from './diff.js';
import { button, crumbs, h, keyAddress, link, say, title, visible, writes } from './dom.js';
import { hasDraft } from './edit.js';
import { live } from './live.js';
import { lastPart } from './name.js';
import { cover, isCovered } from './secret.js';
import { allowed } from './sign_in.js';
import { when } from './time.js';
import { by, bytes, indentedJson, size, text } from './value.js';
import { changeKeys, write } from './write.js';

/** More characters are only shown on demand. */
const SHOWN_MAX = 65_536;

/** @typedef {{ entry: KeyValue | null, past: KeyHistory, mayWrite: boolean, maySeeSessions: boolean }} Shown */

/**
 * @param {View} view
 * @param {string} key
 */
export function key(view, key) {
  /** What has to be confirmed: the index of a change, or `forget`. */
  let asked = '';
  let isWhole = false;
  let isIndented = false;
  /** If one value of the key looks like a secret, all of them are hidden. */
  let isHidden = true;

  const askFor = (/** @type {string} */ what) => () => {
    asked = what;
    view.redraw();
    view.again();
  };

  /** @param {Shown} shown */
  function content({ entry, past, mayWrite, maySeeSessions }) {
    isHidden = isCovered(key, [entry?.Value, ...past.changes.map(({ old }) => old?.value)].map(text));
    const newest = past.changes[0];
    const name = visible(lastPart(key));
    const writer = newest && ` by ${by(newest.writer, newest.kind)}. `;
    const changed = newest && h('p.quiet', {}, WORDS[newest.kind], ' ', when(newest.time), writer);
    const go = (/** @type {string} */ to) => () => (location.hash = keyAddress(to, key));
    const draft =
      mayWrite &&
      hasDraft(key) &&
      h('p', {}, h('a', { href: keyAddress('edit', key) }, 'Continue with your unsaved draft'));
    if (!entry) {
      const create = mayWrite && h('div.actions', {}, writes('Create', go('edit'), 'main'));
      return [crumbs(key), title(`Key “${name}” not found`), changed, draft, create, ...history(null, past, mayWrite)];
    }
    const value = text(entry.Value);
    const length = bytes(entry.Value).length;
    changed?.append(`${size(length)}.`);
    return [
      crumbs(key),
      title(name),
      changed ?? h('p.quiet', {}, `${size(length)}.`),
      draft,
      entry.Session &&
        h(
          'div.box',
          {},
          h(
            'p',
            {},
            'Session ',
            maySeeSessions ? link('sessions', entry.Session) : entry.Session,
            ' holds the lock on this key.',
          ),
        ),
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
    view.redraw();
  };

  /**
   * @param {string} value
   * @returns {Child}
   */
  function valueText(value) {
    if (isHidden) return cover(view, key);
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
    const question = [
      h('p', {}, 'Delete all previous values of this key? They cannot be restored. Backups keep their copies.'),
      h('div.actions', {}, writes('Clear history', forget, 'bad'), button('Cancel', askFor(''))),
    ];
    return [
      heading,
      h(
        'p.quiet',
        {},
        'The last 10 changes are kept for 30 days; quick ones may be merged. ',
        hasOld && mayWrite && writes('Clear history…', askFor('forget')),
      ),
      !entry && hasOld && isHidden && cover(view, key),
      asked === 'forget' && hasOld && h('div.box.bad', { tabindex: -1 }, ...question),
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
    const difference = !isHidden && before !== null && after !== null && diff(before, after, about);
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
    const isLoaded = typeof old.value === 'string';
    const about = ` It is from ${new Date(old.time).toLocaleString('en-GB')}, and has ${size(old.size)}.`;
    const isShown = now !== null && then !== null && !isHidden;
    return h(
      'div.box',
      { tabindex: -1 },
      h('p', {}, h('strong', {}, 'Restore this value?'), about, !isLoaded && ' Loading it…'),
      isShown && diff(now, then, 'Changes that the restore makes'),
      h(
        'div.actions',
        {},
        isLoaded && writes('Restore', () => restore(old, entry?.ModifyIndex ?? 0), 'main'),
        isLoaded && button('Download', () => download(lastPart(key), old.value ?? null)),
        button('Cancel', askFor('')),
      ),
    );
  }

  /** @param {Write} steps */
  async function run(steps) {
    await write(steps);
    asked = '';
    view.again();
  }

  const forget = () =>
    run({
      progress: 'Clearing the history',
      done: () => 'History cleared.',
      failed: 'Not cleared',
      send: async () => (await ask(keyPath('cluster/history', key), { method: 'DELETE' })).data,
      isDone: async () => !(await currentChanges(key)).some((change) => change.old),
    });

  /**
   * Writes an old value again, unless another client has changed the key meanwhile.
   *
   * @param {OldValue} old with its value
   * @param {number} index that of the present value, or 0 if there is none
   */
  const restore = (old, index) =>
    run({
      progress: 'Restoring the value',
      done: () => 'Previous value restored.',
      failed: 'Not restored',
      send: () => {
        const body = new Blob([bytes(old.value)]);
        return changeKeys(keyPath('kv', key, `cas=${index}&flags=${old.flags}`), { method: 'PUT', body }, true);
      },
      isDone: async () => {
        const entry = await currentEntry(key);
        return entry !== null && (entry.Value ?? '') === old.value && entry.Flags === old.flags;
      },
    });

  /** @param {Reader} reader */
  async function load({ watch, get }) {
    const { data } = await watch(keyPath('kv', key));
    const entry = data?.[0] ?? null;
    if (linked.name) return { entry, past: withoutHistory(), mayWrite: false, maySeeSessions: false };
    const [past, [mayWrite, maySeeSessions]] = await Promise.all([
      // Long values are only read while the visitor is deciding about one.
      get(keyPath('cluster/history', key, Number(asked) ? 'full' : '')),
      allowed([
        ['key', 'write', key],
        ['operator', 'read'],
      ]),
    ]);
    return { entry, past: past.data, mayWrite, maySeeSessions };
  }

  return live(view, load, content);
}

/**
 * @param {string} key
 * @returns {Promise<Change[]>}
 */
const currentChanges = async (key) => (await ask(keyPath('cluster/history', key, 'consistent'))).data.changes;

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
  say('good', 'Value copied.');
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
