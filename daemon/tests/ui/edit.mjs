import assert from 'node:assert/strict';
import { Visit, newContext } from './support.mjs';

export async function edit(cluster, browser) {
  await cluster.ctl(['kv', 'put', 'app/color', 'blue', '--flags', '3304740253564472344']);
  const context = await newContext(browser);
  const visit = await Visit.open(context, `${cluster.nodes[0].http}/ui/#/keys/`);
  await visit.click('app/', 'link');
  await visit.click('color', 'link');
  await visit.click('Edit');
  await visit.page.getByRole('textbox', { name: 'Value' }).fill('green');
  // Neither a wrong click nor a reload loses the text.
  await visit.click('Services', 'link');
  await visit.heading(/service/);
  await visit.page.goBack();
  await visit.text('Your unsaved draft was restored.');
  await visit.page.reload();
  await visit.page.getByRole('link', { name: 'Skip to content' }).press('Enter');
  assert.equal(await visit.page.getByRole('textbox', { name: 'Value' }).inputValue(), 'green');
  visit.mayWrite = true;
  await visit.click('Save');
  await visit.text('“app/color” saved.');
  await visit.page.getByRole('region', { name: 'Value' }).getByText('green').waitFor();
  assert.equal(await cluster.ctl(['kv', 'get', 'app/color']), 'green');

  await visit.click('Restore previous value…');
  await visit.click('Restore');
  await visit.text('Previous value restored.');
  await visit.page.getByRole('region', { name: 'Value' }).getByText('blue').waitFor();
  visit.mayWrite = false;
  assert.equal(await cluster.ctl(['kv', 'get', 'app/color']), 'blue');
  assert.match(await cluster.ask('GET', 'kv/app/color'), /"Flags":3304740253564472344\b/);
  const { changes } = JSON.parse(await cluster.ask('GET', 'cluster/history/app/color'));
  assert.deepEqual(
    changes.map(({ kind }) => kind),
    ['changed', 'changed', 'created'],
  );

  const open = async (key, value) => {
    await cluster.ctl(['kv', 'put', key, value]);
    await visit.page.goto(`${cluster.nodes[0].http}/ui/#/edit/${key}`);
  };
  for (const [at, value] of ['a\r\nb\n', 'a\rb'].entries()) {
    await open(`app/mixed-${at}`, value);
    await visit.heading('Editing here would change the line endings');
    await visit.click('Keys', 'link');
    await visit.heading('Keys');
  }
  await open('app/lines', 'a\r\nb\r\n');
  visit.mayWrite = true;
  await visit.page.getByRole('textbox', { name: 'Value' }).fill('a\nc\n');
  await visit.click('Save');
  await visit.text('“app/lines” saved.');
  assert.equal(await cluster.ask('GET', 'kv/app/lines?raw'), 'a\r\nc\r\n');

  // The history of a long value shows the lines that changed.
  const lines = Array.from({ length: 300 }, (_, at) => `${at}: on`);
  await cluster.ctl(['kv', 'put', 'app/long', lines.join('\n')]);
  const body = lines.with(199, '199: off').join('\n');
  await fetch(`${cluster.nodes[0].http}/v1/kv/app/long?undoable`, { method: 'PUT', body });
  await visit.page.goto(`${cluster.nodes[0].http}/ui/#/keys/app/long`);
  const difference = visit.page.getByRole('region', { name: /^Change at/ }).first();
  await difference.getByText('199: off').waitFor();
  assert.deepEqual(await difference.locator('.gap').allTextContents(), ['196 unchanged lines', '97 unchanged lines']);

  // Where no history is kept, the page writes all the same.
  await cluster.ctl(['kv', 'forget', 'secret/', '--recurse', '--always']);
  await open('secret/color', 'blue');
  await visit.click('Reveal');
  await visit.page.getByRole('textbox', { name: 'Value' }).fill('green');
  await visit.click('Save');
  await visit.text('“secret/color” saved.');
  await visit.click('Delete…');
  await visit.text('This cannot be undone');
  await visit.click('Delete');
  await visit.text('“secret/color” deleted.');
  await visit.close();
  await context.close();

  // A browser may block the storage of pages.
  const careful = await newContext(browser);
  await careful.addInitScript(() => {
    const get = () => {
      throw new Error('blocked');
    };
    for (const name of ['sessionStorage', 'localStorage']) Object.defineProperty(window, name, { get });
  });
  const second = await Visit.open(careful, `${cluster.nodes[0].http}/ui/#/keys/app/color`);
  await second.heading('color');
  await second.close();
  await careful.close();
}
