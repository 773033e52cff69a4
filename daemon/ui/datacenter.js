/** The linked datacenter that the current view shows. It is the parameter `dc` of the address. */

/** The views that need only routes which cross links. They change nothing there, because its history stays there. */
export const LINKED_VIEWS = ['services', 'instance', 'hosts', 'keys'];

/**
 * An empty name stands for the datacenter of this node. `heard`: when the linked one last answered with a leader.
 *
 * @type {{ name: string, outage: Outage | null, heard: number }}
 */
export const linked = { name: '', outage: null, heard: 0 };

/** @param {Outage | null} outage */
export function setLinkedOutage(outage) {
  const isNew = Boolean(outage) !== Boolean(linked.outage);
  linked.outage = outage && (linked.outage ?? outage);
  if (isNew) dispatchEvent(new Event('outage'));
}

/** @param {string} name */
export function chooseDatacenter(name) {
  if (name === linked.name) return;
  Object.assign(linked, { name, outage: null, heard: 0 });
  dispatchEvent(new Event('outage'));
}
