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

  // An agent returns the response that it has cached in an earlier outage.
  await visit.page.goto(`${cluster.nodes[0].http}/ui/#/hosts/`);
  await visit.heading(/ \d+ hosts (is|are) /);
  const isHostList = ({ pathname }) => pathname.endsWith('/cluster/nodes');
  const headers = { 'X-Consul-Index': '1', 'X-Consul-KnownLeader': 'false', 'X-Consul-LastContact': '3600000' };
  await visit.page.route(isHostList, (route) => route.fulfill({ json: [], headers }));
  // The second response shows that the page has drawn the first one.
  const isCached = (response) => response.headers()['x-consul-index'] === '1' && isHostList(new URL(response.url()));
  for (let count = 0; count < 2; count++) await visit.page.waitForResponse(isCached);
  await visit.page.getByRole('row', { name: /^Unknown n3/ }).waitFor();
  await visit.page.unrouteAll({ behavior: 'wait' });
  await visit.close();
  await context.close();
}
