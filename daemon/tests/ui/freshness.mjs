import assert from 'node:assert/strict';
import { Visit, newContext } from './support.mjs';

/** The responses of a proxy in front of a healthy node. */
const FAILURES = [
  { status: 429, body: 'slow down' },
  { status: 200, contentType: 'text/html', body: '<h1>Please log in to the gateway</h1>' },
];

export async function freshness(cluster, browser) {
  const context = await newContext(browser);
  const visit = await Visit.open(context, `${cluster.nodes[0].http}/ui/#/hosts/n2`, { mayFail: true });
  const healthy = visit.page.locator('main .good').first();
  const isImpact = ({ pathname }) => pathname.includes('/restart-impact/');
  for (const response of FAILURES) {
    await healthy.waitFor();
    // Only a minor request of the view fails.
    await visit.page.route(isImpact, (route) => route.fulfill(response));
    await visit.text(/^No current data since/);
    await visit.text('The impact is unknown without current data.');
    assert.equal(await healthy.count(), 0);
    await visit.page.unrouteAll({ behavior: 'wait' });
  }
  await visit.text('stays available on the other servers.');
  await visit.close();
  await context.close();
}
