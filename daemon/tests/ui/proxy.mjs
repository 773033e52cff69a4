import assert from 'node:assert/strict';
import { readFileSync, writeFileSync } from 'node:fs';
import { createServer, request } from 'node:http';
import { Visit, newContext } from './support.mjs';

const PATH = '/konsul';
const HTTPS_PORT = 26790;

/** Forwards everything below PATH to a node. Like Apache, it refuses encoded slashes. */
function forwarder(node) {
  const { hostname, port } = new URL(node);
  return createServer((asked, answer) => {
    const [path] = asked.url.split('?');
    if (!path.startsWith(`${PATH}/`) || path.includes('%2F')) return answer.writeHead(404).end();
    const { method, headers } = asked;
    const forwarded = request({ hostname, port, method, headers, path: asked.url.slice(PATH.length) }, (answered) => {
      answer.writeHead(answered.statusCode, answered.headers);
      answered.pipe(answer);
    });
    forwarded.on('error', () => answer.destroy());
    answer.on('close', () => forwarded.destroy());
    asked.pipe(forwarded);
  });
}

/** Creates a key on the page at this address. */
async function write(cluster, context, address, key) {
  const visit = await Visit.open(context, address);
  assert.ok(visit.page.url().endsWith('/ui/'));
  await visit.click('Keys', 'link');
  await visit.click('New key');
  await visit.page.getByLabel('Full key name').fill(key);
  await visit.page.getByRole('textbox', { name: 'Value' }).fill('1');
  visit.mayWrite = true;
  await visit.click('Save');
  await visit.text(`“${key}” saved.`);
  assert.equal(await cluster.ctl(['kv', 'get', key]), '1');
  await visit.click('Runbooks', 'link');
  await visit.page.locator('a[href="disk-full.md"]').first().click();
  await visit.heading(/disk/i);
  await visit.page.waitForURL('**/runbooks/disk-full.md');
  await visit.click('Keys', 'link');
  await visit.heading('Keys');
  await visit.close();
}

export async function proxy(cluster, browser) {
  const [node] = cluster.nodes;
  const server = forwarder(node.http);
  await new Promise((done) => server.listen(0, '127.0.0.1', done));
  // A failed journey must not keep the process alive.
  server.unref();
  const context = await newContext(browser, { ignoreHTTPSErrors: true });
  const address = `http://localhost:${server.address().port}${PATH}/`;
  await write(cluster, context, address, 'app/by-proxy');
  for (const method of ['GET', 'HEAD']) {
    const found = await fetch(`${address}ui`, { method });
    assert.deepEqual([found.status, found.url], [200, `${address}ui/`]);
  }

  const config = readFileSync(node.config, 'utf8');
  const restartWith = async (text) => {
    writeFileSync(node.config, text);
    await cluster.env('stop', 'n1');
    await cluster.restart();
  };
  await restartWith(`${config}[https]\nlisten = ["127.0.0.1:${HTTPS_PORT}"]\n`);
  await write(cluster, context, `https://localhost:${HTTPS_PORT}/`, 'by-https');
  await context.close();
  // A server whose settings differ from the others would be a problem in the next journeys.
  await restartWith(config);
  server.closeAllConnections();
  server.close();
}
