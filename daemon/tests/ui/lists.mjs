import assert from 'node:assert/strict';
import { Visit, newContext } from './support.mjs';

async function problems(cluster, visit, ui) {
  // The host explains more problems than fit into one response.
  await cluster.registerServices(150);
  const Check = { Name: 'ping', Status: 'critical' };
  await cluster.ask('PUT', 'catalog/register', { Node: 'batch', Address: '10.0.0.99', Check });
  await visit.page.goto(`${ui}#/`);
  await visit.heading(/150 services are down$/);
  assert.equal(await visit.page.getByText(/Showing the worst/).count(), 0);
  await visit.page.goto(`${ui}DC1/services?filter=14&status=critical&sort=Name:desc`);
  await visit.text('12 of 151 services');
  assert.equal(await visit.page.locator('td a').first().textContent(), 'batch-0149');
  await cluster.ask('PUT', 'catalog/deregister', { Node: 'batch' });
}

async function changes(cluster, visit, ui) {
  const put = async (...names) => {
    for (const name of names) await cluster.ask('PUT', `kv/team/${name}`, Math.random());
  };
  for (const name of ['a', 'b', 'old']) await cluster.ctl(['kv', 'put', `team/${name}`, '1']);
  await put('a', 'b', 'c');
  await visit.page.goto(`${ui}#/changes/team/`);
  await visit.text('2 changed, 1 created');

  // One key was deleted on purpose, and then the others by mistake.
  await cluster.ask('DELETE', 'kv/team/old');
  await cluster.ask('DELETE', 'kv/team/?recurse');
  await put('b');
  await visit.page.getByRole('button', { name: 'Restore the last step' }).dblclick();
  await visit.text('2 keys restored. Skipped 1 key that had been created again: team/b.');
  assert.equal(await cluster.ask('GET', 'kv/team/?keys'), '["team/a","team/b","team/c"]');

  await visit.page.goto(`${ui}#/keys/team/a`);
  await visit.click('Clear history…');
  await visit.click('Clear history');
  await visit.page.getByRole('button', { name: 'Restore previous value…' }).first().waitFor({ state: 'detached' });
}

async function applications(cluster, visit, ui) {
  await cluster.ctl(['acl', 'enable', '--watch']);
  await cluster.ctl(['nodes', 'allow', 'n4', 'worker', 'web']);
  await visit.page.goto(`${ui}hosts`);
  await visit.page.getByRole('row', { name: /n4 Applications: web, worker/ }).waitFor();
  await visit.click('n4', 'link');
  await visit.text('Granted applications: web worker');
  await cluster.ctl(['nodes', 'withdraw', 'n4', 'worker', 'web']);
  await visit.text('Granted applications: none');

  // Watch mode lets a visitor do everything but this.
  await cluster.ask('GET', 'kv/team/a');
  await visit.click('Access', 'link');
  await visit.text(/^You can already .*administer the cluster\.$/);
  await visit.signIn(await cluster.ctl(['acl', 'token', 'create', '--management']));
  await visit.page.getByRole('row', { name: /^no token at 127\.0\.0\.1 key:read team\/a/ }).waitFor();
  await cluster.ctl(['acl', 'disable']);
}

/** A real setting needs the units of the package, so the response is made up. */
async function settings(visit, ui) {
  const stored = [
    { name: 'backup.to', value: '/mnt/copy', secret: false, host: 'n3' },
    { name: 'notify.to', value: null, secret: true },
  ];
  await visit.page.goto(`${ui}settings`);
  await visit.heading('All settings have their defaults');
  await visit.page.route('**/v1/cluster/settings*', (route) =>
    route.fulfill({ json: { source: 'cluster', settings: stored } }),
  );
  for (const name of ['backup.to /mnt/copy n3', 'notify.to set, and secret all servers']) {
    await visit.page.getByRole('row', { name }).waitFor();
  }
}

export async function lists(cluster, browser) {
  const context = await newContext(browser);
  const ui = `${cluster.nodes[0].http}/ui/`;
  const visit = await Visit.open(context, `${ui}runbooks`, { mayWrite: true, mayFail: true });
  assert.ok(visit.page.url().endsWith('/runbooks/'));
  await problems(cluster, visit, ui);
  await changes(cluster, visit, ui);
  await applications(cluster, visit, ui);
  await settings(visit, ui);
  await visit.close();
  await context.close();
}
