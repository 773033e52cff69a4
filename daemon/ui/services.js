/** All services with the number of their healthy instances, those with a problem first. */

import { shownOutage } from './api.js';
import { linked } from './datacenter.js';
import { button, h, link, plural, searchField, sorter, state, steady, table, tagList, title, unseen } from './dom.js';
import { live } from './live.js';
import { clock } from './time.js';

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

/** @param {View} view */
export function services(view) {
  const order = steady((/** @type {ServiceRow} */ service) => service.name);
  const search = searchField(view, 'Search by name or tag', draw);
  const sort = sorter(view, draw, {
    State: rank,
    Service: ({ name }) => name,
    Healthy: ({ passing, warning }) => passing + warning,
  });
  /** @type {ServiceRow[]} */
  let rows = [];

  function draw() {
    const fits = search.matcher();
    const found = sort.sorted(rows.filter(({ name, tags }) => fits(name) || tags.some(fits)));
    // Rows keep their places, so a service that has just failed may be far down the list.
    const byImportance = view.query.has('sort') ? found : [...found].sort((a, b) => rank(a) - rank(b));
    const chosen = new Set(view.query.has('all') ? found : byImportance.slice(0, ROWS_MAX));
    const shown = found.filter((service) => chosen.has(service));
    const showAll = () => {
      view.keep({ all: 'yes' });
      draw();
    };
    view.show(
      title(answer(rows)),
      rows.length === 0 && !linked.name && h('p', {}, 'Register one: ', h('code', {}, 'konsulctl services register')),
      rows.length > 0 && search.field,
      search.typed() && h('p.quiet', { role: 'status' }, `${found.length} of ${plural(rows.length, 'service')}`),
      shown.length > 0 && table('Services', COLUMNS, shown.map(row), sort),
      found.length > shown.length &&
        h('p.below', {}, `Showing ${shown.length}. `, button(`Show all ${found.length}`, showAll)),
    );
  }

  live(
    view,
    () => 'cluster/services',
    (/** @type {ServiceRow[]} */ data, filtered) => {
      if (data.length === 0 && filtered) return view.show(unseen('services', 'service:read'));
      rows = order(data.sort((a, b) => rank(a) - rank(b)));
      draw();
    },
  );
}

/** @type {[string, string?][]} */
const COLUMNS = [['State', 'narrow'], ['Service'], ['Healthy', 'number'], ['Tags', 'wide.one-line']];

/** @param {ServiceRow[]} rows */
function answer(rows) {
  if (rows.length === 0) return 'No services are registered yet';
  // Without a leader, the cluster records no failure, not even that of the missing nodes.
  const outage = shownOutage();
  if (outage) return `Service health has been unknown since ${clock(outage.since)}`;
  const [down, degraded] = [0, 1].map((wanted) => rows.filter((service) => rank(service) === wanted).length);
  const are = (/** @type {number} */ count) => (count === 1 ? 'is' : 'are');
  const some = (/** @type {number} */ count) => `${count} of ${plural(rows.length, 'service')} ${are(count)}`;
  if (down) return `${some(down)} down${degraded ? `, and ${degraded} ${are(degraded)} degraded` : ''}`;
  if (degraded) return `${some(degraded)} degraded`;
  const unchecked = rows.filter((service) => service.unchecked).length;
  if (unchecked) return `No service is failing, but ${unchecked} ${are(unchecked)} not checked`;
  return rows.length === 1 ? 'The only service is healthy' : `All ${plural(rows.length, 'service')} are healthy`;
}

/** @param {ServiceRow} service */
function row(service) {
  const { name, passing, warning, critical, standby, tags } = service;
  const healthy = [passing + warning, passing + warning + critical].map((count) => count.toLocaleString('en'));
  const word = shownOutage() ? state('unknown', 'Unknown') : state(...STATES[rank(service)]);
  return {
    key: name,
    cells: [
      word,
      link('services', name),
      healthy.join(' of ') + (standby ? `, ${standby} on standby` : ''),
      tagList(tags),
    ],
  };
}
