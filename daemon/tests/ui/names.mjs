import assert from 'node:assert/strict';
import { Visit, newContext } from './support.mjs';

/** The path of each key in the API, the links that lead to it, and its name in the page. */
const KEYS = [
  ['kv/odd/dir/', ['odd/', 'dir/', 'odd/dir/'], 'dir/'],
  ['kv/odd/%C3%A4%FC/gr%F6%DFe', ['odd/', 'ä\\xFC/', 'gr\\xF6\\xDFe'], 'gr\\xF6\\xDFe'],
  ['kv%2F.', ['.'], '.'],
  ['kv%2F..', ['..'], '..'],
];

export async function names(cluster, browser) {
  await cluster.ask('PUT', 'kv/odd/dir/child', 1);
  const context = await newContext(browser);
  const address = `${cluster.nodes[0].http}/ui/#/keys/`;
  const visit = await Visit.open(context, address, { mayWrite: true });
  for (const [path, links, name] of KEYS) {
    await cluster.ask('PUT', `${path}?literal`, 1);
    await visit.page.goto(address);
    for (const text of links)
      await visit.page.getByRole('table').getByRole('link', { name: text, exact: true }).click();
    await visit.click('Edit');
    await visit.heading(`Edit “${name}”`);
    await visit.page.getByRole('textbox', { name: 'Value' }).fill('2');
    await visit.click('Save');
    await visit.page.getByRole('region', { name: 'Value', exact: true }).waitFor();
    assert.equal(await cluster.ask('GET', `${path}?literal&raw`), '2');
    await visit.click('Delete…');
    await visit.heading(`Delete “${name}”?`);
    await visit.click('Delete');
    await visit.text(`${name}” deleted.`);
    await visit.page.getByRole('button', { name: 'New key' }).waitFor();
    assert.equal((await fetch(`${cluster.nodes[0].http}/v1/${path}?literal`)).status, 404);
  }
  assert.equal(await cluster.ask('GET', 'kv/odd/?keys'), '["odd/dir/child"]');
  await cluster.ask('DELETE', 'kv/odd/?recurse');
  await visit.close();
  await context.close();
}
