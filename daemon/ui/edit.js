/** Edits a key, or creates one. If somebody else was faster, both values are shown, and nothing is lost. */

import { PLACE, Refusal, ask, askUndoable, keyPath, ofTab, read } from './api.js';
import { diff } from './diff.js';
import { address, button, complain, complaint, crumbs, h, say, title, writes } from './dom.js';
import { by, text } from './value.js';

/**
 * A text that is not saved yet. It outlives other views, a reload, and the end of the token.
 *
 * @typedef {object} Draft
 * @property {string} key empty: the visitor types it
 * @property {string} name the typed name of a new key
 * @property {KeyValue | null} base the value that the visitor knows
 * @property {string} value
 */

/**
 * @param {View} view
 * @param {string} name a key, or the prefix of a new one
 */
export async function edit(view, name) {
  const place = `${PLACE} draft ${name}`;
  const kept = ofTab.get(place);
  if (kept) return form(view, place, JSON.parse(kept), true);
  const isNew = name === '' || name.endsWith('/');
  const base = isNew ? null : await current(name, view.signal);
  const value = text(base?.Value ?? '');
  // A text field changes every line end to \n, so the original ones can only return if they are all equal.
  const isMixed = value?.includes('\r') && /[\r\n]/.test(value.replaceAll('\r\n', ''));
  if (value === null || isMixed) {
    const command = h('code', {}, 'konsulctl kv put');
    const why = isMixed ? 'Editing here would change the line endings' : 'This value is not text';
    view.show(crumbs(name), title(why), h('p', {}, 'Write the value with ', command, '.'));
    return;
  }
  form(view, place, { key: isNew ? '' : name, name, base, value });
}

/**
 * @param {string} key
 * @param {AbortSignal} signal
 * @returns {Promise<KeyValue | null>}
 */
const current = async (key, signal) => (await read(keyPath('kv', key), signal)).data?.[0] ?? null;

/**
 * @param {View} view
 * @param {string} place that of the draft in the storage of the tab
 * @param {Draft} draft
 * @param {boolean} isKept
 */
function form(view, place, draft, isKept = false) {
  const { key, name, base, value } = draft;
  const hasReturns = value.includes('\r\n');
  const keep = () => {
    const typed = hasReturns ? area.value.replaceAll('\n', '\r\n') : area.value;
    Object.assign(draft, { name: named.value, value: typed });
    ofTab.set(place, JSON.stringify(draft));
  };
  const area = /** @type {HTMLTextAreaElement} */ (
    h('textarea', { id: 'value', rows: 12, spellcheck: 'false', oninput: keep }, value)
  );
  const named = /** @type {HTMLInputElement} */ (
    h('input', { id: 'name', value: name, autocomplete: 'off', spellcheck: 'false', required: true, oninput: keep })
  );
  const onsubmit = (/** @type {Event} */ event) => {
    event.preventDefault();
    if (!key && named.value.endsWith('/')) {
      complain('A name that ends in / is a prefix. Add a key name.');
      return;
    }
    const breaks = isObject(text(base?.Value) ?? '') && !isObject(draft.value);
    if (breaks && !confirm('The value is no longer valid JSON. Save anyway?')) return;
    save(view, place, { ...draft, key: key || named.value }).catch(explain);
  };
  const cancel = () => {
    ofTab.set(place, '');
    location.hash = address('keys', name);
  };
  const submit = writes('Save', () => {}, 'main');
  submit.setAttribute('type', 'submit');
  view.show(
    crumbs(name),
    title(base ? `Edit “${key.split('/').at(-1)}”` : key ? `Create “${key.split('/').at(-1)}”` : 'New key'),
    isKept && h('p.quiet', {}, 'Your unsaved draft was restored. “Cancel” discards it.'),
    h(
      'form',
      { onsubmit },
      !key && h('div.field', {}, h('label', { for: 'name' }, 'Full key name'), named),
      h('div.field', {}, h('label', { for: 'value' }, 'Value'), area),
      complaint(),
      h('div.actions', {}, submit, button('Cancel', cancel)),
    ),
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

/** @param {Error} error */
function explain(error) {
  const hasEnded = error instanceof Refusal && error.reason === 'unknown-token';
  const why = hasEnded ? 'your token has expired. Sign in again under “Access”. Your draft is kept.' : error.message;
  complain(`Not saved: ${why}`);
}

/**
 * @param {View} view
 * @param {string} place
 * @param {Draft} draft
 */
async function save(view, place, draft) {
  const { key, base, value } = draft;
  const history = () => read(keyPath('cluster/history', key), view.signal);
  // Where no history is kept, the API refuses changes that have to be undoable.
  const send = (await history()).data.enabled ? askUndoable : ask;
  const path = keyPath('kv', key, `cas=${base?.ModifyIndex ?? 0}&flags=${base?.Flags ?? 0}`);
  if ((await send(path, { method: 'PUT', body: value })).data) {
    ofTab.set(place, '');
    say(`“${key}” saved.`);
    location.hash = address('keys', key);
    return;
  }
  const [newest, past] = await Promise.all([current(key, view.signal), history()]);
  conflict(view, place, { ...draft, base: newest }, past.data);
}

/**
 * @param {View} view
 * @param {string} place
 * @param {Draft} draft with the value that somebody else has saved as its base
 * @param {KeyHistory} past
 */
function conflict(view, place, draft, past) {
  const { key, base, value } = draft;
  const theirs = text(base?.Value ?? '');
  const name = key.split('/').at(-1);
  const writer = past.changes.length ? by(past.changes[0].writer) : 'Another client';
  const what = base ? 'saved another value' : 'deleted the key';
  const take = () => {
    ofTab.set(place, '');
    location.hash = address('keys', key);
  };
  view.show(
    crumbs(key),
    title(`“${name}” changed while you were editing it`),
    h('p', {}, `${writer} ${what}. Yours is not saved yet.`),
    h('h2', {}, 'Your changes to the saved value'),
    theirs === null
      ? h('p', {}, 'The saved value is not text.')
      : diff(theirs, value, 'Your changes to the saved value'),
    complaint(),
    h(
      'div.actions',
      {},
      button('Discard mine', take, 'main'),
      button('Keep editing', () => form(view, place, draft)),
      writes('Overwrite with mine', () => save(view, place, draft).catch(explain), 'bad'),
    ),
  );
}
