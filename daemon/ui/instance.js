/** One instance of a service: its address, tags and metadata, and all checks that decide whether clients get it. */

import { keyPath } from './api.js';
import { address, facts, h, link, state, tagList, title, unseen } from './dom.js';
import { checkTable } from './hosts.js';
import { live } from './live.js';
import { when } from './time.js';

/** @param {Instance} instance */
export const isLeftOut = ({ Checks }) => Checks.some((check) => check.Status === 'critical');

/** @param {Instance} instance */
export const isStandby = ({ State }) => State === 'standby';

/** @param {string} service */
export const instancesPath = (service) => keyPath('health/service', service, 'with-state');

/** @param {Instance} instance */
export function usage(instance) {
  if (isStandby(instance)) return state('unknown', 'Standby');
  if (instance.State === 'stopped') return state('bad', 'Stopped');
  if (isLeftOut(instance)) return state('bad', 'Excluded');
  return state(instance.Checks.some((check) => check.Status !== 'passing') ? 'warn' : 'good', 'In use');
}

/** @param {Instance} instance */
export const since = (instance) =>
  !!instance.FailingSince && !isStandby(instance) && h('span.said', {}, 'since ', when(instance.FailingSince));

/** @param {Instance} instance */
export function endpoint({ Node, Service }) {
  const host = Service.Address || Node.Address;
  return Service.Port ? `${host.includes(':') ? `[${host}]` : host}:${Service.Port}` : host;
}

/** @param {Instance} instance */
export const instanceAddress = ({ Node, Service }) =>
  address('instance', Service.Service, { host: Node.Node, id: Service.ID });

/** @param {Metadata} metadata */
function pairs(metadata) {
  const lines = Object.entries(metadata ?? {}).map(([name, value]) => h('div.mono', {}, `${name} = ${value}`));
  return lines.length ? lines : 'none';
}

/**
 * @param {View} view
 * @param {string} service
 */
export function instance(view, service) {
  const host = view.query.get('host');
  const id = view.query.get('id');

  /** @param {Answer<Instance[]>} answer */
  function draw({ data, filtered }) {
    const path = h('p.path', {}, link('services', '', 'Services'), ' / ', link('services', service));
    const found = data.find(({ Node, Service }) => Node.Node === host && Service.ID === id);
    if (!found && filtered) return [path, unseen('this instance', 'service:read and node:read')];
    if (!found) return [path, title('This instance is not registered')];
    const { Node, Service, Checks } = found;
    return [
      path,
      title(`${id} on ${host}`),
      facts(
        ['State', [usage(found), since(found)]],
        ['Address', endpoint(found)],
        ['Tags', Service.Tags?.length ? tagList(Service.Tags) : 'none'],
        ['Metadata', pairs(Service.Meta)],
        ['Host', link('hosts', Node.Node)],
        ['Host metadata', pairs(Node.Meta)],
      ),
      h('h2', {}, 'Checks'),
      Checks.length
        ? checkTable(Checks)
        : h('p', {}, 'No health checks: clients find this instance even if it is down.'),
    ];
  }

  return live(view, ({ watch }) => watch(instancesPath(service)), draw);
}
