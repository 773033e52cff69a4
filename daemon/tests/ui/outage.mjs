import assert from 'node:assert/strict';
import { inspect } from './inspect.mjs';
import { Visit, newContext } from './support.mjs';

const RUNBOOK = '**/runbooks/no-leader.md';
const NO_QUORUM = /^No quorum: n2 and n3 are unreachable; writes on n1 fail/;

/** The address and the heading of each daily view. */
const VIEWS = {
  overview: ['', NO_QUORUM],
  services: ['services/', /unknown/],
  service: ['services/consul', /^consul$/],
  instance: ['instance/consul?host=n2&id=consul', /on n2$/],
  hosts: ['hosts/', /^2 of/],
  search: ['keys/?find=colo', /^Keys$/],
  sessions: ['sessions/', /session/],
  backups: ['backups/', /backups is unknown/],
};

export async function outage(cluster, browser) {
  await cluster.ctl(['kv', 'put', 'app/color', 'blue']);
  await cluster.ctl(['acl', 'enable']);
  const token = await cluster.ctl([
    'acl',
    'token',
    'create',
    '--policy',
    'global-management',
    '--description',
    'on-call',
  ]);
  const address = `${cluster.nodes[0].http}/ui/#/`;
  const contexts = [await newContext(browser), await newContext(browser, { bypassCSP: true })];
  const visit = await Visit.open(contexts[0], `${address}access/`);
  await visit.signIn(token);
  await visit.page.goto(`${address}keys/app/color`);
  await visit.click('Restore previous value…');
  const restore = visit.page.getByRole('button', { name: 'Restore', exact: true });
  assert.ok(await restore.isEnabled());

  // The browser reports each response that is an error.
  visit.mayFail = true;
  await cluster.env('stop', 'n2', 'n3');
  const line = visit.page.locator('#outage');
  await line.getByText(/^No current data since .*The cluster has no leader/).waitFor();
  await visit.page.getByRole('region', { name: 'Value', exact: true }).getByText('blue').waitFor();
  assert.ok(await restore.isDisabled());
  const disabled = (name) => visit.page.getByRole('button', { name, exact: true, disabled: true }).waitFor();
  await Promise.all(['Edit', 'Delete…'].map(disabled));
  await visit.page.goto(`${address}keys/app/`);
  await Promise.all(['New key', 'Delete prefix…'].map(disabled));
  await visit.click('Services', 'link');
  await visit.heading(/^Service health has been unknown since/);
  await visit.page.getByRole('cell', { name: 'Unknown' }).first().waitFor();
  await visit.click('Hosts', 'link');
  await visit.page.getByRole('row', { name: /^Critical n2/ }).waitFor();
  await visit.page.getByRole('row', { name: /^Unknown n1/ }).waitFor();
  await visit.click('Overview', 'link');
  await visit.heading(NO_QUORUM);
  await visit.server(/^n2 voter Down\s*Lag\s*unknown\s*Disk\s*unknown$/);
  await visit.server(/^n1 voter Reachable/);
  const problem = visit.page.getByRole('row', { name: /no quorum/ });
  await problem.getByRole('link', { name: 'Runbook' }).click();
  await visit.page.waitForURL(RUNBOOK);
  await visit.click('Overview', 'link');
  await line.getByText('No current data since').waitFor();

  // This visitor arrives during the outage, without a token.
  const late = await Visit.open(contexts[1], address);
  late.mayFail = true;
  await late.heading('This node cannot reach a leader, so writes fail');
  await inspect(late, 'outage');
  await late.click('Runbook', 'link');
  await late.page.waitForURL(RUNBOOK);
  await inspect(late, 'runbook');
  await late.click('Access', 'link');
  await late.page.getByLabel('Token', { exact: true }).fill('00000000-0000-4000-8000-000000000000');
  await late.click('Sign in');
  await late.text('This token is unknown or has expired');
  await late.signIn(token);
  await late.page.goto(`${address}keys/app/color`);
  await late.page.getByRole('region', { name: 'Value', exact: true }).getByText('blue').waitFor();
  for (const [name, [path, heading]] of Object.entries(VIEWS)) {
    await late.page.goto(address + path);
    await late.heading(heading);
    await inspect(late, `outage-${name}`);
  }
  await late.click('Access', 'link');
  await late.click('All tokens and policies', 'link');
  await late.heading('Tokens and policies need a leader');

  await cluster.env('start');
  await line.getByText('No current data since').waitFor({ state: 'detached' });
  await visit.heading(/^(?!.*(no leader|No quorum))/);
  await late.heading(/^\d+ tokens/);
  await late.page.getByRole('banner').getByText('on-call').waitFor();
  await Promise.all([visit.close(), late.close()]);
  await Promise.all(contexts.map((context) => context.close()));
}
