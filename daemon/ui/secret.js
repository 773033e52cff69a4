/** Hides the values of keys whose names suggest a secret, because others may see the screen. */

import { button, h } from './dom.js';

const SECRET_NAME = /passw|passphrase|secret|token|credential|private|api.?key/i;

/** The one key whose value the visitor has asked to see. */
let revealed = '';

/** @param {string} key */
export const isCovered = (key) => SECRET_NAME.test(key) && key !== revealed;

/** @param {string} key */
export const reveal = (key) => (revealed = key);

/**
 * Hides a revealed value again, unless the next view is about the same key.
 *
 * @param {string} next
 */
export function coverAllBut(next) {
  if (next !== revealed) revealed = '';
}

/**
 * Stands in for a hidden value.
 *
 * @param {View} view
 * @param {string} key
 */
export function cover(view, key) {
  const uncover = () => {
    reveal(key);
    view.redraw();
  };
  return h('p', {}, 'The value may be a secret. ', button('Reveal', uncover));
}
