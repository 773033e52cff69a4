/** All hosts with their role and version. Those with a problem come first, then the servers. */

import { read } from './api.js';
import {
  COLLATOR,
  h,
  link,
  partial,
  plural,
  searchField,
  sorter,
  state,
  statusFilter,
  table,
  title,
  unseen,
} from './dom.js';
import { shownOutage } from './freshness.js';
import { live } from './live.js';
import { allProblems, isAboutLink } from './overview.js';
import { may } from './sign_in.js';

/**
 * @param {string} status
 * @param {string} good the word for "passing"
 */
export function condition(status, good = 'Healthy') {
  if (status === 'critical') return state('bad', 'Critical');
  if (status === 'unknown') return state('unknown', 'Unknown');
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
  const row = (/** @type {Check} */ { CheckID, Name, Status, Output, Notes, ServiceName, ServiceID }) => ({
    key: CheckID,
    cells: [
      condition(Status, 'Passing'),
      [
        `${ServiceName || 'Host'}${ServiceID === ServiceName ? '' : ` (${ServiceID})`}: ${Name || CheckID}`,
        [Notes, Output].map((text) => text && h('span.said', {}, text)),
      ],
    ],
  });
  return table('Checks', [['State', 'narrow'], ['Check']], [...checks].sort((a, b) => rank(a) - rank(b)).map(row));
}

/**
 * Returns whether a problem concerns a host itself. A service or a datacenter may have the same name.
 *
 * @param {Problem} problem
 */
export const isAboutHost = (problem) => ['host', 'member'].includes(problem.kind) && !isAboutLink(problem);

/**
 * Returns the worse of what `konsulctl nodes` and `konsulctl status` say about a host.
 *
 * @param {HostRow} host
 * @param {Problem[]} problems those about this host
 */
export function statusOf({ status, unchecked }, problems) {
  const reported = problems.map(({ reason, severity }) => (reason === 'member_down' ? 'critical' : severity));
  const failure = ['critical', 'warning'].find((bad) => [status, ...reported].includes(bad));
  return failure ?? (shownOutage() ? 'unknown' : unchecked ? 'unchecked' : 'passing');
}

/** @typedef {HostRow & { role: string, version: string }} Host Its `status` includes its problems. */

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

/**
 * @param {Host[]} all
 * @param {string} scope limits the statement to what the visitor may see
 */
function answer(all, scope) {
  const failing = all.filter(hasProblem).length;
  const count = plural(all.length, 'host') + scope;
  const outage = shownOutage();
  if (outage && !(failing && outage.cause === 'no-leader')) return 'Host health is unknown';
  if (failing) return `${failing} of ${count} ${failing === 1 ? 'is' : 'are'} unhealthy`;
  const unchecked = all.filter(({ status }) => status === 'unchecked').length;
  if (unchecked) return `No host${scope} is failing, but ${unchecked} ${unchecked === 1 ? 'is' : 'are'} not checked`;
  return all.length === 1 ? `The only host${scope} is healthy` : `All ${count} are healthy`;
}

/** @param {Host} host */
function row({ name, status, address, role, version, services, apps }) {
  const summary = h('span.said.phone', {}, [role, version !== 'unknown' && version].filter(Boolean).join(' '));
  const host = [link('hosts', name), summary, apps && h('span.said', {}, `Applications: ${apps.join(', ')}`)];
  return { key: name, cells: [condition(status), host, address, role, version, String(services)] };
}

/** @param {View} view */
export function hosts(view) {
  const sort = sorter(view, {
    State: (/** @type {Host} */ host) => STATUSES.indexOf(host.status),
    Host: (host) => host.name,
    Address: (host) => host.address,
    Role: (host) => host.role,
    Version: (host) => host.version,
    Services: (host) => host.services,
  });
  /** @type {{ name: string, version: string | null }[]} */
  let versions = [];
  let versionsAsked = 0;

  /** The list does not wait for this, because a silent server delays it. */
  async function readVersions() {
    versionsAsked = Date.now();
    versions = await read('cluster/upgrade', view.signal).then(
      ({ data }) => data.members,
      () => [],
    );
    view.redraw();
  }

  /** @param {Reader} reader */
  async function load(reader) {
    const { data, filtered } = /** @type {Answer<HostRow[]>} */ (await reader.watch('cluster/nodes'));
    const [isOperator, problems] = await Promise.all([may('operator', 'read'), allProblems(reader)]);
    /** @type {Member[]} */
    const members = isOperator ? (await reader.get('cluster/status')).data.members : [];
    if (isOperator && Date.now() - versionsAsked >= VERSIONS_INTERVAL_MS) readVersions();
    return { data, filtered, members, problems: Map.groupBy(problems.filter(isAboutHost), ({ name }) => name) };
  }

  /** @param {Awaited<ReturnType<typeof load>>} loaded */
  function draw({ data, filtered, members, problems }) {
    if (data.length === 0) return unseen('hosts', 'node:read');
    const all = data.map((host) => {
      const isIt = (/** @type {{ name: string }} */ { name }) => name === host.name;
      return {
        ...host,
        status: statusOf(host, problems.get(host.name) ?? []),
        role: [host.kind, !shownOutage() && members.find(isIt)?.role].filter(Boolean).join(', '),
        version: versions.find(isIt)?.version ?? host.version ?? (host.kind === 'server' ? 'unknown' : ''),
      };
    });
    const rank = (/** @type {Host} */ host) => (hasProblem(host) ? 0 : host.kind === 'server' ? 1 : 2);
    all.sort((a, b) => rank(a) - rank(b) || COLLATOR.compare(a.name, b.name));
    const search = searchField(view, 'Search by name, address, role, version or application');
    const fits = search.matcher();
    const status = statusFilter(view);
    const texts = (/** @type {Host} */ { name, address, role, version, apps = [] }) => [
      name,
      address,
      role,
      version,
      ...apps,
    ];
    const found = all.filter((host) => texts(host).some(fits) && status.fits(host.status));
    return [
      title(answer(all, filtered ? ' that you may see' : '')),
      filtered && partial('hosts', 'node:read'),
      search.field,
      status.note,
      search.typed() && h('p.quiet', { role: 'status' }, `${found.length} of ${plural(all.length, 'host')}`),
      found.length > 0 && table('Hosts', COLUMNS, sort.sorted(found).map(row), sort),
    ];
  }

  return live(view, load, draw);
}
