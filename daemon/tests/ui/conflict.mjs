import assert from 'node:assert/strict';
import { Visit, newContext } from './support.mjs';

export async function conflict(cluster, browser) {
  await cluster.ctl(['kv', 'put', 'app/pool', 'size = 10\nwait = 5s']);
  const contexts = await Promise.all([newContext(browser), newContext(browser)]);
  const open = (context) => Visit.open(context, `${cluster.nodes[0].http}/ui/#/edit/app/pool`);
  const [first, second] = await Promise.all(contexts.map(open));
  first.mayWrite = second.mayWrite = true;
  await first.page.getByRole('textbox', { name: 'Value' }).fill('size = 20\nwait = 5s');
  await second.page.getByRole('textbox', { name: 'Value' }).fill('size = 10\nwait = 9s');
  await first.click('Save');
  await first.text('“app/pool” saved.');

  await second.heading('“pool” changed while you were editing it');
  const difference = second.page.getByRole('region', { name: 'Your changes to the saved value' });
  assert.deepEqual(await difference.locator('del').allTextContents(), ['size = 20', 'wait = 5s']);
  assert.deepEqual(await difference.locator('ins').allTextContents(), ['size = 10', 'wait = 9s']);
  assert.equal(await cluster.ctl(['kv', 'get', 'app/pool']), 'size = 20\nwait = 5s', 'nothing is lost');

  await second.page.getByRole('textbox', { name: 'Value' }).fill('size = 20\nwait = 9s');
  const theirs = second.page.getByRole('region', { name: 'Their change' });
  assert.deepEqual(await theirs.locator('ins').allTextContents(), ['size = 20'], 'it stays in sight');
  await second.click('Overwrite with mine');
  await second.text('“app/pool” saved.');
  assert.equal(await cluster.ctl(['kv', 'get', 'app/pool']), 'size = 20\nwait = 9s');
  await Promise.all([first.close(), second.close()]);
  await Promise.all(contexts.map((context) => context.close()));
}
