/** One host, and what stops if it restarts. */

import { keyPath, read } from './api.js';
import { linked } from './datacenter.js';
import { h, link, table, title } from './dom.js';
import { checkTable, condition, members } from './hosts.js';
import { live } from './live.js';
import { allProblems, isAboutLink, problemTable } from './overview.js';
import { may } from './sign_in.js';
import { duration, parseDuration } from './time.js';

/**
 * @param {View} view
 * @param {string} name
 */
export function host(view, name) {
  const ask = async (/** @type {string} */ path) => (await read(path, view.signal)).data;
  live(
    view,
    () => keyPath('health/node', name),
    async (/** @type {Check[]} */ checks) => {
      const [catalog, everywhere, cluster, problems, mayLock] = await Promise.all([
        ask(keyPath('catalog/node-services', name)),
        ask('cluster/services'),
        members(view.signal),
        allProblems(view.signal),
        may('operator', 'read'),
      ]);
      const path = h('p.path', {}, link('hosts', '', 'Hosts'));
      if (!catalog?.Node) {
        view.show(path, title(`Host ${name} not found`), h('p', {}, 'Or you lack permission to see it.'));
        return;
      }
      if (linked.name) return view.show(path, title(name), inLinkedDatacenter(catalog, checks));
      const sessions = mayLock ? (await ask(`cluster/sessions?node=${encodeURIComponent(name)}`)).sessions : [];
      const rows = [
        ...ofCluster(name, cluster),
        ...ofServices(catalog.Services ?? [], checks, everywhere),
        ...ofLocks(sessions),
      ];
      const here = problems.filter((it) => (it.name === name && !isAboutLink(it)) || it.hosts.includes(name));
      view.show(
        path,
        title(name),
        h('p', {}, here.length === 0 && condition(checks.length ? 'passing' : 'unchecked'), ` ${catalog.Node.Address}`),
        here.length > 0 && [h('h2', {}, 'Current problems'), problemTable('Current problems', here)],
        h('h2', {}, 'If you restart this host'),
        rows.length
          ? table('Impact of a restart', [['Affected'], ['Impact']], rows)
          : h('p', {}, 'No impact: no services are registered here.'),
        !mayLock && h('p.quiet.below', {}, 'Listing its locks requires the operator:read permission.'),
        h('h2', {}, 'Checks'),
        checkTable(checks),
      );
    },
  );
}

/**
 * The impact of a restart is missing, because only that datacenter knows its servers and locks.
 *
 * @param {{ Node: Instance['Node'], Services: Instance['Service'][] | null }} catalog
 * @param {Check[]} checks
 * @returns {Child}
 */
function inLinkedDatacenter({ Node, Services }, checks) {
  const names = [...new Set((Services ?? []).map(({ Service }) => Service))];
  const rows = names.map((service) => ({ key: service, cells: [link('services', service)] }));
  return [
    h('p', {}, Node.Address),
    h('h2', {}, 'Services'),
    rows.length ? table('Services', [['Service']], rows) : h('p', {}, 'None that you may see.'),
    h('h2', {}, 'Checks'),
    checkTable(checks),
  ];
}

/**
 * @param {string} name
 * @param {Awaited<ReturnType<typeof members>>} cluster
 */
function ofCluster(name, { found, failure_tolerance }) {
  const member = found.get(name);
  if (!member) return [];
  const stops = [h('strong', {}, 'accepts no writes'), ' until this host is back.'];
  const then = failure_tolerance > 0 ? 'stays available on the other servers.' : stops;
  return [{ key: 'cluster', cells: ['The cluster', then] }];
}

/**
 * @param {Instance['Service'][]} here
 * @param {Check[]} checks
 * @param {ServiceRow[]} everywhere
 */
function ofServices(here, checks, everywhere) {
  const isHostDown = checks.some((check) => !check.ServiceID && check.Status === 'critical');
  const works = (/** @type {string} */ id) =>
    !isHostDown && !checks.some((check) => check.ServiceID === id && check.Status === 'critical');
  /** The number of working instances on this host, by service. */
  const counts = new Map(here.map(({ Service }) => [Service, 0]));
  for (const { ID, Service } of here) counts.set(Service, (counts.get(Service) ?? 0) + Number(works(ID)));
  const rows = [...counts].map(([service, count]) => {
    const all = everywhere.find((other) => other.name === service);
    const others = all ? all.passing + all.warning + (count && all.standby) - count : 0;
    const down = count ? 'goes down.' : 'is already down.';
    const up = `stays up with ${others} other ${others === 1 ? 'instance' : 'instances'}.`;
    return { service, others, then: others > 0 ? up : h('strong', {}, down) };
  });
  rows.sort((a, b) => Number(a.others > 0) - Number(b.others > 0));
  return rows.map(({ service, then }) => ({ key: `service ${service}`, cells: [link('services', service), then] }));
}

/** @param {SessionRow[]} sessions */
function ofLocks(sessions) {
  return sessions.flatMap(({ id, name, ttl, behavior, checks, locks }) =>
    locks.map(({ key }) => {
      const end = behavior === 'delete' ? 'is deleted' : 'is released';
      const cause = checks.length ? 'when a check of its session fails' : 'only when its session is ended';
      // As in Consul, a session expires after twice its TTL.
      const time = ttl ? `within ${duration(2 * parseDuration(ttl))}` : cause;
      const then = [`${end} ${time}. `, link('sessions', id, name || id), ' holds it.'];
      return { key: `lock ${key}`, cells: [['Lock ', link('keys', key, h('span.mono', {}, key))], then] };
    }),
  );
}
