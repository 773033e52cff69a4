// Looks at every view. With UPDATE=1 it also takes the pictures of daemon/docs/ui.md.
import assert from 'node:assert/strict';
import { fileURLToPath } from 'node:url';
import { inspect } from './inspect.mjs';
import { Visit, newContext } from './support.mjs';

const PICTURED = ['overview', 'problems', 'key'];

/** The address and the heading of each view that no other journey inspects. */
const VIEWS = {
  problems: ['', /search is down/],
  services: ['services/', /services is down/],
  service: ['services/checkout', /^checkout$/],
  hosts: ['hosts/', /^No host is failing, but \d+ (is|are) not checked$/],
  host: ['hosts/n1', /^n1$/],
  prefix: ['keys/app/shop/', /^shop\/$/],
  key: ['keys/app/shop/database', /^database$/],
  edit: ['edit/app/shop/database', /^Edit/],
  delete: ['delete/app/shop/', /^Delete/],
  changes: ['changes/app/', /^Changes/],
  settings: ['settings/', /settings/],
  access: ['access/', /^Anyone/],
};

async function failServices(cluster) {
  for (const [name, status, note] of [
    ['billing', 'pass', ''],
    ['search', 'fail', 'connect to 10.0.0.11:9200: connection refused'],
    ['checkout', 'fail', 'GET /health: 503 Service Unavailable'],
  ]) {
    await cluster.ask('PUT', 'agent/service/register', { Name: name, Port: 8080, Check: { TTL: '1h' } });
    await cluster.ask('PUT', `agent/check/${status}/service:${name}?note=${encodeURIComponent(note)}`);
  }
  await cluster.ask('PUT', 'catalog/register', {
    Node: 'web2',
    Address: '10.0.0.12',
    Service: { Service: 'checkout', Port: 8080 },
  });
}

/** Makes enough changes to push those of the earlier journeys out of the overview. */
async function writeKeys(cluster) {
  const database = (host) => `{\n  "url": "postgres://shop@${host}.example.net/shop",\n  "pool": 20\n}`;
  for (const [key, value] of [
    ['mail/relay', 'smtp.example.net:587'],
    ['app/shop/currency', 'EUR'],
    ['app/shop/database', database('db1')],
    ['nginx/limits/requests-per-second', '200'],
    ['features/new-checkout', 'on'],
    ['app/shop/database', database('db2')],
  ]) {
    await cluster.ctl(['kv', 'put', key, value]);
  }
}

export async function looks(cluster, browser) {
  const agent = await cluster.addAgent();
  try {
    await lookAtViews(cluster, browser);
  } finally {
    await cluster.removeAgent(agent);
    await cluster.ask('DELETE', 'kv/mail/relay');
  }
}

async function lookAtViews(cluster, browser) {
  await writeKeys(cluster);
  const context = await newContext(browser, { bypassCSP: true });
  const address = `${cluster.nodes[0].http}/ui/#/`;
  const visit = await Visit.open(context, address);
  const look = async (name, path, heading) => {
    await visit.page.goto(address + path);
    await visit.heading(heading);
    await inspect(visit, name);
    if (process.env.UPDATE && PICTURED.includes(name)) {
      await visit.page.screenshot({
        path: fileURLToPath(new URL(`../../docs/images/ui-${name}.png`, import.meta.url)),
      });
    }
  };
  await visit.text('3 of 3 servers are healthy. The cluster tolerates 1 failure.');
  await visit.text('1 agent');
  await look('overview', '', /^Everything works$/);
  await failServices(cluster);
  // The failures arrive one by one.
  await visit.page.getByRole('row', { name: /^Warning checkout/ }).waitFor();
  for (const [name, [path, heading]] of Object.entries(VIEWS)) await look(name, path, heading);
  await visit.page.setViewportSize({ width: 360, height: 800 });
  await visit.click('Menu');
  await visit.click('Hosts', 'link');
  await visit.page.getByRole('navigation').waitFor({ state: 'hidden' });
  await visit.page.getByRole('row', { name: /n\d server, leader \d+\.\d+\.\d+/ }).waitFor();
  await visit.page.getByRole('row', { name: 'web2 external' }).waitFor();
  await visit.close();
  await context.close();
}
