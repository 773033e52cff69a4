import assert from 'node:assert/strict';
import { Visit, newContext } from './support.mjs';

export async function outcomes(cluster, browser) {
  await cluster.ctl(['kv', 'put', 'queue/size', '10']);
  await cluster.ctl(['kv', 'put', 'queue/audit/last', 'x']);
  await cluster.ctl(['kv', 'forget', 'queue/audit/', '--recurse', '--always']);
  const context = await newContext(browser);
  const address = `${cluster.nodes[0].http}/ui/#/`;
  const visit = await Visit.open(context, `${address}edit/queue/size`, { mayFail: true, mayWrite: true });
  /** What a proxy does with the next write. */
  let mishap = null;
  await visit.page.route(/\/v1\/.*(cas|unchanged-since)=/, async (route) => {
    const now = mishap;
    mishap = null;
    if (!now) return route.continue();
    if (now === 'loses the response') await route.fetch();
    if (now === 'withholds the response') {
      await route.fetch();
      await cluster.ctl(['kv', 'put', 'queue/size', '20']);
    }
    return route.fulfill({ status: 502, body: 'bad gateway' });
  });

  await visit.page.getByRole('textbox', { name: 'Value' }).fill('20');
  mishap = 'loses the request';
  await visit.click('Save');
  await visit.text('Not saved so far: bad gateway, and a new read does not show the change.');
  mishap = 'loses the response';
  await visit.click('Save');
  await visit.text('“queue/size” saved. The request seemed to fail, but a new read shows the change.');
  await visit.heading(/^size$/);
  assert.equal(await cluster.ctl(['kv', 'get', 'queue/size']), '20');

  const save = async (value, next) => {
    await visit.click('Edit');
    await visit.page.getByRole('textbox', { name: 'Value' }).fill(value);
    mishap = next;
    await visit.click('Save');
  };
  await save('30', 'loses the request');
  await visit.text('Not saved so far');
  await cluster.ctl(['kv', 'put', 'queue/size', '30']);
  await visit.text('“queue/size” saved. The request has arrived late.');
  await visit.page.getByRole('region', { name: 'Value', exact: true }).getByText('30').waitFor();
  await save('40', 'withholds the response');
  await visit.text('“queue/size” saved. Another client has changed it since.');
  await visit.heading(/^size$/);

  await visit.page.goto(`${address}edit/queue/`);
  await visit.page.getByLabel('Full key name').fill('queue/size');
  await visit.click('Save');
  await visit.text('This key already exists');
  await visit.click('Cancel');

  // A lock that is taken after the question has appeared stops the deletion, although no name has changed.
  await visit.click('Delete prefix…');
  await visit.text('1 key cannot be restored');
  const session = JSON.parse(
    await cluster.ask('PUT', 'session/create', { Name: 'feeder', NodeChecks: [], LockDelay: '0s' }),
  ).ID;
  await cluster.ask('PUT', `kv/queue/size?acquire=${session}`, 20);
  await visit.click('Delete 2 keys');
  await visit.page.locator('#said.bad').getByText('Nothing was deleted').waitFor();
  await visit.text('“queue/size” is locked by “feeder” on n1.');
  assert.equal(await cluster.ctl(['kv', 'get', 'queue/size']), '20');
  await cluster.ask('PUT', `session/destroy/${session}`);
  await visit.page.reload();
  mishap = 'loses the response';
  await visit.click('Delete 2 keys');
  await visit.text(/2 keys deleted.*a new read shows the change/);
  await visit.click('Restore');
  await visit.text('1 key restored. The history has no value of 1 key: queue/audit/last.');
  await cluster.ask('DELETE', 'kv/queue/?recurse');
  await visit.close();
  await context.close();
}
