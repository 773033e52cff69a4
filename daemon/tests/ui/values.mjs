import assert from 'node:assert/strict';
import { Visit, newContext } from './support.mjs';

export async function values(cluster, browser) {
  await cluster.ctl(['kv', 'put', 'shown/password', 'first-one']);
  await cluster.ctl(['kv', 'put', 'shown/password', 'second-one']);
  await cluster.ctl(['kv', 'put', 'shown/limits', '{"id":18446744073709551615,"names":["a, {b}"],"none":{}}']);
  await cluster.ctl(['lock', 'locked/once', '--', 'true']);
  const context = await newContext(browser);
  const visit = await Visit.open(context, `${cluster.nodes[0].http}/ui/#/keys/shown/password`);
  const value = visit.page.getByRole('region', { name: 'Value', exact: true });
  await visit.text('The value may be a secret.');
  const isCovered = async () => assert.doesNotMatch(await visit.page.content(), /first-one|second-one/);
  await visit.click('Restore previous value…');
  await visit.text('Restore this value?');
  await isCovered();
  await visit.click('Reveal');
  await value.getByText('second-one').waitFor();
  await visit.click('shown', 'link');
  await visit.page.getByRole('row', { name: /^password Hidden/ }).waitFor();
  await isCovered();
  await visit.page.goto(`${cluster.nodes[0].http}/ui/#/edit/shown/password`);
  await visit.heading('Edit “password”');
  await isCovered();

  await visit.page.goto(`${cluster.nodes[0].http}/ui/#/keys/shown/limits`);
  await visit.click('Format JSON');
  await visit.text('Show as stored');
  const lines = ['{', '  "id": 18446744073709551615,', '  "names": [', '    "a, {b}"', '  ],', '  "none": {}', '}'];
  assert.equal(await value.innerText(), lines.join('\n'));

  const changed = JSON.parse(await cluster.ask('GET', 'cluster/problems?without-locks')).changes.map(({ key }) => key);
  assert.ok(changed.includes('shown/limits') && !changed.includes('locked/once'), `${changed}`);
  for (const prefix of ['shown/', 'locked/']) await cluster.ask('DELETE', `kv/${prefix}?recurse`);
  await visit.close();
  await context.close();
}
