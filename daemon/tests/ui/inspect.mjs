// Checks the accessibility and the layout of a view. With PICTURES=DIRECTORY it also saves a picture of each screen.
import assert from 'node:assert/strict';
import { readFileSync } from 'node:fs';
import { createRequire } from 'node:module';
import { join } from 'node:path';

const axe = readFileSync(createRequire(import.meta.url).resolve('axe-core/axe.min.js'), 'utf8');
const RULES = ['wcag2a', 'wcag2aa', 'wcag21a', 'wcag21aa', 'wcag22aa', 'best-practice'];

/** The last one is that of a new context, so the journey continues as before. */
const SCREENS = [
  { colorScheme: 'light', width: 360, rules: RULES },
  { colorScheme: 'dark', width: 1200, rules: ['color-contrast', 'link-in-text-block'] },
  { colorScheme: 'light', width: 1200, rules: RULES },
];

/** Runs in the browser. Returns the times and column heads that have more lines than words. */
function brokenWords() {
  const isBroken = (element) => {
    const range = document.createRange();
    range.selectNodeContents(element);
    return range.getClientRects().length > element.textContent.split(' ').length;
  };
  return [...document.querySelectorAll('time, th:not(:has(*)), th button')]
    .filter(isBroken)
    .map((element) => element.textContent);
}

/** The context needs `bypassCSP`, because axe-core is a script that the policy of the page forbids. */
export async function inspect({ page }, name) {
  if (!(await page.evaluate(() => 'axe' in globalThis))) await page.evaluate(axe);
  for (const { colorScheme, width, rules } of SCREENS) {
    const what = `${name}-${colorScheme}-${width}`;
    await page.setViewportSize({ width, height: 800 });
    await page.emulateMedia({ colorScheme });
    if (process.env.PICTURES)
      await page.screenshot({ path: join(process.env.PICTURES, `${what}.png`), fullPage: true });
    const isWide = await page.evaluate(() => document.documentElement.scrollWidth > innerWidth);
    assert.ok(!isWide, `${what}: it scrolls sideways`);
    const headerHeight = await page.evaluate(() => document.querySelector('header').offsetHeight);
    assert.ok(headerHeight < 60, `${what}: the header has more than one line`);
    assert.deepEqual(await page.evaluate(brokenWords), [], what);
    const run = async (runOnly) => (await globalThis.axe.run(document, { runOnly })).violations;
    const violations = await page.evaluate(run, rules);
    const faults = violations.map(({ id, nodes }) => `${id}: ${nodes.map(({ html }) => html).join(' | ')}`);
    assert.deepEqual(faults, [], what);
  }
}
