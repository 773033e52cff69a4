import assert from 'node:assert/strict';
import { Visit, newContext } from './support.mjs';

/** The number of files for the first visit. */
const REQUESTS_MAX = 45;

export async function failing_check(cluster, browser) {
  const check = { TTL: '1h', Status: 'passing' };
  await cluster.ask('PUT', 'agent/service/register', { Name: 'shop', Port: 8080, Check: check });
  const context = await newContext(browser);
  const visit = await Visit.open(context, `${cluster.nodes[0].http}/`);
  assert.ok(visit.page.url().endsWith('/ui/'), 'a browser is redirected');
  const requests = visit.requests.filter((url) => !url.includes('/v1/'));
  assert.ok(requests.length <= REQUESTS_MAX, requests.join(' '));
  assert.ok(!requests.some((url) => url.includes('runbook')), 'runbooks are loaded on demand');
  await visit.server(/^n\d leader Healthy\s*Lag\s*none\s*Disk\s*writable$/);
  await visit.text('No agents');

  await visit.page.getByRole('link', { name: 'Konsul dc1' }).waitFor();
  assert.match(await visit.page.title(), / – Konsul dc1$/);

  const row = visit.page.getByRole('row', { name: /shop/ });
  assert.equal(await row.count(), 0);
  await cluster.ask('PUT', 'agent/check/fail/service:shop?note=disk%20full');
  await row.getByText('disk full').waitFor();
  await row.getByText('Down', { exact: true }).waitFor();
  assert.equal(await row.locator('time').count(), 1, 'since when');
  await row.getByText('Next step: konsulctl services shop').waitFor();
  await visit.copy(row, 'konsulctl services shop');
  await row.getByRole('link', { name: 'Runbook' }).click();
  await visit.page.waitForURL('**/ui/runbooks/services-failing.md');
  const block = await visit.page.locator('.command pre').first().textContent();
  await visit.copy(visit.page, block);
  const policy = async (url) => (await fetch(url, { method: 'HEAD' })).headers.get('Content-Security-Policy');
  assert.equal(await policy(visit.page.url()), await policy(`${cluster.nodes[0].http}/ui/`));
  assert.equal((await fetch(new URL('tests/run', visit.page.url()), { method: 'HEAD' })).status, 404);
  await visit.click('Overview', 'link');
  await row.getByRole('link', { name: /shop/ }).click();
  await visit.heading('shop');
  await visit.text('Clients find 0 of 1 instance.');
  await visit.click('Overview', 'link');
  await row.waitFor();
  await cluster.ask('PUT', 'agent/check/pass/service:shop');
  await row.waitFor({ state: 'detached' });
  await visit.close();
  await context.close();
}
