/** One service: which instances clients get, and why they do not get the others. */

import { ask } from './api.js';
import { linked } from './datacenter.js';
import { button, h, link, linkPolicyNote, plural, say, sorter, steady, table, tagList, title, writes } from './dom.js';
import { endpoint, instanceAddress, instancesPath, isLeftOut, isStandby, usage } from './instance.js';
import { live } from './live.js';
import { may } from './sign_in.js';

const ROWS_MAX = 500;

/** @param {Instance} instance */
const idOf = ({ Node, Service }) => `${Node.Node} ${Service.ID}`;

/** @param {Check} check */
const reason = ({ CheckID, Name, Status, Notes, Output }) =>
  /^_(node|service)_maintenance/.test(CheckID)
    ? h('p', {}, h('strong', {}, 'In maintenance.'), ` ${Notes}`)
    : h(
        'p',
        {},
        h('strong', {}, `${Name} ${Status === 'critical' ? 'is failing' : 'reports a warning'}.`),
        ` ${Output}`,
      );

/**
 * @param {View} view
 * @param {string} name
 */
export function service(view, name) {
  const order = steady(idOf);
  const sort = sorter(view, draw, { Instance: idOf, State: (instance) => Number(!isLeftOut(instance)) });
  /** The instance whose removal has to be confirmed. */
  let asked = '';
  /** @type {Instance[]} */
  let instances = [];
  let mayRemove = false;
  let isFiltered = false;

  /** @param {Instance} instance */
  async function remove({ Node, Service }) {
    const body = JSON.stringify({ Node: Node.Node, ServiceID: Service.ID });
    await ask('catalog/deregister', { method: 'PUT', body });
    say(`Removed ${name} on ${Node.Node}.`);
    again();
  }

  /** @param {Instance} instance */
  function removal(instance) {
    const set = (/** @type {string} */ id) => () => {
      asked = id;
      draw();
    };
    if (asked !== idOf(instance)) return writes('Remove this instance…', set(idOf(instance)));
    return h(
      'div.box.bad',
      { tabindex: -1 },
      h('p', {}, 'Remove it from the catalog? If a file defines it, it returns after systemctl reload konsul.'),
      h(
        'div.actions',
        {},
        writes('Remove', () => remove(instance).catch(view.fail), 'bad'),
        button('Cancel', set('')),
      ),
    );
  }

  /** @param {Instance} instance */
  function row(instance) {
    const { Node, Service, Checks } = instance;
    const isOut = isLeftOut(instance);
    const failing = Checks.filter((check) => check.Status !== 'passing');
    const passing = Checks.length - failing.length;
    const rest = passing ? `${plural(passing, 'check')} passing` : 'No passing checks';
    return {
      key: idOf(instance),
      cells: [
        usage(instance),
        [
          h('a', { href: instanceAddress(instance) }, `${Service.ID} on ${Node.Node}`),
          ` ${endpoint(instance)} `,
          tagList(Service.Tags),
          ...(isStandby(instance) ? [h('p', {}, 'Waiting for its lock.')] : failing.map(reason)),
          !isStandby(instance) && h('span.said', {}, Checks.length ? rest : 'No health checks'),
          isOut && !isStandby(instance) && mayRemove && removal(instance),
        ],
      ],
    };
  }

  function draw() {
    const path = h('p.path', {}, link('services', '', 'Services'));
    if (instances.length === 0) {
      const why = h('p', {}, 'Viewing a service requires service:read and node:read.');
      view.show(
        path,
        title(isFiltered ? `No permission to see ${name}` : `${name} is not registered`),
        why,
        linkPolicyNote(),
      );
      return;
    }
    const inUse = instances.filter((instance) => !isLeftOut(instance)).length;
    const ports = [...new Set(instances.map(({ Service }) => Service.Port))].filter(Boolean);
    const port = ports.length === 1 && ` port ${ports[0]}`;
    const { domain } = document.documentElement.dataset;
    const dns = domain && h('code', {}, [name, 'service', linked.name, domain].filter(Boolean).join('.'));
    view.show(
      path,
      title(name),
      h('p', {}, `Clients find ${inUse} of ${plural(instances.length, 'instance')}. `, dns, port),
      table('Instances', [['State', 'narrow'], ['Instance']], sort.sorted(instances).slice(0, ROWS_MAX).map(row), sort),
      instances.length > ROWS_MAX &&
        h(
          'p.quiet.below',
          {},
          `Showing ${ROWS_MAX} of them.`,
          !view.query.has('sort') && ' Excluded instances come first.',
        ),
    );
  }

  const again = live(
    view,
    () => instancesPath(name),
    async (/** @type {Instance[]} */ data, filtered) => {
      mayRemove = await may('service', 'write', name);
      isFiltered = filtered || (!linked.name && !(await may('node', 'read')));
      instances = order([...data].sort((a, b) => Number(isLeftOut(b)) - Number(isLeftOut(a))));
      draw();
    },
  );
}
