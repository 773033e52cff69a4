/** All services with the number of their healthy instances, those with a problem first. */

import { linked } from './datacenter.js';
import {
  button,
  h,
  link,
  partial,
  plural,
  searchField,
  sorter,
  state,
  statusFilter,
  table,
  tagList,
  title,
  unseen,
} from './dom.js';
import { shownOutage } from './freshness.js';
import { live } from './live.js';
import { clock, when } from './time.js';

/** More rows are only shown on demand. The search finds all. */
const ROWS_MAX = 50;

/** @type {[kind: StateKind, word: string][]} By rank. */
const STATES = [
  ['bad', 'Down'],
  ['warn', 'Degraded'],
  ['warn', 'Warning'],
  ['unknown', 'Not checked'],
  ['good', 'Healthy'],
];

/**
 * The counts decide, because the list of problems names a dead host, and not each service that loses an instance.
 *
 * @param {ServiceRow} service
 */
function rank({ passing, warning, critical, standby, unchecked }) {
  if (critical && !passing && !warning) return 0;
  return critical > standby ? 1 : warning ? 2 : unchecked ? 3 : 4;
}

/** @param {ServiceRow} service */
const worstStatus = ({ critical, warning }) => (critical ? 'critical' : warning ? 'warning' : 'passing');

/** @param {View} view */
export function services(view) {
  const sort = sorter(view, {
    State: rank,
    Service: ({ name }) => name,
    Healthy: ({ passing, warning }) => passing + warning,
  });
  const showAll = () => {
    view.keep({ all: 'yes' });
    view.redraw();
  };

  /** @param {Answer<ServiceRow[]>} answer */
  function draw({ data, filtered }) {
    if (data.length === 0 && filtered) return unseen('services', 'service:read');
    const { field, typed, matcher } = searchField(view, 'Search by name or tag');
    const fits = matcher();
    const status = statusFilter(view);
    const rows = data.toSorted((a, b) => rank(a) - rank(b));
    const found = sort.sorted(
      rows.filter((it) => (fits(it.name) || it.tags.some(fits)) && status.fits(worstStatus(it))),
    );
    const shown = view.query.has('all') ? found : found.slice(0, ROWS_MAX);
    return [
      title(answer(rows, filtered ? ' that you may see' : '')),
      filtered && partial('services', 'service:read'),
      rows.length === 0 && !linked.name && h('p', {}, 'Register one: ', h('code', {}, 'konsulctl services register')),
      rows.length > 0 && field,
      status.note,
      typed() && h('p.quiet', { role: 'status' }, `${found.length} of ${plural(rows.length, 'service')}`),
      shown.length > 0 && table('Services', COLUMNS, shown.map(row), sort),
      found.length > shown.length &&
        h('p.below', {}, `Showing ${shown.length}. `, button(`Show all ${found.length}`, showAll)),
    ];
  }

  return live(view, ({ watch }) => watch('cluster/services'), draw);
}

/** @type {[string, string?][]} */
const COLUMNS = [['State', 'narrow'], ['Service'], ['Healthy', 'number'], ['Tags', 'wide.one-line']];

/**
 * @param {ServiceRow[]} rows
 * @param {string} scope limits the statement to what the visitor may see
 */
function answer(rows, scope) {
  // Without a leader, the cluster records no failure, not even that of the missing nodes.
  const outage = shownOutage();
  if (outage) return `Service health has been unknown since ${clock(outage.since)}`;
  if (rows.length === 0) return 'No services are registered yet';
  const [down, degraded, warning, unchecked] = [0, 1, 2, 3].map((at) => rows.filter((it) => rank(it) === at).length);
  const are = (/** @type {number} */ count) => (count === 1 ? 'is' : 'are');
  const all = plural(rows.length, 'service') + scope;
  if (down)
    return `${down} of ${all} ${are(down)} down${degraded ? `, and ${degraded} ${are(degraded)} degraded` : ''}`;
  if (degraded) return `${degraded} of ${all} ${are(degraded)} degraded`;
  if (warning) return `${warning} of ${all} ${warning === 1 ? 'has' : 'have'} a warning`;
  if (unchecked) return `No service${scope} is failing, but ${unchecked} ${are(unchecked)} not checked`;
  return rows.length === 1 ? `The only service${scope} is healthy` : `All ${all} are healthy`;
}

/** @param {ServiceRow} service */
function row(service) {
  const { name, passing, warning, critical, standby, tags, failing_since } = service;
  const healthy = [passing + warning, passing + warning + critical].map((count) => count.toLocaleString('en'));
  const word = shownOutage() ? state('unknown', 'Unknown') : state(...STATES[rank(service)]);
  return {
    key: name,
    cells: [
      word,
      [
        link('services', name),
        rank(service) < 3 && !!failing_since && h('span.said', {}, 'since ', when(failing_since)),
      ],
      healthy.join(' of ') + (standby ? `, ${standby} on standby` : ''),
      tagList(tags),
    ],
  };
}
