// Compares the page with konsulctl, on a catalog that a seed determines.
import assert from 'node:assert/strict';
import { Visit, eventually, newContext } from './support.mjs';

const SERVICES = ['api', 'app-a', 'app-b', 'db', 'queue'];
const EXTERNAL_HOSTS = ['db', 'ext1', 'ext2'];
const NARROW = `
  node_prefix "n" { policy = "read" }
  service_prefix "app-" { policy = "read" }`;
const WORDS = { critical: 'Critical', warning: 'Warning', passing: 'Healthy' };

/** Returns a function that picks from lists, the same way for the same seed. */
function picker(seed) {
  let state = seed;
  return (list) => {
    state = (state * 48_271) % 2_147_483_647;
    return list[(state >> 8) % list.length];
  };
}

async function fillCatalog(cluster, seed, hosts) {
  const pick = picker(seed * 7_919);
  const status = () => pick(['passing', 'passing', 'passing', 'warning', 'critical']);
  const instance = (Name) => {
    const Status = status();
    return { Name, Tags: [pick(['blue', 'green'])], Status, isStandby: Status === 'critical' && pick([true, false]) };
  };
  for (const { http } of hosts) {
    const put = (path, body) => cluster.ask('PUT', `agent/${path}`, body, http);
    for (const { Name, Tags, Status, isStandby } of SERVICES.map(instance)) {
      await put('service/register', { Name, Tags, Check: { TTL: '1h' } });
      await put(`check/update/service:${Name}`, { Status, Output: isStandby ? 'waits [state=standby]' : Status });
      if (pick([true, false])) await put(`service/deregister/${Name}`);
    }
  }
  for (const Node of EXTERNAL_HOSTS) {
    const Service = pick(SERVICES);
    const Checks = [
      { CheckID: 'disk', Name: 'disk', Status: status() },
      { CheckID: 'port', Name: 'port', ServiceID: Service, Status: status() },
    ];
    await cluster.ask('PUT', 'catalog/deregister', { Node });
    await cluster.ask('PUT', 'catalog/register', { Node, Address: '10.0.3.1', Service: { Service }, Checks });
  }
}

/** Returns the first line of each cell of a table, row by row. */
const cells = ({ page }, name) =>
  page
    .getByRole('table', { name, exact: true })
    .locator('tbody tr')
    .evaluateAll((rows) => rows.map((row) => [...row.cells].map((cell) => cell.innerText.split('\n')[0])));

/** Runs konsulctl, also if its exit code says "no", and returns its JSON. */
const json = (running) => running.catch(({ stdout }) => stdout).then(JSON.parse);

async function compareViews(cluster, visit, token, hosts) {
  const ctl = (...words) => json(cluster.ctlWithToken(token, [...words, '--json']));
  const compare = async (path, check) => {
    await visit.page.goto(`${cluster.nodes[0].http}/ui/#/${path}`);
    // The page and konsulctl read at different moments, and hosts report their checks with a delay.
    await eventually(check);
  };

  await compare('services/', async () => {
    const count = ({ passing, warning, critical, standby }) =>
      `${passing + warning} of ${passing + warning + critical}${standby ? `, ${standby} on standby` : ''}`;
    const isHealthy = ({ passing, warning, critical, standby }) => passing > 0 && warning + critical === standby;
    const expected = (await ctl('services')).map((it) => [it.name, count(it), isHealthy(it)]);
    const shown = (await cells(visit, 'Services')).map(([state, name, count]) => [name, count, state === 'Healthy']);
    assert.deepEqual(shown.sort(), expected.sort());
  });
  await compare('hosts/', async () => {
    const expected = (await ctl('nodes')).map(({ name, status, unchecked, services }) => [
      name,
      unchecked ? 'Not checked' : WORDS[status],
      `${services}`,
    ]);
    const shown = (await cells(visit, 'Hosts')).map((row) => [row[1], row[0], row.at(-1)]);
    assert.deepEqual(shown.sort(), expected.sort());
  });
  await compare('', async () => {
    // The headline has the number of problems, and the JSON of this command lacks it.
    const status = await cluster.ctlWithToken(token, ['status']).catch(({ stdout }) => stdout);
    const titles = (await cells(visit, 'Current problems')).map(([, title]) => title);
    const headline = await visit.page.locator('h1').textContent();
    assert.equal(titles.length, status.match(/^ +Runbook/gm)?.length ?? 0, status);
    for (const text of [headline, ...titles]) assert.ok(status.includes(text), `${text} is not in: ${status}`);
  });

  const visible = (await ctl('services')).map(({ name }) => name);
  for (const host of hosts) {
    await compare(`hosts/${host.name}`, async () => {
      const { can_restart } = await json(cluster.ctl(['cluster', 'can-restart', '--json'], '', host));
      const reboot = await json(cluster.ctl(['reboot', '--dry-run', '--json'], '', host));
      const serviceOf = (name) => name.split('.').at(-1);
      assert.equal(await visit.page.locator('h1').textContent(), host.name);
      const [[, writes], ...services] = await cells(visit, 'Impact of a restart');
      assert.equal(writes.startsWith('stays available'), can_restart, `${host.name}: ${writes}`);
      const interrupted = services.flatMap(([name, impact]) =>
        /goes down|no passing instance/.test(impact) ? [name] : (/loses (.*)\.$/.exec(impact)?.[1].split(', ') ?? []),
      );
      const expected = reboot.interrupted_services.filter((name) => visible.includes(serviceOf(name)));
      assert.deepEqual(interrupted.sort(), expected.sort());
      const { services: here } = await json(cluster.ctl(['nodes', host.name, '--json']));
      const hasHidden = here.some(({ Service }) => Service !== 'consul' && !visible.includes(Service));
      assert.equal(await visit.page.getByText('lacks the services that you may not see').count(), Number(hasHidden));
    });
  }
}

export async function comparison(cluster, browser) {
  await cluster.ctl(['acl', 'enable', '--anonymous', 'none']);
  await cluster.ctl(['acl', 'policy', 'write', 'narrow', '-'], NARROW);
  cluster.token = await cluster.ctl(['acl', 'token', 'create', '--management']);
  const tokens = [cluster.token, await cluster.ctl(['acl', 'token', 'create', '--policy', 'narrow'])];
  const visits = [];
  for (const token of tokens) {
    visits.push(
      await Visit.open(await newContext(browser), `${cluster.nodes[0].http}/ui/#/access/`, { mayFail: true }),
    );
    await visits.at(-1).signIn(token);
  }
  let hosts = await cluster.processes();
  for (const seed of [1, 2, 3]) {
    await fillCatalog(cluster, seed, hosts);
    if (seed === 3) {
      await cluster.env('stop', 'n3');
      hosts = hosts.filter(({ name }) => name !== 'n3');
    }
    for (const [at, visit] of visits.entries()) await compareViews(cluster, visit, tokens[at], hosts);
  }
  // konsulctl cannot ask a server that is down. Its restart changes nothing, whatever the spelling of its name.
  for (const visit of visits) {
    await visit.page.goto(`${cluster.nodes[0].http}/ui/#/hosts/N3`);
    await visit.heading(/^n3$/);
    await visit.text('stays available on the other servers');
    await visit.close();
  }
  await cluster.restart();
}
