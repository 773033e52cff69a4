/** Responses that stay current: one blocking query for each visible tab, and none for a hidden one. */

import { Refusal, read, shownOutage } from './api.js';

/** A blocking query ends after this time, and then also notices that the leader is lost. */
const WAIT = '10s';
/** At most one change of the page in this time. */
const PAUSE_MS = 1_000;
/** The pause between two requests to a route without blocking queries. */
const POLL_MS = 5_000;
/** The pause between two attempts during an outage. */
export const OUTAGE_PAUSE_MS = 2_000;

/**
 * Waits, but not longer than the signal allows.
 *
 * @param {number} ms
 * @param {AbortSignal} signal
 * @returns {Promise<void>}
 */
export const pause = (ms, signal) =>
  new Promise((done) => {
    const end = () => {
      clearTimeout(timer);
      signal.removeEventListener('abort', end);
      done();
    };
    const timer = setTimeout(end, ms);
    signal.addEventListener('abort', end);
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
      done();
    };
    document.addEventListener('visibilitychange', look);
    signal.addEventListener('abort', look, { once: true });
    look();
  });

/**
 * Draws an answer, and each later one, until the view ends. Returns a function that asks again at once.
 *
 * @param {View} view
 * @param {() => string} path
 * @param {(data: any, filtered: boolean) => unknown} draw
 * @param {(error: Refusal) => unknown} [drawFailure] draws the view if its first answer is an error of the server
 */
export function live(view, path, draw, drawFailure) {
  let turn = new AbortController();
  const again = () => turn.abort();
  const hide = () => document.hidden && turn.abort();
  document.addEventListener('visibilitychange', hide, { signal: view.signal });

  const follow = async () => {
    let asked = '';
    let index = 0;
    let isDrawn = false;
    while (!view.signal.aborted) {
      await untilVisible(view.signal);
      turn = new AbortController();
      const signal = AbortSignal.any([turn.signal, view.signal]);
      const now = path();
      if (now !== asked || shownOutage()) index = 0;
      asked = now;
      try {
        const answer = await read(now, signal, index ? `index=${index}&wait=${WAIT}` : '');
        if (signal.aborted) continue;
        await draw(answer.data, answer.filtered);
        index = answer.index;
        isDrawn = true;
        await pause(shownOutage() ? OUTAGE_PAUSE_MS : index ? PAUSE_MS : POLL_MS, signal);
      } catch (error) {
        if (signal.aborted) continue;
        const isRefused = error instanceof Refusal && error.status < 500 && error.status !== 429;
        if (isRefused || !(error instanceof Refusal || error instanceof TypeError)) throw error;
        // What is on the page stays, and the line at the top names its time.
        if (!isDrawn && error instanceof Refusal && drawFailure) await drawFailure(error);
        else if (!isDrawn) view.fail(error);
        index = 0;
        await pause(OUTAGE_PAUSE_MS, signal);
      }
    }
  };
  follow().catch((error) => view.signal.aborted || view.fail(error));
  return again;
}
