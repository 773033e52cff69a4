/** The first view: what fails now, how the cluster is, and which keys changed last. */

import { Refusal, ask, read, session } from './api.js';
import { linked } from './datacenter.js';
import { command, h, link, plural, state, steady, table, title } from './dom.js';
import { live, pause } from './live.js';
import { linkTable, picture } from './servers.js';
import { signInOffer } from './sign_in.js';
import { clock, when } from './time.js';
import { by } from './value.js';

const DAY_MS = 86_400_000;
/** New problems wait at most this long for the picture of the servers. */
const STATUS_WAIT_MS = 1_000;

/** @param {View} view */
export function overview(view) {
  const order = steady((/** @type {Problem} */ problem) => problem.id);
  /** @type {(() => Child) | null} Makes new elements each time, because drawing consumes them. */
  let servers = null;
  const draw = async (/** @type {Problems} */ data) => {
    const show = () => view.show(...shown(data, order(data.problems), servers?.()));
    const timer = setTimeout(show, STATUS_WAIT_MS);
    servers = data.cluster.id ? await readServers(data, view.signal) : null;
    clearTimeout(timer);
    show();
  };
  live(
    view,
    () => 'cluster/problems?without-locks',
    draw,
    (error) => withoutCluster(view, error),
  );
}

/**
 * @param {Problems} data
 * @param {AbortSignal} signal
 */
function readServers({ count, problems }, signal) {
  // A list that was cut may lack the problem of a server.
  const all = count > problems.length ? allProblems(signal) : problems;
  return Promise.all([read('cluster/status', signal), all]).then(
    ([status, found]) =>
      () =>
        picture(status.data, found),
    () => () => h('p.quiet.below', {}, 'Server status is unavailable.'),
  );
}

/**
 * Shows how to form or join a cluster, until the host has one.
 *
 * @param {View} view
 * @param {Refusal} error
 */
async function withoutCluster(view, error) {
  if (error.status !== 503) return view.fail(error);
  while (!view.signal.aborted) {
    const { data } = await ask('cluster/status', { signal: view.signal });
    const status = /** @type {ClusterStatus} */ (data);
    if (status.cluster_id) {
      // Now the node also knows who the visitor is.
      dispatchEvent(new Event('identity'));
      return;
    }
    view.show(
      title('This host has not joined a cluster yet'),
      h('p', {}, 'To create a cluster, run this on the host:'),
      command('sudo konsulctl cluster init'),
      h('p.below', {}, 'Or join one, with a token from one of its members:'),
      command('sudo konsulctl cluster join -'),
      h(
        'p.quiet.below',
        {},
        status.node.waiting && `Status: ${status.node.waiting}. `,
        'This page updates automatically.',
      ),
    );
    await pause(2_000, view.signal);
  }
}

/**
 * @param {Problems} data
 * @param {Problem[]} problems
 * @param {Child} servers
 * @returns {Child[]}
 */
function shown({ headline, count, planned = [], hidden = [], unknown = [], cluster, changes }, problems, servers) {
  const { outage } = session;
  const heading = outage ? `Problems as of ${clock(outage.since)}` : 'Current problems';
  // A dead host is one row. It names what fails with it.
  const causes = problems.filter((problem) => !problem.explained_by);
  causes.sort((a, b) => Number(b.severity === 'critical') - Number(a.severity === 'critical'));
  const explained = problems.length - causes.length;
  // Only the cluster's operators get this problem, but every response says whether the node knows a leader.
  const isLeaderless = cluster.id ? !cluster.leader : outage?.silent === false;
  const isUntold = isLeaderless && !problems.some(({ id }) => id === 'quorum');
  const nodes = link('hosts', '', `${cluster.working} of ${plural(cluster.members, 'server')}`);
  const reserve = `The cluster tolerates ${cluster.may_fail ? plural(cluster.may_fail, 'failure') : 'no failure'}. `;
  const majority = 'Writes need a majority of the voters. ';
  const healthy = cluster.working === 1 ? ' is healthy. ' : ' are healthy. ';
  const isBad = isLeaderless || problems.some(({ severity }) => severity === 'critical');
  const kind = isBad ? 'bad' : count ? 'warn' : hidden.length || unknown.length ? 'unknown' : 'good';
  const verdict = [
    title(isUntold ? 'This node cannot reach a leader, so writes fail' : (headline ?? shortened(count))),
    h('p', {}, nodes, healthy, isLeaderless ? majority : reserve, backup(cluster)),
    isUntold && nextStep('start the servers that are down', '', 'no-leader.md'),
    unknown.map((sentence) => h('p', {}, `${capital(sentence)}.`)),
  ];
  return [
    h(`div.verdict.${kind}`, {}, verdict),
    servers,
    causes.length > 0 && h('h2', {}, heading),
    causes.length > 0 && problemTable(heading, causes),
    count > problems.length &&
      h('p.quiet.below', {}, `Showing the worst ${causes.length} of ${count - explained} problems.`),
    planned.length > 0 && [h('h2', {}, 'Planned'), problemTable('Planned', planned)],
    cluster.links && [h('h2', {}, 'Links with other datacenters'), linkTable(cluster.links)],
    hidden.length > 0 && [
      h(
        'p.quiet.below',
        {},
        `You lack permission to see ${hidden.map(({ what, right }) => `${what} (${right})`).join(', ')}. `,
      ),
      signInOffer(),
    ],
    h('h2', {}, 'Recent changes'),
    changes.length
      ? table(
          'Recently changed keys',
          [['Key'], ['Change', 'narrow'], ['By', 'wide'], ['When', 'narrow']],
          changes.map(changed),
        )
      : h('p.quiet', {}, 'No recent changes to keys that you can read.'),
    h('p.below', {}, link('changes', '', 'All changes')),
  ];
}

