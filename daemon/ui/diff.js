/** The difference between two texts, line by line. */

import { h, plural } from './dom.js';

/** Above this number of comparisons, all lines in question count as replaced. */
const COMPARISONS_MAX = 1_000_000;

/**
 * @param {string[]} a
 * @param {string[]} b
 * @returns {[kind: 'same' | 'old' | 'new', line: string][]}
 */
export function compare(a, b) {
  let start = 0;
  while (start < a.length && start < b.length && a[start] === b[start]) start++;
  let end = 0;
  while (end < a.length - start && end < b.length - start && a.at(-1 - end) === b.at(-1 - end)) end++;
  const before = a.slice(start, a.length - end);
  const after = b.slice(start, b.length - end);
  const width = after.length + 1;
  const isLong = before.length * after.length > COMPARISONS_MAX;
  // The length of the longest common part of the rests, from each pair of lines on.
  const shared = new Uint32Array(isLong ? 0 : (before.length + 1) * width);
  if (!isLong) {
    for (let i = before.length - 1; i >= 0; i--) {
      for (let j = after.length - 1; j >= 0; j--) {
        const next = (i + 1) * width + j;
        shared[i * width + j] =
          before[i] === after[j] ? shared[next + 1] + 1 : Math.max(shared[next], shared[i * width + j + 1]);
      }
    }
  }
  /** @type {[kind: 'same' | 'old' | 'new', line: string][]} */
  const lines = a.slice(0, start).map((line) => ['same', line]);
  let [i, j] = [0, 0];
  while (i < before.length || j < after.length) {
    if (!isLong && i < before.length && j < after.length && before[i] === after[j]) {
      lines.push(['same', before[i]]);
      i++;
      j++;
    } else if (
      i < before.length &&
      (isLong || j === after.length || shared[(i + 1) * width + j] >= shared[i * width + j + 1])
    ) {
      lines.push(['old', before[i++]]);
    } else {
      lines.push(['new', after[j++]]);
    }
  }
  for (const line of a.slice(a.length - end)) lines.push(['same', line]);
  return lines;
}

/** The number of unchanged lines that are shown beside each change. */
const BESIDE = 3;

/**
 * Shows what went and what came, with the lines beside it.
 *
 * @param {string} before
 * @param {string} after
 * @param {string} about
 */
export function diff(before, after, about) {
  const tags = { same: 'span', old: 'del', new: 'ins' };
  const lines = compare(before.split('\n'), after.split('\n'));
  const isNear = lines.map(() => false);
  for (const [at, [kind]] of lines.entries()) {
    if (kind !== 'same') isNear.fill(true, Math.max(0, at - BESIDE), at + BESIDE + 1);
  }
  const shown = lines.flatMap(([kind, line], at) => {
    // Lines that differ only in their endings would look the same.
    const text = kind === 'same' ? line : line.replaceAll('\r', '␍');
    if (isNear[at]) return [h(`span.${kind}`, {}, h(tags[kind], {}, text))];
    if (at > 0 && !isNear[at - 1]) return [];
    const end = isNear.indexOf(true, at);
    const count = (end < 0 ? lines.length : end) - at;
    return [h('span.gap', {}, `${plural(count, 'unchanged line')}`)];
  });
  return h('pre.diff', { tabindex: 0, role: 'region', 'aria-label': about }, shown);
}
