/** A runbook, which the node has converted to HTML. It uses no API, so it needs neither a leader nor a token. */

import { copyButton, h } from './dom.js';
import { showMenu } from './menu.js';

showMenu('runbooks', '../');
for (const block of document.querySelectorAll('pre')) {
  const text = block.textContent.trimEnd();
  const lines = text.split(/^/m).map((line) => h('span', {}, line));
  // Prompts and output must not reach a shell.
  const hasOutput = text.startsWith('$ ') || block.querySelector('.language-text');
  if (!hasOutput) block.replaceWith(h('div.command', {}, h('pre', {}, lines), copyButton(text)));
}
