import assert from 'node:assert/strict';
import { Visit, newContext } from './support.mjs';

/** All but the last one are secrets. */
const BY_LOOKS = {
  smtpPass: 'first-one',
  'ssh.key': 'first-one',
  identity: '-----BEGIN OPENSSH PRIVATE KEY-----\nfirst-one',
  broker: `amqp://shop:first-one${'x'.repeat(80)}@mq/`,
  env: 'PORT=1\nDB_PWD=first-one',
  masterkey: 'first-one',
  php: "define('DB_PASSWORD', 'first-one');",
  redis: 'requirepass first-one',
  header: 'Bearer first-one',
  stripe: 'sk_live_first-one',
  hook: 'https://hooks.slack.com/services/T0/B0/first-one',
  dsn: 'app:first-one@tcp(db:3306)/shop',
  bypass: 'http://mirror:8080',
};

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

  await Promise.all(
    Object.entries(BY_LOOKS).map(([name, text]) => cluster.ctl(['kv', 'put', `shown/${name}`, '-'], text)),
  );
  await visit.click('shown', 'link');
  for (const name of Object.keys(BY_LOOKS)) await visit.page.getByRole('link', { name, exact: true }).waitFor();
  await visit.text('http://mirror:8080');
  await isCovered();
  // Only an earlier value gives this key away.
  await cluster.ctl(['kv', 'put', 'shown/env', 'moved']);
  await visit.click('env', 'link');
  await visit.text('The value may be a secret.');
  await isCovered();

  await visit.page.goto(`${cluster.nodes[0].http}/ui/#/keys/shown/limits`);
  await visit.click('Format JSON');
  await visit.text('Show as stored');
  const lines = ['{', '  "id": 18446744073709551615,', '  "names": [', '    "a, {b}"', '  ],', '  "none": {}', '}'];
  assert.equal(await value.innerText(), lines.join('\n'));

  const changed = JSON.parse(await cluster.ask('GET', 'cluster/problems?without-locks')).changes.map(({ key }) => key);
  assert.ok(changed.some((key) => key.startsWith('shown/')) && !changed.includes('locked/once'), `${changed}`);
  for (const prefix of ['shown/', 'locked/']) await cluster.ask('DELETE', `kv/${prefix}?recurse`);
  await visit.close();
  await context.close();
}
