import assert from 'node:assert/strict';
import { Visit, newContext } from './support.mjs';

const SERVICES = 1_000;
const KEYS = 20_000;
const ANSWER_BYTES_MAX = 256 << 10;
const STRANGE = '<img src=x onerror=alert(1)>';

export async function many(cluster, browser) {
  await cluster.registerServices(SERVICES);
  const Tags = Array.from({ length: 9 }, (_, at) => `traefik.http.routers.r${at}.rule=Host(\`${'a'.repeat(60)}\`)`);
  const register = (Service, more) =>
    cluster.ask('PUT', 'catalog/register', { Node: 'batch', Address: '10.0.0.99', Service, ...more });
  await register({ Service: 'batch-0001', Tags });
  const names = [...Array.from({ length: KEYS }, (_, at) => `full/${String(at).padStart(6, '0')}`), `full/${STRANGE}`];
  const lines = names.map((key) => `${JSON.stringify({ key, value: '/wAB', flags: 0 })}\n`);
  await cluster.ctl(['kv', 'import', '-'], lines.join(''));

  const context = await newContext(browser);
  const visit = await Visit.open(context, `${cluster.nodes[0].http}/ui/#/services/`);
  const height = () => visit.page.evaluate(() => document.documentElement.scrollHeight);
  await visit.text('traefik');
  assert.ok((await height()) < 2_500, 'fifty rows of one line each');
  if (process.env.PICTURES) await visit.page.screenshot({ path: `${process.env.PICTURES}/many.png` });
  // A service that fails is shown, wherever its place in the list is.
  const last = { Service: 'batch-0999', Tags: ['v2'] };
  await register(last, { Check: { Name: 'port', ServiceID: last.Service, Status: 'critical' } });
  await visit.page.getByRole('row', { name: /^Down batch-0999/ }).waitFor();
  await cluster.ask('PUT', 'catalog/deregister', { Node: 'batch', CheckID: 'port' });
  // The order applies to all services, also to those that are not shown yet.
  const head = visit.page.locator('th button', { hasText: 'Service' });
  const listed = () => visit.page.locator('td a', { hasText: 'batch-' }).allTextContents();
  await head.click();
  assert.equal((await listed())[0], 'batch-0000');
  await head.click();
  assert.equal((await listed())[0], 'batch-0999');
  await visit.click(/^Show all/);
  await visit.page.getByLabel('Search by name or tag').fill('batch-0999');
  await visit.text(/^1 of/);
  assert.equal(await visit.page.getByRole('row').count(), 2, 'the head and one service');

  await visit.click('batch-0999', 'link');
  await visit.heading('batch-0999');
  await visit.page.goBack();
  await visit.text(/^1 of/);
  assert.equal(await visit.page.locator('[aria-sort=descending]').textContent(), 'Service');

  const lengths = [];
  visit.page.on('response', async (answer) => {
    if (answer.url().includes('/cluster/keys/')) lengths.push((await answer.body().catch(() => '')).length);
  });
  await visit.click('Keys', 'link');
  await visit.click('full/', 'link');
  await visit.click('Next 200');
  await visit.click('000200', 'link');
  await visit.heading('000200');
  await visit.page.goBack();
  await visit.page.getByRole('link', { name: '000200', exact: true }).waitFor();
  await visit.page.getByLabel('Search by name').fill('1');
  await visit.text('of 20,001 keys. Showing the first 200.');
  await visit.page.getByLabel('Search by name').fill('<');
  await visit.click(STRANGE, 'link');
  await visit.heading(STRANGE);
  await visit.text('The value is not text.');
  assert.ok(lengths.length >= 3 && Math.max(...lengths) <= ANSWER_BYTES_MAX, String(lengths));
  await visit.close();
  await context.close();
}
