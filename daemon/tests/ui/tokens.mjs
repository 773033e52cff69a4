import assert from 'node:assert/strict';
import { inspect } from './inspect.mjs';
import { Visit, newContext } from './support.mjs';

const RULES = 'key_prefix "billing/" { policy = "write" }';

export async function tokens(cluster, browser) {
  const create = (description, ...words) =>
    cluster.ctl(['acl', 'token', 'create', '--description', description, ...words]);
  await cluster.ctl(['acl', 'enable']);
  await cluster.ctl(['acl', 'policy', 'write', 'billing', '-'], RULES);
  await cluster.ctl(
    ['acl', 'role', 'write', '-'],
    JSON.stringify({ Name: 'accounting', Policies: [{ Name: 'billing' }] }),
  );
  const secrets = [await create('invoices', '--policy', 'billing'), await create('ledger', '--role', 'accounting')];
  const own = await create('operator', '--policy', 'global-management');

  const context = await newContext(browser, { bypassCSP: true });
  const visit = await Visit.open(context, `${cluster.nodes[0].http}/ui/#/access/`);
  const bodies = [];
  visit.page.on(
    'response',
    (response) => response.url().includes('/v1/acl/') && bodies.push(response.text().catch(() => '')),
  );
  await visit.signIn(own);
  await visit.click('All tokens and policies', 'link');
  const rows = visit.page.getByRole('table', { name: 'Tokens' }).locator('tbody tr');
  await rows.filter({ hasText: /^ledger.*role accounting$/ }).waitFor();
  await rows.filter({ hasText: /^operator.*global-management$/ }).waitFor();
  await inspect(visit, 'tokens');
  assert.ok(!(await visit.page.content()).includes(own));
  await visit.page.getByLabel('Search tokens').fill('INVOICES');
  assert.equal(await rows.count(), 1);

  await rows.getByRole('link', { name: 'billing' }).click();
  await visit.heading('Policy billing');
  assert.equal(await visit.page.getByRole('region', { name: 'Rules' }).textContent(), RULES);
  const holders = (await rows.allTextContents()).map((text) => /^(invoices|ledger)/.exec(text)?.[0]);
  assert.deepEqual(holders.sort(), ['invoices', 'ledger']);
  await inspect(visit, 'policy');
  const received = (await Promise.all(bodies)).join();
  assert.ok(received.includes('invoices') && !secrets.some((secret) => received.includes(secret)));

  // An operator who may read neither this key nor a host, not even on localhost.
  await cluster.ctl(['acl', 'enable', '--anonymous', 'none']);
  await cluster.ctl(['acl', 'policy', 'write', 'on-call', '-'], 'operator = "read"');
  const onCall = await create('on-call', '--policy', 'on-call');
  cluster.token = own;
  const id = JSON.parse(await cluster.ask('PUT', 'session/create', { Name: 'payroll' })).ID;
  await cluster.ask('PUT', `kv/billing/payroll?acquire=${id}`, 'held');
  const limited = await Visit.open(await newContext(browser), `${cluster.nodes[0].http}/ui/#/access/`);
  await limited.signIn(onCall);
  await limited.click('Sessions', 'link');
  await limited.page.getByRole('row', { name: /^payroll on .*<hidden>$/ }).waitFor();
  await limited.page.goto(`${cluster.nodes[0].http}/ui/#/services/consul`);
  await limited.heading('No permission to see consul');
  await limited.close();
  await limited.page.context().close();
  await cluster.ask('PUT', `session/destroy/${id}`);
  cluster.token = undefined;
  await cluster.ctl(['acl', 'enable', '--anonymous', 'local']);
  await visit.close();
  await context.close();
  await cluster.ctl(['acl', 'disable']);
}
