// A real cluster and a real browser. A visit fails on each console message, each request to another host, and each write
// that no user asked for.
import assert from 'node:assert/strict';
import { execFile } from 'node:child_process';
import { accessSync, appendFileSync, chmodSync, constants, existsSync, mkdtempSync, rmSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { delimiter, join } from 'node:path';
import { Readable } from 'node:stream';
import { setTimeout } from 'node:timers/promises';
import { fileURLToPath } from 'node:url';
import { promisify } from 'node:util';
import { chromium } from 'playwright-core';

const run = promisify(execFile);
const root = fileURLToPath(new URL('../../..', import.meta.url));
const PORT_BASE = 26700;
/** A check of permissions is a POST that changes nothing. */
const AUTHORIZE = '/v1/internal/acl/authorize';

/** Removed at the end. The browser keeps its files here, too. */
export const scratch = mkdtempSync(join(tmpdir(), 'konsul-ui-'));
// Nodes of root run as other users.
chmodSync(scratch, 0o755);
process.env.TMPDIR = scratch;

export class Cluster {
  dir = join(scratch, 'cluster');
  portBase = PORT_BASE;
  datacenters = [];
  /** The token of `ask`, while the cluster is closed. */
  token = undefined;

  /** Takes the directory with konsuld and konsulctl. */
  constructor(bin = join(root, 'target/debug')) {
    this.bin = bin;
  }

  async env(...words) {
    const own = ['--dir', this.dir, '--bin', this.bin, '--port-base', String(this.portBase)];
    return (await run(join(root, 'scripts/env'), [...own, ...words])).stdout;
  }

  async start(...options) {
    await this.env(...options, 'start');
    this.nodes = JSON.parse(await this.env('json')).nodes;
    return this;
  }

  /** Starts the hosts that are down. A plain `start` would wait until an agent votes, too. */
  async restart() {
    await this.env('--unformed', 'start');
    for (const { http } of await this.processes()) {
      await eventually(async () => assert.equal((await fetch(`${http}/health/ready`)).status, 200));
    }
  }

  /** Starts another cluster, which has one server. It ends with this one at the latest. */
  async startDatacenter(name) {
    const other = Object.assign(new Cluster(this.bin), { dir: join(scratch, name), portBase: this.portBase + 20 });
    this.datacenters.push(other);
    await other.start('--nodes', '1');
    // The last section of the file is [http].
    appendFileSync(other.nodes[0].config, `datacenter = "${name}"\n`);
    await other.env('stop');
    return other.start();
  }

  /** Returns the hosts with their present process ids, agents included. */
  async processes() {
    return JSON.parse(await this.env('json')).nodes;
  }

  /** Joins one more host as an agent, and returns its name. */
  async addAgent() {
    await this.env('add');
    const host = (await this.processes()).at(-1);
    await this.ctl(['cluster', 'join', '-'], await this.ctl(['cluster', 'generate-token', '--role', 'agent']), host);
    return host.name;
  }

  async removeAgent(name) {
    await this.env('drop', name);
    await this.ctl(['cluster', 'remove', name]);
  }

  /** Runs konsulctl as an administrator of a host, and returns its output. `stdin` is a text, or yields parts of one. */
  async ctl(words, stdin = '', host = this.nodes[0]) {
    const server = `unix://${host.data_dir}/admin.sock`;
    const running = run(join(this.dir, 'bin/konsulctl'), ['--server', server, ...words], { maxBuffer: 1 << 28 });
    // A command that fails may leave a part of its input. Its own message says more than this error.
    running.child.stdin.on('error', () => {});
    Readable.from(stdin).pipe(running.child.stdin);
    return (await running).stdout.trim();
  }

  /** Runs konsulctl as a client of n1. */
  async ctlWithToken(token, words) {
    const env = { ...process.env, KONSUL_HTTP_ADDR: this.nodes[0].http, KONSUL_HTTP_TOKEN: token };
    return (await run(join(this.dir, 'bin/konsulctl'), words, { env })).stdout;
  }

  /** Sends a request, which must succeed, and returns the text of the answer. */
  async ask(method, path, body, http = this.nodes[0].http) {
    const headers = this.token ? { 'X-Consul-Token': this.token } : {};
    const request = { method, headers, body: body && JSON.stringify(body) };
    const answer = await fetch(`${http}/v1/${path}`, request);
    const text = await answer.text();
    assert.ok(answer.ok, `${method} ${path}: ${answer.status} ${text}`);
    return text;
  }

  /** Like `ask`, through the admin socket of n1. */
  async administer(method, path, body) {
    const options = ['--silent', '--show-error', '--fail', '--noproxy', '*', '--request', method];
    const request = ['--data', JSON.stringify(body), `http://localhost/v1/${path}`];
    return (await run('curl', [...options, '--unix-socket', this.nodes[0].admin_socket, ...request])).stdout;
  }

  /** Registers services of a host that is not in the cluster: batch-0000, batch-0001 and so on. */
  async registerServices(count) {
    const register = (at) =>
      this.ask('PUT', 'catalog/register', {
        Node: 'batch',
        Address: '10.0.0.99',
        Service: { Service: `batch-${String(at).padStart(4, '0')}`, Tags: ['v2'] },
      });
    for (let at = 0; at < count; at += 50) {
      await Promise.all(Array.from({ length: 50 }, (_, more) => register(at + more)));
    }
  }

  async end() {
    // Without this directory, the start has failed before there was a node.
    for (const cluster of [this, ...this.datacenters]) if (existsSync(cluster.dir)) await cluster.env('reset');
    rmSync(scratch, { recursive: true, force: true });
  }
}

function found(program) {
  const paths = (process.env.PATH ?? '').split(delimiter).map((dir) => join(dir, program));
  const path = paths.find((path) => {
    try {
      accessSync(path, constants.X_OK);
      return true;
    } catch {
      return false;
    }
  });
  assert.ok(path, `${program} is not installed`);
  return path;
}

export const ARGUMENTS = [
  '--disable-background-networking',
  '--disable-component-update',
  '--disable-sync',
  '--no-first-run',
];

export const launch = (options = {}) =>
  chromium.launch({
    executablePath: found('chromium'),
    headless: true,
    chromiumSandbox: process.getuid() !== 0,
    args: ARGUMENTS,
    ...options,
  });

export const newContext = (browser, options = {}) =>
  browser.newContext({ viewport: { width: 1200, height: 800 }, timezoneId: 'UTC', ...options });

/** Repeats a check until it passes, and throws its last error after a minute. */
export async function eventually(check) {
  const end = Date.now() + 60_000;
  for (;;) {
    try {
      return await check();
    } catch (error) {
      if (Date.now() > end) throw error;
    }
    await setTimeout(250);
  }
}

/** Runs a journey. A fault before a timeout is usually its cause, so it is reported first, with what each tab shows. */
export async function withFaults(journey) {
  Visit.unclosed.clear();
  try {
    await journey();
  } catch (cause) {
    const lines = [];
    for (const { page, faults } of Visit.unclosed) {
      lines.push(...faults, page.url(), (await page.locator('body').innerText()).slice(0, 1_000));
      await page.close();
    }
    throw new Error(`${lines.join('\n')}\nand then: ${cause.stack}`);
  }
}

/** A tab of a user. `mayWrite` and `mayFail` say what is expected of the page at the moment. */
export class Visit {
  /** The visits that are not closed yet. */
  static unclosed = new Set();

  faults = [];
  requests = [];
  mayWrite = false;
  mayFail = false;

  static async open(context, address, expectations = {}) {
    const visit = Object.assign(new Visit(), expectations);
    Visit.unclosed.add(visit);
    visit.page = await context.newPage();
    visit.page.setDefaultTimeout(60_000);
    const { host } = new URL(address);
    visit.page.on('console', (message) => {
      const isAnswer = message.text().startsWith('Failed to load resource');
      // The page polls, so any request may meet an election, or a change of access control. It then asks again.
      const isPassing = /status of 5\d\d/.test(message.text()) || message.location().url.includes('/acl/');
      const isAbsentKey = message.text().includes('status of 404') && message.location().url.includes('/v1/kv');
      if (!(isAnswer && (visit.mayFail || isPassing || isAbsentKey))) visit.faults.push(message.text());
    });
    visit.page.on('pageerror', (error) => visit.faults.push(String(error)));
    visit.page.on('request', (request) => {
      const url = new URL(request.url());
      visit.requests.push(request.url());
      const writes = request.method() !== 'GET' && !url.pathname.endsWith(AUTHORIZE);
      if (url.host !== host || (writes && !visit.mayWrite)) visit.faults.push(`${request.method()} ${url}`);
    });
    await visit.page.goto(address);
    await visit.heading(/./);
    return visit;
  }

  /** Waits for the answer of a view. */
  heading(name) {
    return this.page.getByRole('heading', { level: 1, name }).waitFor();
  }

  /** Waits for a text anywhere on the page. */
  text(text) {
    return this.page.getByText(text).first().waitFor();
  }

  click(name, role = 'button') {
    return this.page
      .getByRole(role, { name, exact: typeof name === 'string' })
      .first()
      .click();
  }

  /** Waits for a server in the picture of the cluster. */
  server(hasText) {
    return this.page.getByRole('list', { name: 'Servers' }).getByRole('listitem').filter({ hasText }).first().waitFor();
  }

  /** Presses the first button "Copy" of a part of the page, and waits until the clipboard has exactly this text. */
  async copy(part, text) {
    await this.page.context().grantPermissions(['clipboard-read', 'clipboard-write']);
    await part.getByRole('button', { name: 'Copy' }).first().click();
    const read = () => this.page.evaluate(() => navigator.clipboard.readText());
    for (let tries = 0; tries < 300 && (await read()) !== text; tries++) await this.page.waitForTimeout(100);
    assert.equal(await read(), text);
  }

  /** Signs in with the form on the page, and waits for the heading that follows. */
  async signIn(token, heading = /^You are signed in/) {
    await this.page.getByLabel('Token', { exact: true }).fill(token);
    await this.click('Sign in');
    await this.heading(heading);
  }

  async close() {
    Visit.unclosed.delete(this);
    assert.deepEqual(this.faults, []);
    await this.page.close();
  }
}
