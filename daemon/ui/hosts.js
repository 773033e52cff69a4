/** All hosts. Members of the cluster come first, with their role. */

import { read, session } from './api.js';
import { h, link, plural, state, steady, table, title } from './dom.js';
import { live } from './live.js';
import { allProblems } from './overview.js';
import { may } from './sign_in.js';

/**
 * The members of the cluster by name, or none if the visitor may not see them.
 *
 * @param {AbortSignal} signal
 */
export async function members(signal) {
  /** @type {Map<string, ClusterStatus['members'][0]>} */
  const found = new Map();
  if (!(await may('operator', 'read'))) return { found, failure_tolerance: 0 };
  const status = /** @type {ClusterStatus} */ ((await read('cluster/status', signal)).data);
  for (const member of status.members) found.set(member.name, member);
  return { found, failure_tolerance: status.failure_tolerance };
}

/** @param {string} status */
export function condition(status) {
  if (status === 'critical') return state('bad', 'Fails');
  return status === 'warning' ? state('warn', 'Warns') : state('good', 'Works');
}

/**
 * Lists checks, the failing ones first.
 *
 * @param {Check[]} checks
 */
export function checkTable(checks) {
  const rank = (/** @type {Check} */ { Status }) => ['critical', 'warning', 'passing'].indexOf(Status);
  const row = (/** @type {Check} */ { CheckID, Name, Status, Output, Notes, ServiceName }) => ({
    key: CheckID,
    cells: [
      condition(Status),
      [`${ServiceName || 'Host'}: ${Name || CheckID}`, [Notes, Output].map((text) => text && h('span.said', {}, text))],
    ],
  });
  return table('Checks', [['State', 'narrow'], ['Check']], [...checks].sort((a, b) => rank(a) - rank(b)).map(row));
}

/** @param {Problem} problem */
const isDown = ({ reason }) => reason === 'member_down';

/** @param {View} view */
export function hosts(view) {
  const order = steady((/** @type {HostRow} */ host) => host.name);
  live(
    view,
    () => 'cluster/nodes',
    async (/** @type {HostRow[]} */ data) => {
      const [{ found }, problems] = await Promise.all([members(view.signal), allProblems(view.signal)]);
      const ofHosts = problems.filter(({ kind }) => kind !== 'service');
      // The worst problem of a host comes first.
      const bad = new Map(ofHosts.reverse().map((it) => [it.name, isDown(it) ? 'critical' : it.severity]));
      const rank = (/** @type {HostRow} */ host) => (bad.has(host.name) ? 0 : found.has(host.name) ? 1 : 2);
      const rows = order([...data].sort((a, b) => rank(a) - rank(b)));
      const failing = data.filter((host) => bad.has(host.name)).length;
      const works = data.length === 1 ? 'The only host works' : `All ${plural(data.length, 'host')} work`;
      const all = session.outage ? 'The health of hosts is unknown' : works;
      const some = `${failing} of ${plural(data.length, 'host')} ${failing === 1 ? 'has' : 'have'} a problem`;
      const shown = rows.map((host) => ({
        key: host.name,
        cells: [
          session.outage && !bad.has(host.name) ? state('warn', 'Unknown') : condition(bad.get(host.name) ?? 'passing'),
          link('hosts', host.name),
          host.address,
          found.get(host.name)?.role ?? '',
          String(host.services),
        ],
      }));
      view.show(
        title(data.length === 0 ? 'You may not see any host' : failing ? some : all),
        data.length === 0 && h('p', {}, link('access', '', 'Sign in'), ' with a token that may read hosts.'),
        shown.length > 0 &&
          table(
            'Hosts',
            [['State', 'narrow'], ['Host'], ['Address', 'wide'], ['Role', 'wide'], ['Services', 'number']],
            shown,
          ),
      );
    },
  );
}
