/** All hosts with their role and version. Those with a problem come first, then the servers. */

import { read, shownOutage } from './api.js';
import { linked } from './datacenter.js';
import { COLLATOR, h, link, linkPolicyNote, plural, searchField, sorter, state, steady, table, title } from './dom.js';
import { live } from './live.js';
import { allProblems, isAboutLink } from './overview.js';
import { may } from './sign_in.js';

/**
 * The members of the cluster by name, or none if the visitor may not see them.
 *
 * @param {AbortSignal} signal
 */
export async function members(signal) {
  /** @type {Map<string, Member>} */
  const found = new Map();
  if (!(await may('operator', 'read'))) return { found, failure_tolerance: 0 };
  const status = /** @type {ClusterStatus} */ ((await read('cluster/status', signal)).data);
  for (const member of status.members) found.set(member.name, member);
  return { found, failure_tolerance: status.failure_tolerance };
}

/**
 * @param {string} status
 * @param {string} good the word for "passing"
 */
export function condition(status, good = 'Healthy') {
  if (status === 'critical') return state('bad', 'Critical');
  if (status === 'unchecked') return state('unknown', 'Not checked');
  return status === 'warning' ? state('warn', 'Warning') : state('good', good);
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
      condition(Status, 'Passing'),
      [`${ServiceName || 'Host'}: ${Name || CheckID}`, [Notes, Output].map((text) => text && h('span.said', {}, text))],
    ],
  });
  return table('Checks', [['State', 'narrow'], ['Check']], [...checks].sort((a, b) => rank(a) - rank(b)).map(row));
}

/** @param {Problem} problem */
const isDown = ({ reason }) => reason === 'member_down';

/** @typedef {HostRow & { role: string }} Host Its `status` follows from the problems. */

const STATUSES = ['critical', 'warning', 'unknown', 'unchecked', 'passing'];
/** A request for the versions of the servers reaches each of them, so it is not repeated for each change. */
const VERSIONS_INTERVAL_MS = 10_000;

/** @type {[string, string?][]} */
const COLUMNS = [
  ['State', 'narrow'],
  ['Host'],
  ['Address', 'wide'],
  ['Role', 'wide'],
  ['Version', 'wide'],
  ['Services', 'number'],
];

/** @param {Host} host */
const hasProblem = ({ status }) => status === 'critical' || status === 'warning';

/** @param {HostRow} host */
function statusWithoutProblem({ status, unchecked }) {
  if (shownOutage()) return 'unknown';
  // Problems do not cross a link, so the checks decide there.
  return unchecked ? 'unchecked' : linked.name ? status : 'passing';
}

/** @param {Host[]} all */
function answer(all) {
  const failing = all.filter(hasProblem).length;
  if (failing) return `${failing} of ${plural(all.length, 'host')} ${failing === 1 ? 'is' : 'are'} unhealthy`;
  if (shownOutage()) return 'Host health is unknown';
  const unchecked = all.filter(({ status }) => status === 'unchecked').length;
  if (unchecked) return `No host is failing, but ${unchecked} ${unchecked === 1 ? 'is' : 'are'} not checked`;
  return all.length === 1 ? 'The only host is healthy' : `All ${plural(all.length, 'host')} are healthy`;
}

/** @param {Host} host */
function row({ name, status, address, role, version, services }) {
  const word = status === 'unknown' ? state('unknown', 'Unknown') : condition(status);
  const summary = h('span.said.phone', {}, [role, version !== 'unknown' && version].filter(Boolean).join(' '));
  return { key: name, cells: [word, [link('hosts', name), summary], address, role, version, String(services)] };
}

/** @param {View} view */
export function hosts(view) {
  const order = steady((/** @type {Host} */ host) => host.name);
  const search = searchField(view, 'Search by name, address, role or version', draw);
  const sort = sorter(view, draw, {
    State: (/** @type {Host} */ host) => STATUSES.indexOf(host.status),
    Host: (host) => host.name,
    Address: (host) => host.address,
    Role: (host) => host.role,
    Version: (host) => host.version ?? '',
    Services: (host) => host.services,
  });
  /** @type {Host[]} */
  let all = [];
  /** @type {{ name: string, version: string | null }[]} */
  let servers = [];
  let versionsAsked = 0;

  function draw() {
    if (all.length === 0) {
      const advice = h('p', {}, link('access', '', 'Sign in'), ' with a token that can read hosts.');
      return view.show(title('No permission to see hosts'), advice, linkPolicyNote());
    }
    const fits = search.matcher();
    const version = (/** @type {Host} */ host) =>
      servers.find(({ name }) => name === host.name)?.version ??
      host.version ??
      (host.kind === 'server' ? 'unknown' : '');
    const found = all
      .map((host) => ({ ...host, version: version(host) }))
      .filter((host) => [host.name, host.address, host.role, host.version].some(fits));
    view.show(
      title(answer(all)),
      search.field,
      search.typed() && h('p.quiet', { role: 'status' }, `${found.length} of ${plural(all.length, 'host')}`),
      found.length > 0 && table('Hosts', COLUMNS, sort.sorted(found).map(row), sort),
    );
  }

  /** The list does not wait for this, because a silent server delays it. */
  async function readVersions() {
    versionsAsked = Date.now();
    servers = await read('cluster/upgrade', view.signal).then(
      ({ data }) => data.members,
      () => [],
    );
    draw();
  }

  live(
    view,
    () => 'cluster/nodes',
    async (/** @type {HostRow[]} */ data) => {
      const [{ found }, problems] = await Promise.all([members(view.signal), allProblems(view.signal)]);
      const ofHosts = problems.filter((it) => it.kind !== 'service' && !isAboutLink(it));
      // The worst problem of a host comes first.
      const bad = new Map(ofHosts.reverse().map((it) => [it.name, isDown(it) ? 'critical' : it.severity]));
      const described = data.map((host) => ({
        ...host,
        status: bad.get(host.name) ?? statusWithoutProblem(host),
        role: [host.kind, !shownOutage() && found.get(host.name)?.role].filter(Boolean).join(', '),
      }));
      const rank = (/** @type {Host} */ host) => (hasProblem(host) ? 0 : found.has(host.name) ? 1 : 2);
      all = order(described.sort((a, b) => rank(a) - rank(b) || COLLATOR.compare(a.name, b.name)));
      draw();
      if (found.size && Date.now() - versionsAsked >= VERSIONS_INTERVAL_MS) readVersions();
    },
  );
}
