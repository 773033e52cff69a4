/** Times, in the time zone of the browser. */

/** @param {Intl.DateTimeFormatOptions} options */
const format = (options) => new Intl.DateTimeFormat('en-GB', options);
const CLOCK = format({ hour: '2-digit', minute: '2-digit' });
const SECONDS = format({ hour: '2-digit', minute: '2-digit', second: '2-digit', timeZoneName: 'short' });
const DAY = format({ day: 'numeric', month: 'short' });
const DAY_OF_YEAR = format({ day: 'numeric', month: 'short', year: 'numeric' });
const EXACT = format({ dateStyle: 'full', timeStyle: 'long' });

const DAY_MS = 86_400_000;

/** @param {Date} date */
const midnight = (date) => new Date(date.getFullYear(), date.getMonth(), date.getDate()).getTime();

/**
 * @param {number} ms
 * @param {Intl.DateTimeFormat} time
 */
export function clock(ms, time = CLOCK) {
  const date = new Date(ms);
  const today = new Date();
  const days = Math.round((midnight(today) - midnight(date)) / DAY_MS);
  if (days === 0) return time.format(date);
  if (days === 1) return `yesterday ${time.format(date)}`;
  const day = (date.getFullYear() === today.getFullYear() ? DAY : DAY_OF_YEAR).format(date);
  // A narrow column breaks the line only before the time of day.
  return `${day.replaceAll(' ', '\xa0')} ${time.format(date)}`;
}

/**
 * Adds the seconds and the time zone.
 *
 * @param {number} ms
 */
export const exactClock = (ms) => clock(ms, SECONDS);

/** @type {Record<string, number>} */
const UNIT_MS = { h: 3_600_000, m: 60_000, s: 1_000, ms: 1 };

/**
 * Returns the milliseconds of a duration such as `1m30s`.
 *
 * @param {string} text
 */
export const parseDuration = (text) =>
  [...text.matchAll(/([\d.]+)([^\d.]+)/g)].reduce((sum, [, count, unit]) => sum + +count * (UNIT_MS[unit] ?? 0), 0);

/**
 * Writes a duration, rounded up.
 *
 * @param {number} ms
 */
export function duration(ms) {
  if (ms < 120_000) return `${Math.ceil(ms / 1_000)}\xa0s`;
  return ms < 7_200_000 ? `${Math.ceil(ms / 60_000)}\xa0min` : `${Math.ceil(ms / 3_600_000)}\xa0h`;
}

/**
 * An element with a time, and the exact one as its title.
 *
 * @param {number | null | undefined} ms
 * @param {(ms: number) => string} written
 */
export function when(ms, written = clock) {
  if (!ms) return 'unknown';
  const made = document.createElement('time');
  made.dateTime = new Date(ms).toISOString();
  made.title = EXACT.format(ms);
  made.textContent = written(ms);
  return made;
}
