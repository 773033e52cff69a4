/** A runbook, which the node has converted to HTML. It uses no API, so it needs neither a leader nor a token. */

import { copyButton, h } from './dom.js';
import { showMenu } from './menu.js';
// This tab, too, has to drop its token when another one signs out.
import './token.js';

showMenu('runbooks', '../');
for (const block of document.querySelectorAll('pre')) {
  const text = block.textContent.trimEnd();
  const lines = text.split(/^/m).map((line) => h('span', {}, line));
  // Prompts and output must not reach a shell.
  const hasOutput = text.startsWith('$ ') || block.querySelector('.language-text');
  if (!hasOutput) block.replaceWith(h('div.command', {}, h('pre', {}, lines), copyButton(text)));
  // The columns of an output stay below their headings, so the block may scroll, also with the keyboard.
  else block.tabIndex = 0;
}
// On a phone, the cells of a row stand below each other, each with the heading of its column.
for (const cell of document.querySelectorAll('td')) {
  cell.dataset.label = cell.closest('table')?.rows[0].cells[cell.cellIndex].textContent;
}
