// usage: draw.mjs PAGE.json… — of each page with its data a picture, PAGE.png, by Chromium.
import { readFile } from 'node:fs/promises';
import { execFileSync } from 'node:child_process';
import { dirname, join } from 'node:path';
import { fileURLToPath } from 'node:url';
import { build } from 'esbuild';
import { chromium } from 'playwright-core';

const here = dirname(fileURLToPath(import.meta.url));
const bundle = await build({
  entryPoints: [join(here, 'page.jsx')],
  bundle: true, write: false, outdir: 'out', minify: true, jsx: 'automatic', logLevel: 'error',
  define: { 'process.env.NODE_ENV': '"production"', global: 'window' },
  loader: { '.svg': 'dataurl', '.png': 'dataurl', '.ttf': 'empty', '.woff2': 'empty' },
});
const text = (end) => bundle.outputFiles.filter((file) => file.path.endsWith(end)).map((file) => file.text).join('\n');

const program = execFileSync('which', ['chromium'], { encoding: 'utf8' }).trim();
// It sandboxes nothing for root, and refuses to start then unless it is told that this is meant.
const browser = await chromium.launch({ executablePath: program, chromiumSandbox: process.getuid() !== 0 });
let failed = false;
for (const path of process.argv.slice(2)) {
  const page = await browser.newPage({ viewport: { width: 1500, height: 1000 } });
  page.on('pageerror', (error) => { failed = true; console.error(`${path}: ${error.stack}`); });
  // A page with an address, for only such a one may remember things, which some of the components do.
  await page.route('http://page/', (route) => route.fulfill({ contentType: 'text/html', body: '<!doctype html><div id="root"></div>' }));
  await page.goto('http://page/');
  await page.addStyleTag({ content: text('.css') });
  await page.addScriptTag({ content: `window.page = ${await readFile(path, 'utf8')}` });
  await page.addScriptTag({ content: text('.js') });
  await page.locator('main').screenshot({ path: path.replace(/json$/, 'png'), animations: 'disabled', timeout: 120_000 });
  await page.close();
}
await browser.close();
process.exitCode = failed ? 1 : 0;
