/** The linked datacenter that the current view shows. It is the parameter `dc` of the address. */

/** The views that need only routes which cross links. They change nothing there, because its history stays there. */
export const LINKED_VIEWS = ['services', 'instance', 'hosts', 'keys'];

/** An empty name stands for the datacenter of this node. */
export const linked = { name: '' };
