// Measures the web page in Chromium, on three servers with 1,000 services and 1,000,000 keys, and prints the times
// beside their targets. It is no test, because the times depend on the machine. It takes about three minutes, and 2 GiB
// of disk below $TMPDIR.
//
//   BIN=target/release node daemon/tests/ui/measure.mjs
//
// BIN is the directory of konsuld and konsulctl, and KEYS the number of keys, at least 2,000.
import assert from 'node:assert/strict';
import { readFileSync } from 'node:fs';
import { cpus } from 'node:os';
import { setTimeout as pause } from 'node:timers/promises';
import { fileURLToPath } from 'node:url';
import { Cluster, Visit, launch, newContext } from './support.mjs';

const { BIN = fileURLToPath(new URL('../../../target/release', import.meta.url)), KEYS = '1000000' } = process.env;
const SERVICES = 1_000;
/** The page deletes at most this many keys at once. */
const DELETED_KEYS = 10_000;
const ROUNDS = 9;
const TABS = 10;
/** The time of two waiting requests of a tab. */
const IDLE_MS = 22_000;
/** Linux reports processor time in this unit. */
const TICK_MS = 10;

const counted = (count) => Number(count).toLocaleString('en');
const row = (what, target, measured) => console.log(`| ${what} | ${target} | ${measured} |`);
const ms = (time) => `${counted(Math.round(time))} ms`;
const median = (times) => ms([...times].sort((a, b) => a - b)[times.length >> 1]);

async function repeated(measure) {
  const results = [];
  while (results.length < ROUNDS) results.push(await measure());
  return results;
}

/** The policy of the page forbids the scripts of this program. */
const openContext = (browser) => newContext(browser, { bypassCSP: true });

/** Runs in the page. Returns the time at which an element with this text is on the screen. */
const appeared = ([selector, text]) =>
  new Promise((done, fail) => {
    const deadline = Date.now() + 60_000;
    const look = () => {
      // The browser draws the element before it begins the next task.
      if (document.querySelector(selector)?.textContent.includes(text)) setTimeout(() => done(Date.now()));
      else if (Date.now() > deadline) fail(new Error(`after a minute there is no ${selector} with “${text}”`));
      else requestAnimationFrame(look);
    };
    requestAnimationFrame(look);
  });

/** Returns the milliseconds from the beginning of an action until its result is on the screen. */
async function timed(page, act, selector, text = '') {
  const began = Date.now();
  const [end] = await Promise.all([page.evaluate(appeared, [selector, text]), act()]);
  return end - began;
}

/** Clicks without the checks and the pauses of Playwright's `click`. */
const press = (page, selector) => () => page.locator(selector).dispatchEvent('click');

async function firstView(address, browser) {
  const runs = await repeated(async () => {
    const context = await openContext(browser);
    const page = await context.newPage();
    await page.goto(address, { waitUntil: 'commit' });
    const end = await page.evaluate(appeared, ['main h1', '']);
    const [began, bytes] = await page.evaluate(() => {
      const answers = [...performance.getEntriesByType('navigation'), ...performance.getEntriesByType('resource')];
      return [performance.timeOrigin, answers.reduce((sum, { transferSize }) => sum + transferSize, 0)];
    });
    await context.close();
    return { time: end - began, bytes };
  });
  row('first view, until it shows its answer', ms(200), median(runs.map(({ time }) => time)));
  row('the same: transferred', '', `${counted(runs[0].bytes)} bytes`);
}

async function services(page) {
  const last = 'main tbody tr:nth-child(500)';
  const times = await repeated(async () => {
    const time = await timed(page, press(page, 'nav a[href="#/services/"]'), last);
    await press(page, 'nav a[href="#/"]')();
    await page.locator(last).waitFor({ state: 'detached' });
    return time;
  });
  row(`view of ${counted(SERVICES)} services, the first 500 on the screen`, ms(500), median(times));
}

async function failingCheck(cluster, page) {
  const link = 'main tbody a[href="#/services/shop"]';
  const times = await repeated(async () => {
    const time = await timed(page, () => cluster.ask('PUT', 'agent/check/fail/service:shop'), link);
    await cluster.ask('PUT', 'agent/check/pass/service:shop');
    await page.locator(link).waitFor({ state: 'detached' });
    return time;
  });
  row('a failing check, from the write to the screen', ms(2_000), median(times));
}

/** Yields the lines of an export, 1,000 at a time. */
function* exported(prefix, count) {
  const value = Buffer.from('postgres://shop@db1.example.net/shop').toString('base64');
  for (let at = 0; at < count; at += 1_000) {
    const line = (_, more) => `{"key":"${prefix}${String(at + more).padStart(7, '0')}","value":"${value}","flags":0}\n`;
    yield Array.from({ length: Math.min(1_000, count - at) }, line).join('');
  }
}

