import assert from 'node:assert/strict';
import { inspect } from './inspect.mjs';
import { Visit, newContext } from './support.mjs';

export async function search(cluster, browser) {
  const keys = ['mail/eu/SMTP-relay', 'mail/sender', 'mail/us/backup_smtp', 'smtp'];
  await Promise.all(keys.map((key) => cluster.ask('PUT', `kv/${key}`, 1)));
  const context = await newContext(browser, { bypassCSP: true });
  const visit = await Visit.open(context, `${cluster.nodes[0].http}/ui/#/keys/mail/`);
  const field = visit.page.getByLabel('Search by name');
  await field.pressSequentially('smtp');
  await visit.text('2 of 3 keys');
  const found = visit.page.getByRole('table', { name: 'Search results' }).getByRole('link');
  assert.deepEqual(await found.allTextContents(), ['eu/SMTP-relay', 'us/backup_smtp']);
  assert.ok(visit.requests.filter((url) => url.includes('/v1/kv/')).length < 4, 'not for each letter');
  await inspect(visit, 'search');
  await cluster.ask('PUT', 'kv/mail/asia/smtp', 1);
  await visit.text('3 of 4 keys');

  await visit.click('us/backup_smtp', 'link');
  await visit.heading('backup_smtp');
  await visit.page.goBack();
  await visit.text('3 of 4 keys');
  await field.clear();
  await visit.page.getByRole('row', { name: 'eu/ Prefix' }).waitFor();
  await visit.close();
  await context.close();
}
