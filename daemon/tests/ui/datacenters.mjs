import assert from 'node:assert/strict';
import { inspect } from './inspect.mjs';
import { Visit, newContext } from './support.mjs';

const LINK_POLICY = `
  node_prefix "" { policy = "read" }
  service "shop" { policy = "read" }
  service "mail" { policy = "read" }
  key_prefix "shared/" { policy = "write" }`;
const TOKEN_POLICY = `
  node_prefix "" { policy = "read" }
  service "shop" { policy = "write" }
  service "billing" { policy = "read" }
  key_prefix "" { policy = "write" }`;

export async function datacenters(cluster, browser) {
  const other = await cluster.startDatacenter('west');
  for (const Service of ['shop', 'mail', 'billing']) {
    const Check = { Name: Service, ServiceID: Service, Status: 'passing' };
    await other.ask('PUT', 'catalog/register', { Node: 'w7', Address: '10.2.0.7', Service: { Service }, Check });
  }
  await other.ctl(['kv', 'put', 'shared/color', 'blue']);
  await other.ctl(['kv', 'put', 'private/salary', '7']);
  await cluster.ctl(['cluster', 'link', '-'], await other.ctl(['cluster', 'generate-token', '--role', 'datacenter']));
  await other.ctl(['cluster', 'link-policy', 'dc1', '--set', '-'], LINK_POLICY);
  await cluster.ctl(['acl', 'enable']);
  await cluster.ctl(['acl', 'policy', 'write', 'traveller', '-'], TOKEN_POLICY);
  const token = await cluster.ctl(['acl', 'token', 'create', '--policy', 'traveller']);

  const context = await newContext(browser, { bypassCSP: true });
  const ui = `${cluster.nodes[0].http}/ui/`;
  const visit = await Visit.open(context, `${ui}#/access/`);
  const menu = visit.page.getByLabel('Datacenter');
  const listed = () => visit.page.locator('td a').allTextContents();
  await visit.signIn(token);

  // Only what both the token and the link allow is listed.
  await menu.selectOption('west');
  await visit.heading('The only service that you may see is healthy');
  assert.deepEqual(await listed(), ['shop']);
  await inspect(visit, 'linked-services');
  await visit.click('shop', 'link');
  await visit.click('shop on w7', 'link');
  await visit.click('w7', 'link');
  await visit.heading(/^w7$/);
  assert.deepEqual(await listed(), ['shop']);
  await visit.click('Hosts', 'link');
  await visit.heading('All 2 hosts are healthy');
  await visit.click('Keys', 'link');
  await visit.heading('Keys');
  assert.deepEqual(await listed(), ['shared/']);
  await visit.click('shared/', 'link');
  await visit.click('color', 'link');
  await visit.text('blue');
  assert.equal(await visit.page.locator('[data-writes]').count(), 0);
  await other.ctl(['kv', 'put', 'shared/color', 'green']);
  await visit.text('green');
  await inspect(visit, 'linked-key');

  visit.mayFail = true;
  await menu.selectOption('dc1');
  await visit.heading('Key “color” not found');
  await visit.page.goto(`${ui}west/kv/private/salary/edit`);
  await visit.heading('Permission denied');
  await visit.text('The policy of the link has to allow it, too.');
  await visit.page.goto(`${ui}dc1/nodes/n1/health-checks`);
  await visit.text('If you restart this host');
  await visit.page.goto(`${ui}west/services`);
  await visit.heading('The only service that you may see is healthy');

  // During a cut, known data stays with its time, and the own datacenter is not affected.
  await other.env('stop');
  await visit.text(/west (has no leader|cannot be reached)/);
  await visit.heading(/^Service health has been unknown since/);
  assert.deepEqual(await listed(), ['shop']);
  await inspect(visit, 'linked-cut');
  await visit.page.goto(`${ui}#/services/billing?dc=west`);
  await visit.heading('west cannot be reached');
  await inspect(visit, 'linked-unreachable');
  await visit.click('Keys', 'link');
  await menu.selectOption('dc1');
  await visit.page.getByRole('button', { name: 'New key', disabled: false }).waitFor();
  await visit.page.locator('#outage p').waitFor({ state: 'detached' });

  await visit.page.goto(`${ui}#/services/?dc=west`);
  await visit.text(/west (has no leader|cannot be reached)/);
  await other.env('start');
  await visit.heading('The only service that you may see is healthy');
  await visit.page.locator('#outage p').waitFor({ state: 'detached' });

  await cluster.ctl(['cluster', 'unlink', 'west']);
  await other.env('stop');
  await visit.click('Access', 'link');
  await menu.waitFor({ state: 'hidden' });
  await visit.close();
  await context.close();
  await cluster.ctl(['acl', 'disable']);
}
