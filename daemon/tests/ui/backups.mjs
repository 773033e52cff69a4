import assert from 'node:assert/strict';
import { join } from 'node:path';
import { inspect } from './inspect.mjs';
import { Visit, newContext, scratch } from './support.mjs';

export async function backups(cluster, browser) {
  const context = await newContext(browser, { bypassCSP: true });
  const visit = await Visit.open(context, `${cluster.nodes[0].http}/ui/`);
  await visit.click('no backup', 'link');
  await visit.heading('There is no backup yet');
  // The view asks again only after some seconds, but at once if it is opened again.
  const after = async (words, heading) => {
    await cluster.ctl(['snapshot', ...words, '--report']);
    await visit.click('Sessions', 'link');
    await visit.heading(/sessions/);
    await visit.click('Backups', 'link');
    await visit.heading(heading);
  };
  const archive = join(scratch, 'backup.kbs');
  await after(['save', archive], 'No backup has been tested yet');
  await after(['verify', archive], 'The last backup passed its restore test');
  const { verified } = JSON.parse(await cluster.ask('GET', 'cluster/backup'));
  assert.equal(await visit.page.locator('dd time').last().getAttribute('datetime'), verified.time);
  await inspect(visit, 'backups');
  await after(['save', join(scratch, 'later.kbs')], 'An earlier backup passed its restore test');
  await visit.text('not checked yet');

  // These are the reports of the daily job.
  const destination = { location: 's3://backups/konsul', encryption: 'age' };
  const restorable = { from: '2026-01-01T08:00:00.000Z', from_index: 1, until: '2026-01-02T09:00:00.000Z' };
  const { saved } = JSON.parse(await cluster.ask('GET', 'cluster/backup'));
  const report = { index: saved.index, bytes: saved.bytes, on_shelf: true, destination };
  await cluster.administer('PUT', 'cluster/backup', { ...report, kind: 'saved' });
  await cluster.administer('PUT', 'cluster/backup', { ...report, kind: 'verified', restorable });
  await visit.page.reload();
  await visit.text(destination.location);
  await visit.text('Encrypted with age');
  await visit.text(/from .*08:00:00 UTC to .*09:00:00 UTC/);
  await visit.close();
  await context.close();
}

export async function localBackups(cluster, browser) {
  const destination = { location: scratch, encryption: '' };
  const report = { index: 5, bytes: 900, on_shelf: true, destination };
  const restorable = { from: '2026-01-01T08:00:00.400Z', from_index: 1, until: '2026-01-01T08:00:17.000Z' };
  const observed = { location: scratch, saved_index: report.index, on_local_disk: true };
  await cluster.administer('PUT', 'cluster/backup', { ...report, kind: 'settings', settings: { destination } });
  await cluster.administer('PUT', 'cluster/backup', { ...report, kind: 'saved', observed });
  await cluster.administer('PUT', 'cluster/backup', { ...report, kind: 'saved' });
  await cluster.administer('PUT', 'cluster/backup', { ...report, kind: 'verified', restorable });
  await cluster.ctl(['acl', 'disable']);
  const context = await newContext(browser);
  const visit = await Visit.open(context, `${cluster.nodes[0].http}/ui/#/backups/`);
  await visit.text(/^on n1: from .*08:00:01 UTC to .*08:00:17 UTC/);
  await visit.text('no: each server has only its own backups there');
  await visit.text('The loss of all servers takes every backup.');
  await visit.close();
  await context.close();
}
