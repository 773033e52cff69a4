import assert from 'node:assert/strict';
import { readFileSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { setTimeout } from 'node:timers/promises';
import { Visit, newContext, scratch } from './support.mjs';

const RULES = 'key_prefix "app/" { policy = "read" }\n';

/** With a default token on its host, the page names what a visitor may do without signing in. */
async function withDefaultToken(cluster, context, address) {
  await cluster.ctl(['acl', 'policy', 'write', 'host-default', '-'], 'key_prefix "" { policy = "write" }\n');
  const created = JSON.parse(await cluster.ctl(['acl', 'token', 'create', '--policy', 'host-default', '--json']));
  const file = join(scratch, 'default.token');
  writeFileSync(file, created.SecretID);
  const [{ config, pid, http }] = JSON.parse(await cluster.env('json')).nodes;
  const reload = async (text, status) => {
    writeFileSync(config, text);
    process.kill(pid, 'SIGHUP');
    while ((await fetch(`${http}/v1/kv/app/color`)).status !== status) await setTimeout(100);
  };
  const before = readFileSync(config, 'utf8');
  await reload(before.replace('[http]\n', `[http]\ndefault_token_file = "${file}"\n`), 200);
  const visit = await Visit.open(context, `${address}#/access/`);
  await visit.text('You can already read all keys, write all keys.');
  await visit.close();
  await reload(before, 403);
  await cluster.ctl(['acl', 'token', 'delete', created.AccessorID]);
  await cluster.ctl(['acl', 'policy', 'delete', 'host-default']);
}

/** The first page names the command that prints a token, and that token signs in. */
async function fromFirstPage(cluster, browser, address) {
  const context = await newContext(browser);
  const visit = await Visit.open(context, address);
  await visit.text('sudo konsulctl ui');
  await visit.click('Sign in', 'link');
  await visit.signIn(JSON.parse(await cluster.ctl(['ui', '--json'])).token);
  await visit.click('Overview', 'link');
  await visit.server(/^n1 /);
  await visit.close();
  await context.close();
}

export async function sign_in(cluster, browser) {
  await cluster.ctl(['kv', 'put', 'app/color', 'blue']);
  const context = await newContext(browser);
  const address = `${cluster.nodes[0].http}/ui/`;
  const first = await Visit.open(context, `${address}#/access/`);
  await cluster.ctl(['acl', 'enable', '--watch']);
  await first.page.getByLabel('Token').waitFor();
  await first.text('Access control is in watch mode');
  await first.page.getByLabel('Token').fill('half-typed');
  await cluster.ctl(['acl', 'enable']);
  await first.page.getByText('Access control is in watch mode').waitFor({ state: 'detached' });
  assert.equal(await first.page.getByLabel('Token').inputValue(), 'half-typed', 'a change of the mode keeps the form');
  await fromFirstPage(cluster, browser, address);
  // The browser reports the status 403 of the list, and of the wrong token.
  first.mayFail = true;
  await first.click('Keys', 'link');
  await first.heading('Permission denied');
  await cluster.ctl(['acl', 'policy', 'write', 'reader', '-'], RULES);
  const token = await cluster.ctl(['acl', 'token', 'create', '--policy', 'reader', '--description', 'team-shop']);
  await first.click('Access', 'link');
  await first.page.getByLabel('Token').fill('00000000-0000-4000-8000-000000000000');
  await first.click('Sign in');
  await first.text('This token is unknown or has expired');
  await first.page.getByLabel('Token').fill(token);
  await first.click('Sign in');
  await first.heading('You are signed in as team-shop');
  assert.ok(!(await context.cookies()).length && !first.requests.some((url) => url.includes(token)));

  const second = await Visit.open(context, `${address}#/access/`, { mayFail: true });
  await second.heading('You are signed in as team-shop');
  await second.page.goto(`${address}#/keys/app/color`);
  await second.page.getByRole('region', { name: 'Value' }).getByText('blue').waitFor();
  for (const name of ['Edit', 'Delete…', 'Restore previous value…']) {
    assert.equal(await second.page.getByRole('button', { name }).count(), 0, name);
  }
  await second.click('Access', 'link');
  await second.heading('You are signed in as team-shop');
  assert.equal(await second.page.getByRole('link', { name: 'All tokens and policies' }).count(), 0);
  await first.click('Sign out');
  await first.heading('Sign in');
  await second.heading('Sign in');

  await first.page.getByLabel('Token').fill(token);
  await first.click('Sign in');
  await first.heading('You are signed in as team-shop');

  // A tunnel that leads to another cluster must not carry the token there.
  const other = await Visit.open(context, `${address}#/access/`);
  await other.heading('You are signed in as team-shop');
  await other.page.goto(`${address}runbooks/`);
  await other.page.route('**/v1/acl/mode', (route) => route.fulfill({ json: { mode: 'on', cluster_mark: 'another' } }));
  const tokens = [];
  other.page.on('request', (request) => tokens.push(request.headers()['x-consul-token']));
  await other.page.goto(address);
  await other.heading('This address now points to a different cluster');
  assert.deepEqual([...new Set(tokens)], [undefined]);
  await other.close();

  const id = await first.page.locator('dd .mono').textContent();
  await first.page.goto(`${address}#/keys/app/color`);
  await first.heading('color');
  await cluster.ctl(['acl', 'token', 'delete', id]);
  await first.page.goto(`${address}#/keys/app/`);
  await first.heading('Your token is unknown or has expired');
  await first.page.getByLabel('Token').waitFor();
  await Promise.all([first.close(), second.close()]);
  await withDefaultToken(cluster, context, address);
  await context.close();
  await cluster.ctl(['acl', 'disable']);
}
