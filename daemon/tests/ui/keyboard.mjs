import assert from 'node:assert/strict';
import { inspect } from './inspect.mjs';
import { Visit, newContext } from './support.mjs';

const TAB_STOPS_MAX = 60;

/** Presses Tab until the focus is visibly on the control with this text or label. */
async function tabTo({ page }, name) {
  await page.getByText(name, { exact: true }).first().waitFor({ state: 'attached' });
  const focused = () => {
    const control = document.activeElement;
    return getComputedStyle(control).outlineStyle !== 'none' && (control.labels?.[0] ?? control).textContent;
  };
  for (let stops = 0; stops < TAB_STOPS_MAX; stops++) {
    await page.keyboard.press('Tab');
    if ((await page.evaluate(focused)) === name) return;
  }
  assert.fail(`Tab does not reach ${name}`);
}

/** Does the daily jobs on a screen of 360 pixels, without a pointer. */
export async function keyboard(cluster, browser) {
  await cluster.ctl(['kv', 'put', 'phone/api_key', 'first']);
  const Tags = [`traefik.http.routers.r.rule=Host(\`${'a'.repeat(120)}\`)`];
  const Check = { Name: 'port', ServiceID: 'edge', Status: 'critical', Output: `GET http://${'b'.repeat(200)}` };
  await cluster.ask('PUT', 'catalog/register', {
    Node: 'lb',
    Address: '10.0.4.1',
    Service: { Service: 'edge', Tags },
    Check,
  });
  await cluster.ctl(['acl', 'enable']);
  const token = await cluster.ctl(['acl', 'token', 'create', '--management']);
  const context = await newContext(browser, { bypassCSP: true, viewport: { width: 360, height: 800 } });
  const visit = await Visit.open(context, `${cluster.nodes[0].http}/ui/`, { mayWrite: true });
  const { keyboard } = visit.page;
  const press = async (...names) => {
    for (const name of names) {
      await tabTo(visit, name);
      await keyboard.press('Enter');
    }
  };
  const type = async (label, text) => {
    await tabTo(visit, label);
    await keyboard.press('Control+A');
    await keyboard.type(text);
  };

  await press('Menu', 'Access');
  await type('Token', `${token}\n`);
  await visit.heading(/^You are signed in/);
  await press('Menu', 'Keys', 'phone/', 'api_key', 'Reveal', 'Edit');
  await type('Value', 'second');
  await press('Save');
  await visit.heading(/^api_key$/);
  assert.equal(await cluster.ctl(['kv', 'get', 'phone/api_key']), 'second');
  await press('Delete…', 'Delete');
  await visit.heading('No keys in phone/');
  await press('Restore');
  await visit.text('1 key restored.');
  await press('Menu', 'Services', 'edge', 'Remove this instance…');
  await inspect(visit, 'long-texts');
  await visit.page.setViewportSize({ width: 360, height: 800 });
  await press('Remove');
  await visit.heading('edge is not registered');
  await press('Menu', 'Runbooks');
  await visit.page.waitForURL('**/runbooks/');
  await visit.page.goto(`${cluster.nodes[0].http}/ui/runbooks/quorum-loss.md`);
  await inspect(visit, 'runbook-tables');
  await visit.close();
  await context.close();
  await cluster.ctl(['acl', 'disable']);
  await cluster.ask('PUT', 'catalog/deregister', { Node: 'lb' });
}
