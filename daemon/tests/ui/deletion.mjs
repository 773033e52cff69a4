import assert from 'node:assert/strict';
import { Visit, newContext } from './support.mjs';

/** The API sends the old values of at most 1,000 keys at once. */
const KEYS = 1_100;
const counted = (count) => `${count.toLocaleString('en')} keys`;

export async function deletion(cluster, browser) {
  const lines = Array.from({ length: KEYS }, (_, at) => {
    const value = Buffer.from([at, 255, 0, 10]).toString('base64');
    return `{"key":"app/many/${at}","value":"${value}","flags":${18446744073709551615n - BigInt(at)}}\n`;
  });
  await cluster.ctl(['kv', 'import', '-'], lines.join(''));
  const before = await cluster.ctl(['kv', 'export', 'app/many/']);
  const session = JSON.parse(await cluster.ask('PUT', 'session/create', { Name: 'shop worker', NodeChecks: [] })).ID;
  await cluster.ask('PUT', `kv/app/many/lock?acquire=${session}`, 'held');

  const context = await newContext(browser);
  const visit = await Visit.open(context, `${cluster.nodes[0].http}/ui/#/keys/app/many/`);
  await visit.click('Delete prefix…');
  await visit.heading(`Delete the prefix “many/” with ${counted(KEYS + 1)}?`);
  await visit.text('“app/many/lock” is locked by “shop worker” on n1.');
  visit.mayWrite = true;
  await visit.click(`Delete ${counted(KEYS + 1)}`);
  await visit.text('Type app/many/ to confirm.');
  const confirm = () => visit.page.getByLabel('To confirm, type app/many/').fill('app/many/');
  await confirm();
  // The visitor has not seen this key. Its name is not UTF-8.
  await cluster.ask('PUT', 'kv/app/many/%FF', 'new');
  await visit.click(/^Delete [\d,]+ keys$/);
  await visit.heading(`Delete the prefix “many/” with ${counted(KEYS + 2)}?`);
  await visit.text('Nothing was deleted, because another client has just changed this.');
  await visit.click(`Delete ${counted(KEYS + 2)}`);
  await visit.text(`${counted(KEYS + 2)} deleted.`);
  assert.equal(await cluster.ctl(['kv', 'export', 'app/many/']), '');

  await visit.click('Restore');
  await visit.text(`${counted(KEYS + 2)} restored.`);
  assert.equal(await cluster.ask('GET', 'kv/app/many/%FF?raw'), '"new"');
  await Promise.all(['lock', '%FF'].map((name) => cluster.ask('DELETE', `kv/app/many/${name}`)));
  assert.equal(await cluster.ctl(['kv', 'export', 'app/many/']), before);
  await cluster.ask('PUT', `session/destroy/${session}`);
  await visit.click('Overview', 'link');
  await visit.page.getByRole('row', { name: `${counted(KEYS + 2)} in app/many/ deleted` }).waitFor();
  await visit.close();
  await context.close();
}
