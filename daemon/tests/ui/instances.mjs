import assert from 'node:assert/strict';
import { inspect } from './inspect.mjs';
import { Visit, newContext } from './support.mjs';

const HOSTS = ['cart1', 'cart2', 'cart3'];

export async function instances(cluster, browser) {
  const register = (Node, Status) =>
    cluster.ask('PUT', 'catalog/register', {
      Node,
      Address: `10.0.1.${Node.at(-1)}`,
      NodeMeta: { rack: 'a4' },
      Service: { ID: 'cart #1', Service: 'cart', Port: 8080, Tags: ['v2', '<b>canary'], Meta: { version: '2.4.1' } },
      Checks: [
        { CheckID: 'ping', Name: 'ping', Status, Output: Status === 'passing' ? '0.4 ms' : 'no route to host' },
        { CheckID: 'http', Name: 'HTTP', ServiceID: 'cart #1', Status: 'passing', Output: 'GET /health: 200 OK' },
      ],
    });
  await Promise.all(HOSTS.map((host) => register(host, 'passing')));
  const context = await newContext(browser, { bypassCSP: true });
  const visit = await Visit.open(context, `${cluster.nodes[0].http}/ui/#/services/`);
  const row = (name) => visit.page.getByRole('row', { name }).waitFor();
  await row('Healthy cart 3 of 3');
  // Only the hosts fail, so the list of problems does not contain the service.
  await Promise.all(HOSTS.slice(1).map((host) => register(host, 'critical')));
  await row(/^Degraded cart since .* 1 of 3/);
  await visit.heading(/degraded$/);

  await visit.click('cart', 'link');
  await visit.click('cart #1 on cart2', 'link');
  await visit.heading('cart #1 on cart2');
  const facts = await visit.page.getByRole('definition').allTextContents();
  assert.match(facts.shift(), /^Excludedsince /);
  assert.deepEqual(facts, ['10.0.1.2:8080', 'v2 <b>canary', 'version = 2.4.1', 'cart2', 'rack = a4']);
  assert.deepEqual(await visit.page.locator('.tag').allTextContents(), ['v2', '<b>canary']);
  await row('Critical Host: ping no route to host');
  await row('Passing cart (cart #1): HTTP GET /health: 200 OK');
  await inspect(visit, 'instance');

  // A standby on a failing host cannot take over, and a ready one must not be removed.
  const waiting = {
    CheckID: 'http',
    Name: 'HTTP',
    ServiceID: 'cart #1',
    Status: 'critical',
    Output: 'waits [state=standby]',
  };
  for (const Node of HOSTS.slice(0, 2))
    await cluster.ask('PUT', 'catalog/register', { Node, SkipNodeUpdate: true, Checks: [waiting] });
  await visit.click('cart', 'link');
  await row(/^Standby cart #1 on cart1 .*Waiting for its lock\.$/);
  await row(/^Excluded since .* cart #1 on cart2 .*no route to host.*Remove this instance/);
  await visit.click('cart #1 on cart2', 'link');

  await Promise.all(HOSTS.map((Node) => cluster.ask('PUT', 'catalog/deregister', { Node })));
  await visit.heading('This instance is not registered');

  await cluster.ask('PUT', 'catalog/register', { Node: 'printer', Address: '10.0.1.9', Service: { Service: 'ipp' } });
  await visit.click('Services', 'link');
  await row('Not checked ipp');
  await visit.click('Hosts', 'link');
  await row('Not checked printer');
  await cluster.ask('PUT', 'catalog/deregister', { Node: 'printer' });
  await visit.close();
  await context.close();
}
