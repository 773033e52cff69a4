/** One host, and what stops if it restarts. */

import { keyPath, read } from './api.js';
import { h, link, table, title } from './dom.js';
import { checkTable, condition, members } from './hosts.js';
import { live } from './live.js';
import { allProblems, problemTable } from './overview.js';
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
        view.show(path, title(`There is no host ${name}`), h('p', {}, 'Or you may not see it.'));
        return;
      }
      const sessions = mayLock ? (await ask(`cluster/sessions?node=${encodeURIComponent(name)}`)).sessions : [];
      const rows = [
        ...ofCluster(name, cluster),
        ...ofServices(catalog.Services ?? [], checks, everywhere),
        ...ofLocks(sessions),
      ];
      const here = problems.filter((problem) => problem.name === name || problem.hosts.includes(name));
      view.show(
        path,
        title(name),
        h('p', {}, here.length === 0 && condition(checks.length ? 'passing' : 'unchecked'), ` ${catalog.Node.Address}`),
        here.length > 0 && [h('h2', {}, 'Fails now'), problemTable('Fails now', here)],
        h('h2', {}, 'If you restart this host'),
        rows.length
          ? table('What a restart of this host does', [['What'], ['Then']], rows)
          : h('p', {}, 'Nothing stops: no service is registered here.'),
        !mayLock && h('p.quiet.below', {}, 'Its locks are not listed: that needs the permission operator:read.'),
        h('h2', {}, 'Checks'),
        checkTable(checks),
      );
    },
  );
}

/**
 * @param {string} name
 * @param {Awaited<ReturnType<typeof members>>} cluster
 */
function ofCluster(name, { found, failure_tolerance }) {
  const member = found.get(name);
  if (!member) return [];
  const stops = [h('strong', {}, 'takes no changes'), ' until it is back.'];
  const then = failure_tolerance > 0 ? 'continues on the other members.' : stops;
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
    const down = count ? 'is down.' : 'is down already.';
    const up = `continues with ${others} other ${others === 1 ? 'instance' : 'instances'}.`;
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
      const then = [`${end} ${time}. `, link('sessions', id, name || id), ' holds it now.'];
      return { key: `lock ${key}`, cells: [['Lock ', link('keys', key, h('span.mono', {}, key))], then] };
    }),
  );
}
