/** The menu in the header. On a narrow screen, a button opens it. */

import { address, find, h, update } from './dom.js';

const ITEMS = [
  ['', 'Overview', '#/'],
  ['services', 'Services'],
  ['hosts', 'Hosts'],
  ['keys', 'Keys'],
  ['sessions', 'Sessions'],
  ['backups', 'Backups'],
  ['settings', 'Settings'],
  ['access', 'Access'],
  ['runbooks', 'Runbooks', 'runbooks/'],
];

const toggle = find('#menu');
addEventListener('click', ({ target }) => {
  toggle.ariaExpanded = String(target === toggle && toggle.ariaExpanded === 'false');
});

/**
 * @param {string} current the view to mark
 * @param {string} root the relative address of the web page
 */
export function showMenu(current, root = '') {
  const item = (/** @type {string[]} */ [view, text, href = address(view)]) =>
    h('a', { href: root + href, 'aria-current': view === current && 'page' }, text);
  update(find('nav'), ITEMS.map(item));
}
