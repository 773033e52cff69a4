// The journeys through the page, one after the other on the same cluster. Each has its own file.
import { after, before, test } from 'node:test';
import { backups } from './backups.mjs';
import { conflict } from './conflict.mjs';
import { datacenters } from './datacenters.mjs';
import { deletion } from './deletion.mjs';
import { edit } from './edit.mjs';
import { failing_check } from './failing_check.mjs';
import { freshness } from './freshness.mjs';
import { instances } from './instances.mjs';
import { links } from './links.mjs';
import { looks } from './looks.mjs';
import { many } from './many.mjs';
import { names } from './names.mjs';
import { outage } from './outage.mjs';
import { outcomes } from './outcomes.mjs';
import { permissions } from './permissions.mjs';
import { search } from './search.mjs';
import { sessions } from './sessions.mjs';
import { sign_in } from './sign_in.mjs';
import { Cluster, launch, withFaults } from './support.mjs';
import { tokens } from './tokens.mjs';
import { values } from './values.mjs';

const cluster = new Cluster(process.env.BIN);
let browser;

before(async () => {
  await cluster.start();
  browser = await launch();
});
after(async () => {
  await browser?.close();
  await cluster.end();
});

const journeys = {
  'a failing check appears with its next step, and disappears when it passes': failing_check,
  'a key is found, edited and restored': edit,
  'the second of two users who edit one key sees both values': conflict,
  'a deleted prefix is restored with the same values and flags': deletion,
  'a write without a response is settled by a new read, and a new lock stops a deletion': outcomes,
  'keys with a final slash, only dots, or raw bytes are edited and deleted': names,
  'a view whose refresh fails in part shows nothing as healthy': freshness,
  'the last backup is shown with its test': backups,
  'a link is shown with its state, and its problem is not that of a host': links,
  'every view is accessible, light and dark, and fits on a phone': looks,
  'a service on two failed hosts is "1 of 3", and an instance shows its tags, metadata and checks': instances,
  'a session is shown with its locks, and ends after a confirmation': sessions,
  'a key is found by a part of its name': search,
  'a secret is covered, JSON is formatted on demand, and a lock is not among the last changes': values,
  'many services, many keys and strange names are shown': many,
  'a draft needs permission, and buttons and denied requests follow the policies': permissions,
  'a token signs in all tabs, and buttons that would not work are missing': sign_in,
  'tokens and policies are listed, and no secret reaches the browser': tokens,
  'the menu shows what link and token allow of another datacenter, and its last data during a cut': datacenters,
  'without a majority the page shows old data with its time, accepts a token, and continues by itself': outage,
};
for (const [name, journey] of Object.entries(journeys)) {
  test(name, { timeout: 300_000 }, () => withFaults(() => journey(cluster, browser)));
}
