/** Edits a key, or creates one. If another client changes it meanwhile, that change stays in sight until it is resolved. */

import { ask, currentEntry, keyPath } from './api.js';
import { diff } from './diff.js';
import { address, button, complaint, crumbs, followUp, h, keyAddress, keyLink, title, writes } from './dom.js';
import { live } from './live.js';
import { lastPart } from './name.js';
import { cover, isCovered, reveal } from './secret.js';
import { may, signInOffer } from './sign_in.js';
import { DRAFTS, ofTab } from './token.js';
import { by, text } from './value.js';
import { changeKeys, write } from './write.js';

/**
 * A text that is not saved yet. It outlives other views, a reload, and the end of the token, but no sign-out.
 *
 * @typedef {object} Draft
 * @property {string} name the key, which the visitor types if it is new
 * @property {KeyValue | null} base the value that the visitor has begun with
 * @property {string} value
 */

/**
 * @param {string} name
 * @param {boolean} isPrefix
 */
const placeOfDraft = (name, isPrefix) => `${DRAFTS}${isPrefix ? 'prefix' : 'key'} ${name}`;

/** @param {string} key */
export const hasDraft = (key) => ofTab.get(placeOfDraft(key, false)) !== '';

/**
 * @param {View} view
 * @param {string} name a key, or the prefix of a new one
 */
export function edit(view, name) {
  const isNew = view.isPrefix;
  const place = placeOfDraft(name, isNew);
  /** @type {Draft | null} Until the visitor types, the form follows the stored value. */
  let draft = JSON.parse(ofTab.get(place) || 'null');
  let isRestored = draft !== null;
  /** The key that the restored draft is for. Only a token that may write it, and so read it, gets to see the draft. */
  const keptName = draft?.name;
  /** @type {Child} */
  let message = '';
  let isSaving = false;

  /** @param {Reader} reader */
  async function load({ watch, get }) {
    if (!(await may('key', 'write', name))) return null;
    if (isRestored && keptName !== name && !(await may('key', 'write', keptName))) {
      draft = null;
      isRestored = false;
    }
    if (isNew) return { entry: null, past: null };
    const { data } = await watch(keyPath('kv', name));
    const past = /** @type {KeyHistory} */ ((await get(keyPath('cluster/history', name))).data);
    return { entry: /** @type {KeyValue | null} */ (data?.[0] ?? null), past };
  }

  function discard() {
    ofTab.set(place, '');
    location.hash = isNew ? address('keys', name) : keyAddress('keys', name);
  }

  /**
   * @param {Draft} mine
   * @param {KeyValue | null} replaced the value that the visitor agrees to replace
   */
  async function save({ name: key, base, value }, replaced) {
    message = '';
    if (isNew) message = await objection(key, name).catch((error) => `Not saved: ${error.message}`);
    view.redraw();
    if (message) return;
    if (isNew && key.endsWith('/') && !confirm('This name ends in /, like a prefix. Create such a key anyway?')) return;
    const breaks = isObject(text(base?.Value) ?? '') && !isObject(value);
    if (breaks && !confirm('The value is no longer valid JSON. Save anyway?')) return;
    const path = keyPath('kv', key, `cas=${replaced?.ModifyIndex ?? 0}&flags=${replaced?.Flags ?? 0}`);
    const finish = () => {
      ofTab.set(place, '');
      followUp(view, keyAddress('keys', key));
    };
    let isReplaced = false;
    /** The index of the key's history before the write. */
    let startIndex = Infinity;
    isSaving = true;
    const isSaved = await write({
      progress: `Saving “${key}”`,
      done: () => `“${key}” saved.${isReplaced ? ' Another client has changed it since.' : ''}`,
      failed: 'Not saved',
      send: async () => {
        // Where no history is kept, the API refuses changes that have to be undoable.
        const { data, index } = await ask(keyPath('cluster/history', key, 'stale'));
        startIndex = index;
        return changeKeys(path, { method: 'PUT', body: value }, data.enabled);
      },
      isDone: async () => {
        if (holds(await currentEntry(key), value)) return true;
        return (isReplaced = await hasHeld(key, value, startIndex));
      },
      // The visitor may have typed more meanwhile.
      afterLateArrival: () => !view.signal.aborted && draft?.value === value && finish(),
    });
    isSaving = isSaved;
    if (isSaved) finish();
    else view.again();
  }

  return live(view, load, (data) => {
    if (!data) return [crumbs(name), title('No permission to write this key'), signInOffer()];
    const { entry, past } = data;
    const stored = text(entry?.Value ?? '');
    const mine = draft ?? { name, base: entry, value: stored ?? '' };
    const above = crumbs(isNew ? `${name}new` : name);
    // A text field changes every line end to \n, so the original ones can only return if they are all equal.
    const isMixed = stored?.includes('\r') && /[\r\n]/.test(stored.replaceAll('\r\n', ''));
    if (!draft && (stored === null || isMixed)) {
      const why = isMixed ? 'Editing here would change the line endings' : 'This value is not text';
      return [above, title(why), h('p', {}, 'Write the value with ', h('code', {}, 'konsulctl kv put'), '.')];
    }
    const short = lastPart(name);
    const heading = isNew ? 'New key' : `${mine.base ? 'Edit' : 'Create'} “${short}”`;
    if ((entry || isRestored) && isCovered(mine.name, [stored, mine.value, text(mine.base?.Value)]))
      return [above, title(heading), cover(view, mine.name)];

    const isConflict = entry?.ModifyIndex !== mine.base?.ModifyIndex && !isSaving && !holds(entry, mine.value);
    const oninput = (/** @type {Event} */ event) => {
      const { elements } = /** @type {HTMLFormElement} */ (event.currentTarget);
      const [named, area] = ['name', 'value'].map((id) => /** @type {HTMLInputElement} */ (elements.namedItem(id)));
      const hasReturns = text(mine.base?.Value)?.includes('\r\n');
      const value = hasReturns ? area.value.replaceAll('\n', '\r\n') : area.value;
      draft = { name: isNew ? named.value : name, base: mine.base, value };
      ofTab.set(place, JSON.stringify(draft));
      // What the visitor is typing does not vanish.
      reveal(draft.name);
      if (isConflict) view.redraw();
    };
    const onsubmit = (/** @type {Event} */ event) => {
      event.preventDefault();
      save(draft ?? mine, holds(entry, mine.value) ? entry : mine.base);
    };
    const field = { autocomplete: 'off', spellcheck: 'false' };
    const submit = isConflict ? writes('Overwrite with mine', () => save(draft ?? mine, entry), 'bad') : saveButton();
    // A new element for each stored value, so that no press that was meant for an earlier one reaches it.
    submit.dataset.key = `save ${isConflict && entry?.ModifyIndex}`;
    return [
      above,
      title(isConflict ? `“${short}” changed while you were editing it` : heading),
      isRestored && h('p.quiet', {}, 'Your unsaved draft was restored.'),
      isConflict && conflict(mine, entry, past),
      h(
        'form',
        { onsubmit, oninput, 'data-key': 'editor' },
        isNew &&
          h(
            'div.field',
            {},
            h('label', { for: 'name' }, 'Full key name'),
            h('input', { id: 'name', value: mine.name, required: true, ...field }),
          ),
        h(
          'div.field',
          {},
          h('label', { for: 'value' }, 'Value'),
          h('textarea', { id: 'value', rows: 12, ...field }, mine.value),
        ),
        complaint(message),
        h('div.actions', {}, submit, button(isConflict ? 'Discard mine' : 'Cancel', discard)),
      ),
    ];
  });
}

