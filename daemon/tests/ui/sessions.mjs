import assert from 'node:assert/strict';
import { inspect } from './inspect.mjs';
import { Visit, newContext } from './support.mjs';

export async function sessions(cluster, browser) {
  const create = async (session) => JSON.parse(await cluster.ask('PUT', 'session/create', session)).ID;
  const id = await create({ Name: 'nightly', TTL: '30m', Behavior: 'delete', NodeChecks: [] });
  const other = await create({ Name: 'reports', NodeChecks: [] });
  await cluster.ask('PUT', `kv/jobs/nightly?acquire=${id}`, 'held');

  const context = await newContext(browser, { bypassCSP: true });
  const visit = await Visit.open(context, `${cluster.nodes[0].http}/ui/#/hosts/n1`);
  await visit.text('is deleted within 60 min. nightly holds it.');
  await visit.click('jobs/nightly', 'link');
  await visit.click(id, 'link');
  await visit.heading(`Session ${id}`);
  await visit.click('Sessions', 'link');
  await visit.heading('2 sessions, 1 with locks');

  const row = visit.page.getByRole('row', { name: /^nightly on n1 TTL 30m.* jobs\/nightly/ });
  const begin = () => row.getByRole('button', { name: 'End…' }).click();
  await begin();
  await visit.text('This releases 1 lock and deletes the locked keys. Another client can acquire a lock after 15 s');
  await inspect(visit, 'sessions');
  await visit.click('Cancel');
  await begin();
  visit.mayWrite = true;
  await visit.click('End session');
  await visit.text('The session “nightly” has ended.');
  await visit.heading('1 session, 0 with locks');
  const left = JSON.parse(await cluster.ask('GET', 'session/list')).map(({ ID }) => ID);
  assert.deepEqual(left, [other]);
  await cluster.ask('PUT', `session/destroy/${other}`);
  await visit.close();
  await context.close();
}
