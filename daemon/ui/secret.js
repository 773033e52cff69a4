/** Hides values that look like secrets, by the name of their key or by their content, because others may see the screen. */

import { button, h } from './dom.js';

/** Short words count only on their own, so that `bypass` and `keyboard` do not. */
const WORD =
  'pass_?w|pass.?phrase|secret|token|credential|private|(api|access|master).?key|(?<![a-z])(pass|pwd?)(?![a-z])';
const SECRET_NAME = new RegExp(`${WORD}|[._-]key$`, 'i');
const SECRET_TEXT = new RegExp(
  [
    'PRIVATE KEY|SECRET-KEY',
    // A member of JSON, YAML, XML or an environment file.
    `(${WORD})[\\w.-]{0,40}["']? *[:=>]`,
    // A constant of PHP.
    `define\\( *["']\\w{0,40}(${WORD})`,
    // Redis, an HTTP header, Stripe, a webhook of Slack, and a DSN of MySQL.
    'requirepass|masterauth|\\bBearer \\S|\\b[rs]k_live_|hooks\\.slack\\.com/|@(tcp|unix)\\(',
    // A URL with a password. A preview may end before the @, but a port is no password.
    '://[^/\\s:@]*:([^/\\s]*@|(?!\\d*$)[^/\\s]+$)',
  ].join('|'),
  'i',
);

/**
 * Makes `dbPass` two words.
 *
 * @param {string} text
 */
const inWords = (text) => text.replace(/([a-z])([A-Z])/g, '$1_$2');

/** The one key whose value the visitor has asked to see. */
let revealed = '';

/**
 * @param {string} key
 * @param {(string | null | undefined)[]} texts all values of the key that the view could show
 */
export const isCovered = (key, texts) =>
  key !== revealed && (SECRET_NAME.test(inWords(key)) || texts.some((text) => text && SECRET_TEXT.test(inWords(text))));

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
