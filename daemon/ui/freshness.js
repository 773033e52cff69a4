/** Knows whether the data on the page is current. Each change is announced as the event `outage`. */

import { linked } from './datacenter.js';

/**
 * `cluster` is what the last response said about this node and its leader. `view` lasts until the view has been
 * refreshed completely, which last happened at `refreshedAt`.
 *
 * @type {{ cluster: Outage | null, view: Outage | null, refreshedAt: number }}
 */
export const freshness = { cluster: null, view: null, refreshedAt: Date.now() };

/** A linked datacenter stays visible without a leader in this one. */
export const clusterOutage = () => (linked.name && freshness.cluster?.cause === 'no-leader' ? null : freshness.cluster);

/** Returns why the view may be out of date. While there is a reason, nothing is shown as healthy. */
export const shownOutage = () => clusterOutage() ?? freshness.view;

/**
 * @param {'cluster' | 'view'} source
 * @param {Outage | null} outage
 */
export function setOutage(source, outage) {
  const before = freshness[source];
  if (before?.cause === outage?.cause) return;
  freshness[source] = outage && { ...outage, since: Math.min(outage.since, before?.since ?? Infinity) };
  dispatchEvent(new Event('outage'));
}
