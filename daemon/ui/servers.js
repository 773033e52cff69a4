/** The picture of the cluster: each server with its role, lag and disk, the agents that use them, and the links. */

import { address, facts, h, link, plural, state, table } from './dom.js';
import { shownOutage } from './freshness.js';
import { duration } from './time.js';

/** @type {Record<string, string>} By the reason of a problem. */
const DISK_FAULTS = { disk_full: 'full', disk_read_only: 'read-only', disk_stalled: 'stalled' };
/** @type {Record<string, [StateKind, string]>} By the state of a link. The words are those of `konsulctl`. */
const LINK_STATES = {
  up: ['good', 'Up'],
  connecting: ['unknown', 'Connecting'],
  no_leader: ['warn', 'No leader there'],
  unreachable: ['warn', 'Unreachable'],
  removed: ['warn', 'Removed there'],
  renamed: ['warn', 'Renamed there'],
};

/**
 * @param {ClusterStatus} status
 * @param {Problem[]} problems
 */
export function picture({ members, leader, agents }, problems) {
  const ofMember = (/** @type {Member} */ member) =>
    problems.filter(({ kind, name }) => kind === 'member' && name === member.name);
  const ordered = [...members].sort((a, b) => a.name.localeCompare(b.name, 'en', { numeric: true }));
  const servers = ordered.map((member) => server(member, leader !== null, ofMember(member)));
  const count = agents ? h('a', { href: '#/hosts/?find=agent' }, plural(agents.count, 'agent')) : 'No agents';
  return h(
    'div.cluster',
    { 'data-key': 'cluster' },
    h('ul', { 'aria-label': 'Servers' }, servers),
    h('p.agents', {}, count, !!agents?.silent && [' ', state('bad', `${agents.silent} silent`)]),
  );
}

/**
 * @param {Member} member
 * @param {boolean} hasLeader
 * @param {Problem[]} problems of this member
 */
function server(member, hasLeader, problems) {
  const fault = problems.map(({ reason = '' }) => DISK_FAULTS[reason]).find(Boolean);
  const [kind, word] = health(member, hasLeader, problems);
  const role = (hasLeader && !shownOutage()) || !member.voter ? member.role : 'voter';
  // A member that keeps up with the leader has stored its entries. Nothing else shows that a disk works.
  const disk = fault ? h('strong', {}, fault) : kind === 'good' ? 'writable' : 'unknown';
  const name = [link('hosts', member.name), ' ', h(role === 'leader' ? 'span.tag.leader' : 'span.tag', {}, role)];
  return h(
    `li.${kind}`,
    { 'data-key': member.name },
    h('div.server', {}, h('p', {}, name, ' ', state(kind, word)), facts(['Lag', lag(member)], ['Disk', disk])),
  );
}

/**
 * @param {Member} member
 * @param {boolean} hasLeader
 * @param {Problem[]} problems of this member
 * @returns {[StateKind, string]}
 */
function health(member, hasLeader, problems) {
  if (problems.some(({ reason }) => reason === 'no_progress')) return ['bad', 'Stalled'];
  if (member.state === 'down') return ['bad', 'Down'];
  if (problems.some(({ severity }) => severity === 'critical')) return ['bad', 'Critical'];
  if (member.state === 'unhealthy' || problems.length) return ['warn', 'Warning'];
  if (!member.state) return ['unknown', 'Unknown'];
  if (!hasLeader) return ['unknown', 'Reachable'];
  return shownOutage() ? ['unknown', 'Unknown'] : ['good', 'Healthy'];
}

/** @param {Member} member */
function lag({ lag: entries, behind_ms, state }) {
  if (shownOutage() || entries === null || (entries === 0 && state === 'down')) return 'unknown';
  if (entries === 0) return 'none';
  const count = entries === 1 ? '1 entry' : `${entries.toLocaleString('en')} entries`;
  return behind_ms ? `${count}, ${duration(behind_ms)}` : count;
}

/** @param {LinkInfo[]} links */
export const linkTable = (links) =>
  table('Links', [['Datacenter'], ['Direction'], ['State'], ['Round-trip time', 'number.wide']], links.map(linkRow));

/** @param {LinkInfo} info */
function linkRow({ datacenter, outgoing, incoming }) {
  const direction = outgoing ? (incoming ? 'both' : 'outgoing') : 'incoming';
  const states = outgoing ? linkStates(outgoing.servers) : h('span.quiet', {}, `known only in ${datacenter}`);
  // A server keeps its last measurement while the link is down.
  const times = (outgoing?.servers ?? []).flatMap((it) => (it.state === 'up' ? (it.round_trip_ms ?? []) : []));
  const name = outgoing ? h('a', { href: address('services', '', { dc: datacenter }) }, datacenter) : datacenter;
  return { key: datacenter, cells: [name, direction, states, times.length > 0 && `${Math.min(...times)} ms`] };
}

/**
 * Names the servers only if their states differ.
 *
 * @param {LinkHealth[]} servers
 */
function linkStates(servers) {
  const states = [...new Set(servers.map((it) => it.state))];
  return states.map((name) => {
    const [kind, word] = LINK_STATES[name] ?? ['unknown', 'Unknown'];
    const names = servers.filter((it) => it.state === name).map((it) => it.server);
    return h('div', {}, state(kind, word), states.length > 1 && ` on ${names.join(', ')}`);
  });
}
