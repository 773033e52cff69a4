/** One host, and what stops if it restarts. */

import { keyPath } from './api.js';
import { linked } from './datacenter.js';
import { h, link, partial, plural, roughKeyLink, table, tagList, title, unseen } from './dom.js';
import { shownOutage } from './freshness.js';
import { checkTable, condition, isAboutHost, statusOf } from './hosts.js';
import { live } from './live.js';
import { allProblems, problemTable } from './overview.js';
import { may } from './sign_in.js';
import { duration, parseDuration } from './time.js';

/**
 * @param {View} view
 * @param {string} name
 */
export function host(view, name) {
  /** @param {Reader} reader */
  async function load(reader) {
    const { watch, get } = reader;
    const checks = /** @type {Answer<Check[]>} */ (await watch(keyPath('health/node', name)));
    const hosts = /** @type {Answer<HostRow[]>} */ (await get('cluster/nodes'));
    const found = hosts.data.find((other) => other.name.toLowerCase() === name.toLowerCase());
    if (!found) return { isHidden: hosts.filtered && checks.filtered };
    const [problems, rest] = await Promise.all([
      allProblems(reader),
      linked.name ? get(keyPath('catalog/node-services', found.name)).then(ofLinkedHost) : loadImpact(reader, found),
    ]);
    return { found, checks, problems, rest };
  }

  return live(view, load, (data) => {
    const path = h('p.path', {}, link('hosts', '', 'Hosts'));
    if (!data.found) return [path, data.isHidden ? unseen(name, 'node:read') : title(`Host ${name} not found`)];
    const { found, checks, problems, rest } = data;
    const own = problems.filter((it) => isAboutHost(it) && it.name === found.name);
    const here = problems.filter((it) => own.includes(it) || it.hosts.includes(found.name));
    const apps = found.apps ? tagList(found.apps) : 'none';
    return [
      path,
      title(found.name),
      h('p', {}, condition(statusOf(found, own)), ` ${found.address}`),
      found.kind === 'agent' && h('p', {}, 'Granted applications: ', apps),
      here.length > 0 && [h('h2', {}, 'Problems'), problemTable('Problems', here)],
      rest(),
      h('h2', {}, 'Checks'),
      checks.filtered && partial('checks', 'node:read and service:read'),
      checks.data.length ? checkTable(checks.data) : !checks.filtered && h('p', {}, 'This host has no checks.'),
    ];
  });
}

/**
 * The impact of a restart is missing, because only that datacenter knows its servers and locks.
 *
 * @param {Answer<{ Services: Instance['Service'][] | null } | null>} catalog
 * @returns {() => Child}
 */
const ofLinkedHost =
  ({ data, filtered }) =>
  () => {
    const names = [...new Set((data?.Services ?? []).map(({ Service }) => Service))];
    const rows = names.map((service) => ({ key: service, cells: [link('services', service)] }));
    return [
      h('h2', {}, 'Services'),
      filtered && partial('services', 'service:read'),
      rows.length ? table('Services', [['Service']], rows) : !filtered && h('p', {}, 'None.'),
    ];
  };

/**
 * Returns a function that draws the impact of a restart, as the server judges it.
 *
 * @param {Reader} reader
 * @param {HostRow} host
 * @returns {Promise<() => Child>}
 */
async function loadImpact({ get }, { name }) {
  const node = encodeURIComponent(name);
  const [impact, isOperator] = await Promise.all([get(`cluster/restart-impact/${node}`), may('operator', 'read')]);
  const { quorum, services, obstacle } = /** @type {RestartImpact} */ (impact.data);
  /** @type {SessionPage} */
  const { sessions, more } = isOperator ? (await get(`cluster/sessions?node=${node}`)).data : { sessions: [] };
  return () => {
    const heading = h('h2', {}, 'If you restart this host');
    if (shownOutage()) return [heading, h('p', {}, 'The impact is unknown without current data.')];
    const ofCluster = { key: 'cluster', cells: ['The cluster', QUORUM[quorum]()] };
    const worstFirst = services.toSorted((a, b) => b.interrupted.length - a.interrupted.length);
    return [
      heading,
      table(
        'Impact of a restart',
        [['Affected'], ['Impact']],
        [ofCluster, ...worstFirst.map(ofService), ...ofLocks(sessions)],
      ),
      obstacle && h('p.below', {}, h('code', {}, 'konsulctl reboot'), ` would wait: ${obstacle}.`),
      h(
        'div.below',
        {},
        impact.filtered && partial('services', 'service:read'),
        !isOperator && partial('locks', 'operator:read'),
        more && h('p.quiet', {}, 'The host has more sessions than this list covers.'),
      ),
    ];
  };
}

/** @type {Record<RestartImpact['quorum'], () => Child>} */
const QUORUM = {
  no_vote: () => 'stays available, because this host has no vote.',
  kept: () => 'stays available on the other servers.',
  lost: () => [h('strong', {}, 'accepts no writes'), ' until this host is back.'],
  at_risk: () => [h('strong', {}, 'is at risk,'), ' because a server accepts no new connections.'],
  unknown: () => [h('strong', {}, 'may stop.'), ' No leader knows which voters are healthy.'],
};

/** @param {RestartImpact['services'][number]} service */
function ofService({ name, others, interrupted }) {
  const up = `stays up with ${plural(others, 'other instance')}`;
  /** @type {Child} */
  let then = others ? `${up}.` : 'is already down.';
  if (interrupted.includes(name)) then = h('strong', {}, others ? 'has no passing instance left.' : 'goes down.');
  else if (interrupted.length) then = [`${up}, but `, h('strong', {}, `loses ${interrupted.join(', ')}.`)];
  return { key: `service ${name}`, cells: [link('services', name), then] };
}

/** @param {SessionRow[]} sessions */
function ofLocks(sessions) {
  return sessions.flatMap(({ id, name, ttl, behavior, checks, locks }) =>
    locks.map(({ key }) => {
      // As in Consul, a session expires after twice its TTL.
      const ends = [
        checks.length > 0 && `as soon as ${checks.join(' or ')} fails, which takes seconds on a stopped host`,
        ttl && `within ${duration(2 * parseDuration(ttl))}`,
      ].filter(Boolean);
      const end = `${behavior === 'delete' ? 'is deleted' : 'is lost'} ${ends.join(', or else ') || 'only when its session is ended'}. `;
      const lock = key === '<hidden>' ? key : roughKeyLink(key);
      const then = [end, link('sessions', id, name || id), ' holds it.'];
      return { key: `lock ${id} ${key}`, cells: [['Lock ', h('span.mono', {}, lock)], then] };
    }),
  );
}
