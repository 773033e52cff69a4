/** A runbook, which the node has converted to HTML. It uses no API, so it needs neither a leader nor a token. */

import { copyButton, h } from './dom.js';
import { showMenu } from './menu.js';

showMenu('runbooks', '../');
for (const block of document.querySelectorAll('pre')) {
  const text = block.textContent.trimEnd();
  const lines = text.split(/^/m).map((line) => h('span', {}, line));
  // A transcript also has prompts and output, which a shell must not get.
  if (!text.startsWith('$ ')) block.replaceWith(h('div.command', {}, h('pre', {}, lines), copyButton(text)));
}
