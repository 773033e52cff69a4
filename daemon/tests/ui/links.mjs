import assert from 'node:assert/strict';
import { inspect } from './inspect.mjs';
import { Visit, newContext } from './support.mjs';

const link = async (from, to) =>
  from.ctl(['cluster', 'link', '-'], await to.ctl(['cluster', 'generate-token', '--role', 'datacenter']));

export async function links(cluster, browser) {
  const context = await newContext(browser, { bypassCSP: true });
  const visit = await Visit.open(context, `${cluster.nodes[0].http}/ui/`);
  const table = visit.page.getByRole('table', { name: 'Links' });
  const row = (name) => table.getByRole('row', { name }).waitFor();
  assert.equal(await table.count(), 0);

  // A host has this name, too, and must not be blamed for the link.
  const other = await cluster.startDatacenter('n2');
  await link(other, cluster);
  await visit.page.reload();
  await row('n2 incoming known only in n2');
  await link(cluster, other);
  await visit.page.reload();
  await row(/^n2 both Up \d+ ms$/);

  await other.env('stop');
  await row(/^n2 both Unreachable$/);
  const problem = visit.page.getByRole('row').filter({ hasText: 'the link to n2 is down' });
  await problem.getByText('sudo konsulctl cluster links').waitFor();
  assert.deepEqual(await problem.getByRole('link').allTextContents(), ['Runbook']);
  await inspect(visit, 'links');
  await visit.click('Hosts', 'link');
  await visit.heading('All 3 hosts are healthy');

  await cluster.ctl(['cluster', 'unlink', 'n2']);
  await visit.click('Overview', 'link');
  await visit.text('Recent changes');
  await table.waitFor({ state: 'detached' });
  await visit.close();
  await context.close();
}
