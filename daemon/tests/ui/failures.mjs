// The table of failures: every view is open on a server and on an agent while each event happens.
import assert from 'node:assert/strict';
import { Visit, eventually, newContext } from './support.mjs';

/** The address of each view, and its heading while everything works. */
const VIEWS = [
  ['', /^Everything works$/],
  ['services/', /^All 2 services are healthy$/],
  ['services/mail', /^mail$/],
  ['instance/mail?host=n1&id=mail', /^mail on n1$/],
  ['hosts/', /^All 4 hosts are healthy$/],
  ['hosts/n1', /^n1$/],
  ['keys/mail/', /^mail\/$/],
  ['keys/mail/?find=rel', /^mail\/$/],
  ['keys/mail/relay', /^relay$/],
  ['edit/mail/relay', /^Edit “relay”$/],
  ['delete/mail/', /^Delete the prefix/],
  ['changes/', /^All key changes$/],
  ['sessions/', /^There are no sessions$/],
  ['backups/', /^There is no backup yet$/],
  ['settings/', /settings/],
  ['access/', /^You are signed in/],
  ['tokens/', /^\d+ tokens/],
];
/** A browser has six connections to each host, and a visible tab needs up to two. */
const TABS_PER_HOST = 3;
/** One wait includes elections, restarts, and the lifetime of a token. */
const WAIT_MS = 180_000;

/** Runs in the browser. Returns whether the page says that it is out of date, and has no good news left. */
function admitsIgnorance() {
  const main = document.querySelector('main');
  const isTold = /^No current data since \d\d:\d\d:\d\d/.test(document.querySelector('#outage').textContent);
  const hasGoodNews = /Everything works|(are|is) healthy$/.test(document.title.split(' – ')[0]);
  return isTold && !hasGoodNews && !main.querySelector('.good');
}

export class Table {
  /** For each context of the browser and each host, the tabs that share a sign-in. */
  groups = [];

  constructor(cluster) {
    this.cluster = cluster;
  }

  get tabs() {
    return this.groups.flat();
  }

  async open(browser) {
    const { cluster } = this;
    const check = { TTL: '1h', Status: 'passing' };
    await cluster.ask('PUT', 'agent/service/register', { Name: 'mail', Port: 25, Check: check });
    await cluster.ctl(['kv', 'put', 'mail/relay', 'smtp1']);
    await cluster.ctl(['acl', 'enable']);
    this.token = await cluster.ctl(['acl', 'token', 'create', '--management']);
    const [server, , , agent] = await cluster.processes();
    for (let first = 0; first < VIEWS.length; first += TABS_PER_HOST) {
      const context = await newContext(browser);
      for (const { http } of [server, agent]) {
        const group = [];
        for (const [path, heading] of VIEWS.slice(first, first + TABS_PER_HOST)) {
          const visit = await Visit.open(context, `${http}/ui/#/access/`, { mayFail: true });
          visit.page.setDefaultTimeout(WAIT_MS);
          if (group.length === 0) await visit.signIn(this.token);
          await visit.heading(/^You are signed in/);
          await visit.page.goto(`${http}/ui/#/${path}`);
          group.push(Object.assign(visit, { path, healthy: heading }));
        }
        this.groups.push(group);
      }
    }
    await this.recovers();
  }

  /** Waits for a condition in each tab, names the tabs in which it fails, and returns the seconds that it took. */
  async inEach(wait, tabs = this.tabs) {
    const began = Date.now();
    const describe = async (tab) => `${tab.page.url()}: ${await tab.page.locator('body').innerText()}`;
    const failed = await Promise.all(
      tabs.map((tab) =>
        wait(tab).then(
          () => [],
          () => describe(tab),
        ),
      ),
    );
    assert.deepEqual(failed.flat(), []);
    return (Date.now() - began) / 1_000;
  }

  noticesOutage() {
    return this.inEach(({ page }) => page.waitForFunction(admitsIgnorance, null, { polling: 250 }));
  }

  /** Each view returns to its normal state and shows a new value, without a reload. */
  async recovers() {
    const value = `smtp${Date.now()}`;
    await eventually(() => this.cluster.ctl(['kv', 'put', 'mail/relay', value]));
    await this.inEach(async (tab) => {
      await tab.heading(tab.healthy);
      await tab.page.locator('#outage p').waitFor({ state: 'detached' });
      if (['keys/mail/', 'keys/mail/relay'].includes(tab.path)) await tab.text(value);
      assert.equal(tab.requests.filter((url) => url.includes('/app.js')).length, 1);
    });
  }

  async signal(signal, ...names) {
    for (const { name, pid } of await this.cluster.processes()) if (names.includes(name)) process.kill(pid, signal);
  }

  async restart() {
    await this.cluster.restart();
    await this.recovers();
  }

  async close() {
    await Promise.all(this.tabs.map((tab) => tab.close()));
  }
}

/** Each returns the seconds until all views had noticed it. The tabs are on the server n1 and on the agent n4. */
export const EVENTS = {
  async 'the leader dies'(table) {
    const { leader } = JSON.parse(await table.cluster.ctl(['cluster', 'status', '--json']));
    if (leader.name !== 'n2') await table.cluster.ctl(['cluster', 'transfer-leadership', 'n2']);
    await table.signal('SIGKILL', 'n2');
    // The others elect a leader, so only the views about health have bad news.
    const headings = { '': /n2/, 'services/': /degraded$/, 'hosts/': /^1 of 4 hosts is unhealthy$/ };
    const tabs = table.tabs.filter(({ path }) => path in headings);
    const seconds = await table.inEach((tab) => tab.heading(headings[tab.path]), tabs);
    await table.restart();
    return seconds;
  },
  async 'the quorum is lost'(table) {
    await table.signal('SIGKILL', 'n2', 'n3');
    const seconds = await table.noticesOutage();
    await table.restart();
    return seconds;
  },
  async 'all servers die'(table) {
    await table.signal('SIGKILL', 'n1', 'n2', 'n3');
    const seconds = await table.noticesOutage();
    await table.inEach((tab) => tab.text(/This node is not responding|This agent cannot reach a server/));
    await table.restart();
    return seconds;
  },
  async 'the serving node hangs'(table) {
    await table.signal('SIGSTOP', 'n1', 'n4');
    const seconds = await table.noticesOutage().finally(() => table.signal('SIGCONT', 'n1', 'n4'));
    await table.recovers();
    return seconds;
  },
  async 'the token expires'(table) {
    const words = ['acl', 'token', 'create', '--management', '--description', 'brief', '--ttl', '1m', '--json'];
    const { SecretID, ExpirationTime } = JSON.parse(await table.cluster.ctl(words));
    const signInGroups = (signIn) => Promise.all(table.groups.map(([first]) => signIn(first)));
    await signInGroups(async ({ page }) => {
      const other = await Visit.open(page.context(), page.url().replace(/#.*/, '#/access/'), { mayFail: true });
      await other.heading(/^You are signed in/);
      await other.signIn(SecretID, /brief$/);
      await other.close();
    });
    await table.inEach(async (tab) => {
      await tab.heading('Your token is unknown or has expired');
      assert.equal(await tab.page.locator('main .good, textarea, table').count(), 0);
    });
    const seconds = (Date.now() - Date.parse(ExpirationTime)) / 1_000;
    await signInGroups((first) => first.signIn(table.token, first.healthy));
    await table.recovers();
    return seconds;
  },
};
