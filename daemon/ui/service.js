/** One service: which instances clients get, and why they do not get the others. */

import { ask } from './api.js';
import { linked } from './datacenter.js';
import { button, h, link, partial, plural, sorter, steady, table, tagList, title, unseen, writes } from './dom.js';
import { shownOutage } from './freshness.js';
import { endpoint, instanceAddress, instancesPath, isLeftOut, isStandby, since, usage } from './instance.js';
import { live } from './live.js';
import { may } from './sign_in.js';
import { write } from './write.js';

/** The cluster itself registers its servers as this service. */
const SERVERS = 'consul';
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
  const sort = sorter(view, { Instance: idOf, State: (instance) => Number(!isLeftOut(instance)) });
  /** The instance whose removal has to be confirmed. */
  let asked = '';

  /** @param {Instance} instance */
  async function remove(instance) {
    const { Node, Service } = instance;
    const what = `${Service.ID} on ${Node.Node}`;
    const body = JSON.stringify({ Node: Node.Node, ServiceID: Service.ID });
    const current = async () => /** @type {Instance[]} */ ((await ask(`${instancesPath(name)}&consistent`)).data);
    await write({
      progress: `Removing ${what}`,
      done: () => `Removed ${what}.`,
      failed: 'Not removed',
      send: async () => (await ask('catalog/deregister', { method: 'PUT', body })).data,
      isDone: async () => !(await current()).some((other) => idOf(other) === idOf(instance)),
    });
    asked = '';
    view.again();
  }

  /** @param {Instance} instance */
  function removal(instance) {
    const set = (/** @type {string} */ id) => () => {
      asked = id;
      view.redraw();
    };
    if (asked !== idOf(instance)) return writes('Remove this instance…', set(idOf(instance)));
    return h(
      'div.box.bad',
      { tabindex: -1 },
      h('p', {}, 'Remove it from the catalog? If a file defines it, it returns after systemctl reload konsul.'),
      h(
        'div.actions',
        {},
        writes('Remove', () => remove(instance), 'bad'),
        button('Cancel', set('')),
      ),
    );
  }

  /**
   * @param {Instance} instance
   * @param {boolean} mayRemove
   */
  function row(instance, mayRemove) {
    const { Node, Service, Checks } = instance;
    // Without a check, a dead instance is never excluded.
    const isRemovable = isLeftOut(instance) ? !isStandby(instance) : !Checks.some((check) => check.ServiceID);
    const failing = Checks.filter((check) => check.Status !== 'passing');
    const passing = Checks.length - failing.length;
    const rest = passing ? `${plural(passing, 'check')} passing` : 'No passing checks';
    return {
      key: idOf(instance),
      cells: [
        [usage(instance), since(instance)],
        [
          h('a', { href: instanceAddress(instance) }, `${Service.ID} on ${Node.Node}`),
          ` ${endpoint(instance)} `,
          tagList(Service.Tags),
          ...(isStandby(instance) ? [h('p', {}, 'Waiting for its lock.')] : failing.map(reason)),
          !isStandby(instance) &&
            h('span.said', {}, Checks.length ? [rest, shownOutage() && ' when last seen'] : 'No health checks'),
          isRemovable && mayRemove && removal(instance),
        ],
      ],
    };
  }

  /** @param {Reader} reader */
  async function load({ watch }) {
    const { data, filtered } = /** @type {Answer<Instance[]>} */ (await watch(instancesPath(name)));
    const mayRemove = name !== SERVERS && (await may('service', 'write', name));
    if (!data.some((instance) => idOf(instance) === asked)) asked = '';
    return { instances: order(data.sort((a, b) => Number(isLeftOut(b)) - Number(isLeftOut(a)))), filtered, mayRemove };
  }

  /** @param {Awaited<ReturnType<typeof load>>} data */
  function draw({ instances, filtered, mayRemove }) {
    const path = h('p.path', {}, link('services', '', 'Services'));
    const permission = 'service:read and node:read';
    if (instances.length === 0) return [path, filtered ? unseen(name, permission) : title(`${name} is not registered`)];
    const inUse = instances.filter((instance) => !isLeftOut(instance)).length;
    const count = `${inUse} of ${plural(instances.length, 'instance')}${filtered ? ' that you may see' : ''}`;
    const ports = [...new Set(instances.map(({ Service }) => Service.Port))].filter(Boolean);
    const port = ports.length === 1 && ` port ${ports[0]}`;
    const { domain } = document.documentElement.dataset;
    const dns = domain && h('code', {}, [name, 'service', linked.name, domain].filter(Boolean).join('.'));
    // An instance that has just failed must not fall off the end of a long list.
    const ordered =
      instances.length > ROWS_MAX ? instances.toSorted((a, b) => +isLeftOut(b) - +isLeftOut(a)) : instances;
    const rows = sort.sorted(ordered).slice(0, ROWS_MAX);
    return [
      path,
      title(name),
      h('p', {}, shownOutage() ? `Clients last found ${count}. ` : `Clients find ${count}. `, dns, port),
      filtered && partial('instances', permission),
      table(
        'Instances',
        [['State', 'narrow'], ['Instance']],
        rows.map((instance) => row(instance, mayRemove)),
        sort,
      ),
      instances.length > ROWS_MAX &&
        h(
          'p.quiet.below',
          {},
          `Showing ${ROWS_MAX} of them.`,
          !view.query.has('sort') && ' Excluded instances come first.',
        ),
    ];
  }

  return live(view, load, draw);
}
