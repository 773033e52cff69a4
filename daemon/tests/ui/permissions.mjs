import assert from 'node:assert/strict';
import { inspect } from './inspect.mjs';
import { Visit, newContext } from './support.mjs';

const rules = (access) => `key_prefix "" { policy = "${access}" }\nkey_prefix "hr/" { policy = "deny" }`;

export async function permissions(cluster, browser) {
  await cluster.ctl(['kv', 'put', 'hr/plan', 'confidential']);
  await cluster.ctl(['kv', 'put', 'shop/motd', 'hello']);
  await cluster.ctl(['acl', 'enable']);
  await cluster.ctl(['acl', 'policy', 'write', 'clerk', '-'], rules('write'));
  const create = async (...words) => JSON.parse(await cluster.ctl(['acl', 'token', 'create', ...words, '--json']));
  const clerk = await create('--policy', 'clerk', '--description', 'clerk');
  const [boss, deputy] = [await create('--management'), await create('--management')];
  const context = await newContext(browser, { bypassCSP: true });
  const address = `${cluster.nodes[0].http}/ui/#/`;
  const other = await Visit.open(context, `${address}access/`, { mayFail: true });
  await other.page.getByLabel('Token', { exact: true }).fill(`“${boss.SecretID}\u200b”`);
  await other.click('Sign in');
  await other.text('This token is unknown or has expired.');
  await other.signIn(boss.SecretID);

  // A draft outlives its token, but only a token that may read the key gets to see it.
  const editor = await Visit.open(context, `${address}edit/hr/plan`, { mayFail: true });
  const text = editor.page.getByRole('textbox', { name: 'Value' });
  await text.fill('confidential draft');
  await cluster.ctl(['acl', 'token', 'delete', boss.AccessorID]);
  await Promise.all([editor, other].map((visit) => visit.heading('Your token is unknown or has expired')));
  await other.signIn(clerk.SecretID);
  await editor.heading('No permission to write this key');
  assert.doesNotMatch(await editor.page.content(), /confidential/);
  await other.text(/^limited to/);

  // The buttons follow the policy.
  await editor.page.goto(`${address}keys/shop/motd`);
  const edit = editor.page.getByRole('button', { name: 'Edit', exact: true });
  await edit.waitFor();
  await cluster.ctl(['acl', 'policy', 'write', 'clerk', '-'], rules('read'));
  await edit.waitFor({ state: 'detached' });

  await editor.page.goto(`${address}keys/hr/plan`);
  await editor.heading('Permission denied');
  await other.signIn(deputy.SecretID, /^You are signed in as token/);
  await editor.click('Continue with your unsaved draft', 'link');
  await editor.text('Your unsaved draft was restored.');
  assert.equal(await text.inputValue(), 'confidential draft');
  const denied = (name) =>
    other.page.getByRole('table', { name: 'Denied requests' }).getByRole('row', { name }).first().waitFor();
  await denied(/^clerk .* at 127\.0\.0\.1 key:read hr\/plan/);
  await denied(/^unknown or expired token at 127\.0\.0\.1/);
  await inspect(other, 'denied');

  // A sign-out in any tab leaves nothing behind.
  await other.click('Sign out');
  await editor.heading('No permission to write this key');
  assert.doesNotMatch(await editor.page.evaluate(() => JSON.stringify(sessionStorage)), /draft|hr\/plan/);
  await Promise.all([editor.close(), other.close()]);
  await context.close();
  await cluster.ctl(['acl', 'disable']);
  for (const prefix of ['hr/', 'shop/']) await cluster.ask('DELETE', `kv/${prefix}?recurse`);
}
