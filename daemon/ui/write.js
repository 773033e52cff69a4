/** Writes. Each is done, refused or unknown, and an unknown one is settled by reading again. */

import { Refusal, ask, isTransient } from './api.js';
import { say } from './dom.js';
import { POLL_MS, pause } from './live.js';

/** A request that has seemed to fail may still be on its way, so the page looks for it this many more times. */
const LATE_READS = 24;

let isWriting = false;
/** @type {Write | null} */
let newest = null;

/**
 * Runs a write, and announces its progress and its outcome. Returns whether it is done.
 *
 * @param {Write} steps
 */
export async function write(steps) {
  if (isWriting) return false;
  isWriting = true;
  newest = steps;
  say('unknown', `${steps.progress}…`);
  try {
    // A browser may repeat a request by itself, and the second one then conflicts with the first.
    const isDone = (await steps.send()) || (await steps.isDone());
    if (isDone) say('good', steps.done());
    else say('bad', `${steps.failed}, because another client has just changed this. Review it and try again.`);
    return isDone;
  } catch (error) {
    const { message, reason } = /** @type {Refusal} */ (error);
    // Without a leader, the node has passed the request on to no other.
    if (isTransient(error) && reason !== 'no-leader') return await settle(steps, message);
    say('bad', `${steps.failed}: ${message}`);
    return false;
  } finally {
    isWriting = false;
  }
}

/**
 * Reads until the leader says what has become of a write.
 *
 * @param {Write} steps
 * @param {string} why the request has failed
 */
async function settle(steps, why) {
  const { progress, done, failed, isDone } = steps;
  const unknown = `${progress} may or may not have worked: ${why}.`;
  say('unknown', `${unknown} Reading again to find out…`);
  for (;;) {
    try {
      const isFound = await isDone();
      if (isFound) say('good', done(), ' The request seemed to fail, but a new read shows the change.');
      else say('bad', `${failed} so far: ${why}, and a new read does not show the change.`);
      if (!isFound) awaitLateArrival(steps);
      return isFound;
    } catch (error) {
      if (!isTransient(error)) {
        say('bad', `${unknown} Reading again has failed, too: ${/** @type {Error} */ (error).message}`);
        return false;
      }
    }
    await pause(POLL_MS);
  }
}

/**
 * Corrects the announcement if a write takes effect after all, unless the visitor has begun another one.
 *
 * @param {Write} steps
 */
async function awaitLateArrival(steps) {
  for (let reads = 0; reads < LATE_READS; reads++) {
    await pause(POLL_MS);
    const isFound = newest === steps && (await steps.isDone().catch(() => false));
    if (newest !== steps) return;
    if (!isFound) continue;
    say('good', steps.done(), ' The request has arrived late.');
    return steps.afterLateArrival?.();
  }
}

addEventListener('token', () => (newest = null));

/**
 * Sends a change of keys, and returns whether its condition has held. If the history should keep the old values but
 * cannot, the visitor decides.
 *
 * @param {string} path with parameters
 * @param {RequestOptions} options
 * @param {boolean} isUndoable whether the page has promised that
 * @returns {Promise<boolean>}
 */
export async function changeKeys(path, options, isUndoable) {
  try {
    return (await ask(isUndoable ? `${path}&undoable` : path, options)).data;
  } catch (error) {
    if (!(error instanceof Refusal) || error.reason !== 'not-undoable') throw error;
    const why = /could not be undone: ([^;]*)/.exec(error.message)?.[1] ?? error.message;
    if (confirm(`This cannot be undone: ${why}. Continue anyway?`)) return changeKeys(path, options, false);
    throw new Refusal(409, 'you cancelled the change.');
  }
}
