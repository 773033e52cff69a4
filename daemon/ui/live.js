/** Keeps a view current, and notices when that fails. A visible tab has one blocking query, and a hidden one has none. */

import { Refusal, isTransient, read, silence } from './api.js';
import { linked } from './datacenter.js';
import { clusterOutage, freshness, setOutage, shownOutage } from './freshness.js';
import { hasGained, renew } from './sign_in.js';

/** A view that was not refreshed for this time is out of date, whatever the cause. */
const CURRENT_MS = 9_000;
/** The time in which a tab that was hidden has to catch up. */
const CATCH_UP_MS = 3_000;
/** A blocking query ends early enough to leave time for the other requests of its view. */
const WAIT = '3s';
/** At most one change of the page in this time. */
const PAUSE_MS = 1_000;
/** The pause between two refreshes without a blocking query. */
export const POLL_MS = 2_500;
/** A denied request is repeated after this many pauses, or when its permission is granted. The cluster records each. */
const DENIED_PAUSES = 12;

/**
 * Waits, but not longer than the signal allows.
 *
 * @param {number} ms
 * @param {AbortSignal} [signal]
 * @returns {Promise<void>}
 */
export const pause = (ms, signal) =>
  new Promise((done) => {
    const end = () => {
      clearTimeout(timer);
      signal?.removeEventListener('abort', end);
      done();
    };
    const timer = setTimeout(end, signal?.aborted ? 0 : ms);
    signal?.addEventListener('abort', end);
  });

/**
 * @param {AbortSignal} signal
 * @returns {Promise<void>}
 */
const untilVisible = (signal) =>
  new Promise((done) => {
    const look = () => {
      if (document.hidden && !signal.aborted) return;
      document.removeEventListener('visibilitychange', look);
      signal.removeEventListener('abort', look);
      done();
    };
    document.addEventListener('visibilitychange', look);
    signal.addEventListener('abort', look);
    look();
  });

/**
 * Loads and draws a view again and again, until it ends. If a refresh fails or takes too long, the last data is drawn
 * again as out of date.
 *
 * @template T
 * @param {View} view
 * @param {(reader: Reader) => Promise<T>} load
 * @param {(data: T) => Child} draw
 */
export async function live(view, load, draw) {
  /** @type {{ data: T, answers: Map<string, Answer<any>> } | null} The data, and the response for each path. */
  let shown = null;
  /** The index that the next blocking query waits on; 0: it does not wait. */
  let index = 0;
  let turn = new AbortController();
  let watchdog = 0;

  /** @param {Refusal} error */
  function failed(error) {
    const cause = error.reason === 'silent' ? 'silent' : linked.name ? 'link' : 'failure';
    setOutage('view', { cause, since: freshness.refreshedAt, text: error.message });
    if (!shown) view.fail(error);
  }

  /** @param {number} ms */
  function expectRefresh(ms) {
    clearTimeout(watchdog);
    watchdog = setTimeout(() => view.signal.aborted || document.hidden || failed(silence()), ms);
  }

  /** @param {AbortSignal} signal */
  async function refresh(signal) {
    const waiting = index && !shownOutage() ? `index=${index}&wait=${WAIT}` : '';
    /** @type {Outage | null} */
    let outage = null;
    let next = 0;
    const answers = new Map();
    const get = async (/** @type {string} */ path, parameters = '') => {
      const answer = await read(path, signal, parameters, shown?.answers.get(path));
      answers.set(path, answer);
      outage ??= answer.outage;
      return answer;
    };
    const watch = async (/** @type {string} */ path) => {
      const answer = await get(path, waiting);
      next = answer.index;
      return answer;
    };
    const data = await load({ watch, get, signal });
    signal.throwIfAborted();
    shown = { data, answers };
    index = next;
    outage ??= clusterOutage();
    if (!outage) freshness.refreshedAt = Date.now();
    setOutage('view', outage);
    expectRefresh(CURRENT_MS);
    view.redraw();
  }

  /**
   * @param {unknown} error
   * @param {AbortSignal} signal
   */
  async function refused(error, signal) {
    clearTimeout(watchdog);
    shown = null;
    freshness.refreshedAt = Date.now();
    setOutage('view', null);
    const refusal = error instanceof Refusal ? error : null;
    if (refusal?.reason === 'unknown-token') await renew();
    view.fail(error);
    for (let pauses = 0; pauses < DENIED_PAUSES && !signal.aborted; pauses++) {
      await pause(POLL_MS, signal);
      if (!refusal?.missing || (await hasGained(refusal.missing))) break;
    }
    expectRefresh(CURRENT_MS);
  }

  view.redraw = () => shown && view.show(draw(shown.data));
  view.again = () => {
    index = 0;
    turn.abort();
  };
  const onOutage = () => {
    // What is on the page stays out of date after the outage, until it has been read again.
    if (shown && clusterOutage()) setOutage('view', clusterOutage());
    view.redraw();
  };
  const onVisibility = () => {
    view.again();
    expectRefresh(Math.max(CATCH_UP_MS, freshness.refreshedAt + CURRENT_MS - Date.now()));
  };
  addEventListener('outage', onOutage, { signal: view.signal });
  document.addEventListener('visibilitychange', onVisibility, { signal: view.signal });

  expectRefresh(CURRENT_MS);
  while (!view.signal.aborted) {
    await untilVisible(view.signal);
    turn = new AbortController();
    const signal = AbortSignal.any([turn.signal, view.signal]);
    try {
      await refresh(signal);
      await pause(index && !shownOutage() ? PAUSE_MS : POLL_MS, signal);
    } catch (error) {
      index = 0;
      if (signal.aborted) continue;
      if (isTransient(error)) {
        clearTimeout(watchdog);
        failed(/** @type {Refusal} */ (error));
        await pause(POLL_MS, signal);
      } else {
        await refused(error, signal);
      }
    }
  }
}