/**
 * Everything that fails now. All views take their words from it. A linked datacenter does not report its problems.
 *
 * @param {AbortSignal} signal
 * @returns {Promise<Problem[]>}
 */
export const allProblems = async (signal) =>
  linked.name ? [] : (await read('cluster/problems?all', signal)).data.problems;

/**
 * The answer of a server of the version before, which has no sentence for it.
 *
 * @param {number} count
 */
const shortened = (count) =>
  session.outage ? 'The cluster has no leader' : count ? plural(count, 'problem') : 'No known problems';

/** @param {string} text */
export const capital = (text) => text.charAt(0).toUpperCase() + text.slice(1);

/** @param {Problems['cluster']} cluster */
function backup({ id, last_backup, last_backup_test }) {
  if (!last_backup) return id && ['There is ', link('backups', '', 'no backup'), ' yet.'];
  const isOld = last_backup_test && Date.now() - last_backup_test > 14 * DAY_MS;
  const tested = last_backup_test ? `${isOld ? 'last ' : ''}tested ${clock(last_backup_test)}` : 'not tested yet';
  return [link('backups', '', 'Last backup'), ` ${clock(last_backup)}, ${tested}.`];
}

/**
 * @param {string} advice
 * @param {string} [line] the command
 * @param {string} [runbook] its file name
 */
export const nextStep = (advice, line, runbook) =>
  h(
    'div.next',
    {},
    h('span', {}, 'Next step: ', advice, advice && line && ': '),
    line && command(line),
    runbook && h('a', { href: `runbooks/${encodeURIComponent(runbook)}` }, 'Runbook'),
  );

/**
 * @param {string} about
 * @param {Problem[]} problems
 */
export const problemTable = (about, problems) =>
  table(
    about,
    [
      ['State', 'narrow'],
      ['Problem', 'full'],
      ['Since', 'narrow'],
    ],
    problems.map(row),
  );

/**
 * The problem of a link has the kind `host`, but its name is that of a datacenter.
 *
 * @param {Problem} problem
 */
export const isAboutLink = ({ reason }) => reason === 'link_down';

/** @param {Problem} problem */
function row(problem) {
  const { id, kind, severity, name, title = '', text, output, cause = output, since, next, step, runbook } = problem;
  const isBad = severity === 'critical';
  const word = kind === 'maintenance' ? 'Maintenance' : isBad ? (kind === 'service' ? 'Down' : 'Critical') : 'Warning';
  const view = { service: 'services', host: 'hosts', member: 'hosts', backup: 'backups' }[/** @type {string} */ (kind)];
  const what = title || text;
  const advice = step ? [step.host && `on ${step.host}`, step.advice].filter(Boolean).join(', ') : (next ?? '');
  const todo = (step || next) && nextStep(advice, step?.command, runbook);
  return {
    key: id,
    cells: [
      state(isBad ? 'bad' : 'warn', word),
      [view && !isAboutLink(problem) ? link(view, name, what) : what, cause && h('span.said', {}, cause), todo],
      since ? when(since) : null,
    ],
  };
}

/** @param {Change} change the newest one of its group */
function changed({ key, index, writer, kind, time, group }) {
  const prefix = group?.folder ?? '';
  const what =
    group && group.keys > 1
      ? [link('changes', prefix, plural(group.keys, 'key')), prefix && [' in ', h('span.mono', {}, prefix)]]
      : link('keys', key, h('span.mono', {}, key));
  return { key: `${index} ${key}`, cells: [what, kind, by(writer, kind), when(time)] };
}
