/** Restores deleted keys from the history. */

import { Refusal, ask, keyPath } from './api.js';
import { plural, visible } from './dom.js';
import { encodeName } from './name.js';
import { bytes } from './value.js';
import { write } from './write.js';

/** The API sends at most this many changes at once. */
const RESTORED_ROWS = 1_000;
/** A character has up to three bytes, and the API takes batches of 1 MiB. */
const BATCH_CHARACTERS = 300_000;
const NAMED_MAX = 6;

/**
 * Names the first keys, and counts the others.
 *
 * @param {string[]} keys
 * @param {number} count
 */
export function named(keys, count = keys.length) {
  const shown = keys.slice(0, NAMED_MAX);
  const others = count - shown.length;
  return shown.map(visible).join(', ') + (others > 0 ? ` and ${others.toLocaleString('en')} more` : '');
}

/**
 * Restores deleted keys with their last values and flags, and says what became of each. Keys that exist again stay as
 * they are.
 *
 * @param {string} prefix the beginning of all keys
 * @param {number} first the index of the oldest deletion
 * @param {number} last that of the newest one
 * @param {(deletion: Change) => boolean} isWanted
 * @param {string[]} expected keys that the history should have
 */
export function restoreDeleted(prefix, first, last, isWanted, expected = []) {
  /** @type {Map<string, Change>} The newest deletion of each key. */
  const found = new Map();
  /** @type {Set<string>} */
  const existing = new Set();
  let isListed = false;

  async function send() {
    let before = last === Infinity ? '' : `&before=${last + 1}`;
    while (!isListed) {
      const path = keyPath('cluster/history', prefix, `recurse&full&limit=${RESTORED_ROWS}${before}`);
      const { changes } = /** @type {KeyHistory} */ ((await ask(path)).data);
      for (const change of changes) {
        const isDeletion = change.kind === 'deleted' && change.index >= first && isWanted(change);
        if (isDeletion && !found.has(change.key)) found.set(change.key, change);
      }
      const oldest = changes.at(-1);
      if (!oldest || oldest.index < first) isListed = true;
      else before = `&before=${oldest.index}&before_key=${encodeName(oldest.key)}`;
    }
    const all = kept();
    for (let at = 0; at < all.length; at += RESTORED_ROWS) await create(all.slice(at, at + RESTORED_ROWS), existing);
    return true;
  }

  const kept = () => [...found.values()].filter(({ old }) => old);

  async function isDone() {
    const names = new Set((await ask(keyPath('kv', prefix, 'keys&consistent'))).data ?? []);
    return isListed && kept().every(({ key }) => names.has(key.toWellFormed()));
  }

  function done() {
    const lost = [...new Set([...expected, ...found.keys()])].filter((key) => !found.get(key)?.old);
    return [
      `${plural(kept().length - existing.size, 'key')} restored.`,
      existing.size > 0 &&
        ` Skipped ${plural(existing.size, 'key')} that had been created again: ${named([...existing])}.`,
      lost.length > 0 && ` The history has no value of ${plural(lost.length, 'key')}: ${named(lost)}.`,
    ];
  }

  return write({ progress: 'Restoring the keys', failed: 'Not all keys were restored', send, isDone, done });
}

/**
 * Creates deleted keys again.
 *
 * @param {Change[]} deletions
 * @param {Set<string>} existing gets the keys that were there
 * @returns {Promise<void>}
 */
async function create(deletions, existing) {
  const half = deletions.length >> 1;
  const inParts = async () => {
    if (half === 0) return createOne(deletions[0], existing);
    await create(deletions.slice(0, half), existing);
    await create(deletions.slice(half), existing);
  };
  // A batch is JSON, which holds only text.
  if (deletions.some(({ key }) => !key.isWellFormed())) return inParts();
  // JSON.stringify cannot write the flags, which have more digits than a number of JavaScript.
  const operations = deletions.map(
    ({ key, old }) =>
      `{"op":"cas","key":${JSON.stringify(key)},"value":"${old?.value}","flags":${old?.flags},"index":0}`,
  );
  const body = `{"ops":[${operations.join(',')}]}`;
  if (body.length > BATCH_CHARACTERS) return inParts();
  try {
    const { data } = await ask('batch', { method: 'POST', body });
    for (const [at, { key }] of deletions.entries()) if (!data.results[at]) existing.add(key);
  } catch (error) {
    // This server may accept only smaller batches.
    if (!(error instanceof Refusal && error.status === 413)) throw error;
    await inParts();
  }
}

/**
 * @param {Change} deletion
 * @param {Set<string>} existing
 */
async function createOne({ key, old }, existing) {
  const body = new Blob([bytes(old?.value)]);
  const { data } = await ask(keyPath('kv', key, `cas=0&flags=${old?.flags}`), { method: 'PUT', body });
  if (!data) existing.add(key);
}
