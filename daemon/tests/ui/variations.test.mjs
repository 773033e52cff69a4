// The variations that take too long for the gate, one after the other on three servers and an agent.
import { after, before, test } from 'node:test';
import { localBackups } from './backups.mjs';
import { comparison } from './comparison.mjs';
import { EVENTS, Table } from './failures.mjs';
import { keyboard } from './keyboard.mjs';
import { lists } from './lists.mjs';
import { proxy } from './proxy.mjs';
import { ARGUMENTS, Cluster, launch, withFaults } from './support.mjs';

const TIME_LIMIT = { timeout: 900_000 };

const cluster = new Cluster(process.env.BIN);
let browser;

before(async () => {
  await cluster.start();
  await cluster.addAgent();
  // The table has dozens of tabs.
  browser = await launch({ args: [...ARGUMENTS, '--process-per-site'] });
});
after(async () => {
  await browser?.close();
  await cluster.end();
});

test('the page works behind a proxy with a path, and over HTTPS', TIME_LIMIT, () =>
  withFaults(() => proxy(cluster, browser)),
);
test('the daily jobs need only a keyboard and 360 pixels', TIME_LIMIT, () =>
  withFaults(() => keyboard(cluster, browser)),
);
test('lists count, group and filter as their headings say', TIME_LIMIT, () =>
  withFaults(() => lists(cluster, browser)),
);

test('no view stays green after a failure, and each recovers without a reload', async (t) => {
  const table = new Table(cluster);
  await withFaults(() => table.open(browser));
  for (const [name, event] of Object.entries(EVENTS)) {
    await t.test(name, TIME_LIMIT, async (t) => t.diagnostic(`all views noticed it after ${await event(table)} s`));
  }
  await table.close();
});

test('states, counts and the impact of a restart are those of konsulctl', TIME_LIMIT, () =>
  withFaults(() => comparison(cluster, browser)),
);

test('backups on the servers are shown for each server', TIME_LIMIT, () =>
  withFaults(() => localBackups(cluster, browser)),
);