function saveButton() {
  const made = writes('Save', () => {}, 'main');
  made.setAttribute('type', 'submit');
  return made;
}

/**
 * @param {KeyValue | null} entry
 * @param {string} value
 */
const holds = (entry, value) => entry !== null && text(entry.Value) === value;

/**
 * Returns whether the history has this value from a write after the index.
 *
 * @param {string} key
 * @param {string} value
 * @param {number} index
 */
async function hasHeld(key, value, index) {
  const { changes } = /** @type {KeyHistory} */ ((await ask(keyPath('cluster/history', key, 'full&consistent'))).data);
  return changes.some(({ old }) => old && old.index > index && text(old.value) === value);
}

/**
 * Returns why a new key cannot have this name.
 *
 * @param {string} key
 * @param {string} prefix
 * @returns {Promise<Child>}
 */
async function objection(key, prefix) {
  if (key === prefix || !lastPart(key).trim()) return 'Add a name for the key.';
  if (!(await may('key', 'write', key))) return 'You lack permission to write a key with this name.';
  const exists = (await currentEntry(key)) !== null;
  return exists && ['This key already exists: ', keyLink(key), '. Choose another name, or edit that key.'];
}

/**
 * Shows what the other client has changed, and what saving would change.
 *
 * @param {Draft} mine
 * @param {KeyValue | null} entry
 * @param {KeyHistory | null} past
 */
function conflict(mine, entry, past) {
  const theirs = text(entry?.Value ?? '');
  const writer = past?.changes.length ? ` (${by(past.changes[0].writer, past.changes[0].kind)})` : '';
  const what = entry ? 'saved another value' : 'deleted the key';
  const section = (/** @type {string} */ about, /** @type {string} */ before, /** @type {string} */ after) => [
    h('h2', {}, about),
    diff(before, after, about),
  ];
  return h(
    'div',
    { 'data-key': 'conflict' },
    h(
      'p',
      { role: 'status' },
      `Another client${writer} ${what}. Yours is not saved yet. Merge their change into your text below.`,
    ),
    theirs === null
      ? h('p', {}, 'The saved value is not text.')
      : [
          section('Their change', text(mine.base?.Value) ?? '', theirs),
          section('Your changes to the saved value', theirs, mine.value),
        ],
  );
}

/**
 * Returns whether a text is an object or a list in JSON.
 *
 * @param {string} value
 */
function isObject(value) {
  try {
    return typeof JSON.parse(value) === 'object';
  } catch {
    return false;
  }
}
