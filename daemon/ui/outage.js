/** Says why the page has no current data: in the line at the top, or in place of a view. */

import { Refusal } from './api.js';
import { linked } from './datacenter.js';
import { find, h, linkPolicyNote, title, update } from './dom.js';
import { freshness, shownOutage } from './freshness.js';
import { nextStep } from './overview.js';
import { signInOffer } from './sign_in.js';
import { exactClock } from './time.js';

/** Disables what writes while the cluster takes no changes. */
export function guardWrites() {
  for (const button of document.querySelectorAll('[data-writes]')) {
    button.toggleAttribute('disabled', freshness.cluster !== null);
  }
}

/** @type {Record<Outage['cause'], (text?: string) => Child>} */
const CAUSES = {
  silent: () => 'This node is not responding, or is waiting for a server.',
  'no-leader': () => 'The cluster has no leader, so changes are disabled.',
  'cut-off': () => [
    'This agent cannot reach a server. Runbooks: ',
    h('a', { href: 'runbooks/no-leader.md' }, 'servers are down'),
    ', ',
    h('a', { href: 'runbooks/agent-silent.md' }, 'an agent is cut off'),
    '.',
  ],
  link: (text) =>
    text
      ? `${linked.name} cannot be reached: ${text}.`
      : `${linked.name} has no leader, or the link to it is down or was removed.`,
  failure: (text) => `The last refresh has failed: ${text}.`,
};

/** Says since when the data is old. */
export function showOutage() {
  guardWrites();
  const outage = shownOutage();
  const since = outage && h('strong', {}, `No current data since ${exactClock(outage.since)}. `);
  update(find('#outage'), [outage && h('p', {}, since, CAUSES[outage.cause](outage.text), ' The page keeps trying.')]);
}

/**
 * Explains why a view cannot be drawn.
 *
 * @param {unknown} error
 * @returns {Child[]}
 */
export function failure(error) {
  if (!(error instanceof Refusal)) return [title('Unexpected error in the web UI'), h('pre', {}, String(error))];
  if (error.reason === 'silent') return [title('This node is not responding')];
  if (error.reason === 'unknown-token') return [title('The cluster does not know the token'), signInOffer()];
  if (error.status === 403) {
    const missing = error.missing && h('p', {}, 'Required permission: ', h('code', {}, error.missing), '.');
    return [title('Permission denied'), missing, linkPolicyNote(), signInOffer()];
  }
  if (linked.name && error.status >= 500) {
    const step = nextStep('', 'sudo konsulctl cluster links', 'link-down.md');
    return [title(`${linked.name} cannot be reached`), h('p', {}, error.message), step];
  }
  const isCutOff = error.reason === 'agent-cut-off';
  return [
    title('The request failed'),
    h('p', {}, error.message),
    (error.reason === 'no-leader' || isCutOff) && nextStep('start the servers that are down', '', 'no-leader.md'),
    isCutOff && nextStep('if they are running, check the connection from this host', '', 'agent-silent.md'),
  ];
}