async function prefix(page) {
  const link = 'main a[href="#/keys/full/"]';
  const first = await repeated(async () => {
    await press(page, 'nav a[href="#/keys/"]')();
    await page.locator(link).waitFor();
    return timed(page, press(page, link), 'main a[href="#/keys/full/0000199"]');
  });
  row(`a prefix of ${counted(KEYS)} keys, the first 200 on the screen`, ms(300), median(first));
  let at = 199;
  const next = await repeated(() => {
    at += 200;
    const last = `main a[href="#/keys/full/${String(at).padStart(7, '0')}"]`;
    return timed(page, press(page, 'main button:text-is("Next 200")'), last);
  });
  row('the same: the next 200', ms(300), median(next));
}

/** Deletes a prefix and restores it, as a user does. */
async function restoration(cluster, visit) {
  await cluster.ctl(['kv', 'import', '-'], exported('gone/', DELETED_KEYS));
  const before = await cluster.ctl(['kv', 'export', 'gone/']);
  await visit.click('Keys', 'link');
  await visit.click('gone/', 'link');
  await visit.click('Delete prefix…');
  await visit.page.getByLabel('To confirm, type gone/').fill('gone/');
  visit.mayWrite = true;
  await visit.click(`Delete ${counted(DELETED_KEYS)} keys`);
  await visit.text(`${counted(DELETED_KEYS)} keys deleted.`);
  assert.equal(await cluster.ctl(['kv', 'export', 'gone/']), '');
  const time = await timed(visit.page, () => visit.click('Restore'), '#said', 'restored.');
  assert.equal(await cluster.ctl(['kv', 'export', 'gone/']), before);
  row(`a deleted prefix of ${counted(DELETED_KEYS)} keys, until all are restored`, ms(5_000), ms(time));
}

/** Returns the processor time of all servers in milliseconds. */
function processorTime({ nodes }) {
  const ticks = nodes.map(({ pid }) => {
    const fields = readFileSync(`/proc/${pid}/stat`, 'utf8').split(') ').at(-1).split(' ');
    return Number(fields[11]) + Number(fields[12]);
  });
  return ticks.reduce((sum, count) => sum + count, 0) * TICK_MS;
}

/** Returns the number of open connections to the HTTP port of n1. */
function connections({ nodes }) {
  const port = Number(new URL(nodes[0].http).port).toString(16).toUpperCase().padStart(4, '0');
  const open = new RegExp(`^ *\\d+: \\w+:${port} \\w+:\\w+ 01 `, 'gm');
  return readFileSync('/proc/net/tcp', 'utf8').match(open)?.length ?? 0;
}

async function idle(cluster, what) {
  const before = processorTime(cluster);
  await pause(IDLE_MS);
  const perMinute = ((processorTime(cluster) - before) / IDLE_MS) * 60;
  row(`${what}: processor time of the servers`, '', `${perMinute.toFixed(1)} s per minute`);
  row('the same: connections', '', connections(cluster));
}

/** Runs in the page. Hides it, as a browser does when its user opens another tab. Playwright keeps all tabs visible. */
const hide = () => {
  Object.defineProperty(document, 'hidden', { value: true });
  document.dispatchEvent(new Event('visibilitychange'));
};

async function tabs(cluster, browser, address) {
  await idle(cluster, 'no tab');
  const context = await openContext(browser);
  for (let count = 1; count <= TABS; count++) {
    const { page } = await Visit.open(context, address);
    if (count < TABS) await page.evaluate(hide);
  }
  await idle(cluster, `${TABS} tabs, one of them visible`);
  await context.close();
  const contexts = await Promise.all(Array.from({ length: TABS }, () => openContext(browser)));
  await Promise.all(contexts.map((context) => Visit.open(context, address)));
  await idle(cluster, `${TABS} browsers with a visible tab`);
  await Promise.all(contexts.map((context) => context.close()));
}

async function measure(cluster, browser) {
  await cluster.start();
  await cluster.registerServices(SERVICES);
  const check = { TTL: '1h', Status: 'passing' };
  await cluster.ask('PUT', 'agent/service/register', { Name: 'shop', Port: 8080, Check: check });
  const address = `${cluster.nodes[0].http}/ui/`;
  console.log(`Chromium ${browser.version()} and three servers on ${cpus().length} cores; medians of ${ROUNDS}.\n`);
  row('', 'target', 'measured');
  row('---', '---', '---');
  await firstView(address, browser);
  const context = await openContext(browser);
  const visit = await Visit.open(context, address);
  await services(visit.page);
  await failingCheck(cluster, visit.page);
  await cluster.ctl(['kv', 'import', '-'], exported('full/', Number(KEYS)));
  await prefix(visit.page);
  await restoration(cluster, visit);
  await visit.close();
  await context.close();
  await tabs(cluster, browser, address);
}

const interrupted = new Promise((_, fail) => {
  for (const signal of ['SIGINT', 'SIGTERM']) process.once(signal, () => fail(new Error(signal)));
});
// It may be rejected before the race below waits for it.
interrupted.catch(() => {});
const cluster = new Cluster(BIN);
let browser;
try {
  // With its own handlers, Playwright would end this program before the servers are stopped.
  browser = await launch({ handleSIGINT: false, handleSIGTERM: false });
  await Promise.race([measure(cluster, browser), interrupted]);
} finally {
  await browser?.close();
  await cluster.end();
}
