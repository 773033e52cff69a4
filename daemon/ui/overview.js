/** The first view: what fails now, how the cluster is, and which keys changed last. */

import { Refusal, ask } from './api.js';
import { linked } from './datacenter.js';
import { command, h, keyLink, link, plural, state, steady, table, title } from './dom.js';
import { shownOutage } from './freshness.js';
import { live } from './live.js';
import { exactPart } from './name.js';
import { linkTable, picture } from './servers.js';
import { signInOffer } from './sign_in.js';
import { clock, when } from './time.js';
import { by, kindOfChange } from './value.js';

const ROWS_MAX = 100;

/** @typedef {Problems & { status: ClusterStatus | null }} Overview It has all problems. */

/** @param {View} view */
export function overview(view) {
  const order = steady((/** @type {Problem} */ problem) => problem.id);
  return live(view, load, (data) => ('node' in data ? withoutCluster(data) : shown(data, order(data.problems))));
}

/**
 * Returns only the status of a host that has no cluster yet.
 *
 * @param {Reader} reader
 * @returns {Promise<Overview | ClusterStatus>}
 */
async function load({ watch, get, signal }) {
  const path = 'cluster/problems?without-locks';
  try {
    let { data } = await watch(path);
    // The rows count causes and the picture needs each server's problems, so neither works with a cut list.
    if (data.count > data.problems.length) ({ data } = await get(`${path}&all`));
    return { ...data, status: data.cluster.id ? (await get('cluster/status')).data : null };
  } catch (error) {
    if (!(error instanceof Refusal && error.status === 503)) throw error;
    const status = await ask('cluster/status', { signal }).catch(() => null);
    if (!status || status.data.cluster_id) throw error;
    return status.data;
  }
}

/** @param {ClusterStatus} status */
const withoutCluster = ({ node }) => [
  title('This host has not joined a cluster yet'),
  h('p', {}, 'To create a cluster, run this on the host:'),
  command('sudo konsulctl cluster init'),
  h('p.below', {}, 'Or join one, with a token from one of its members:'),
  command('sudo konsulctl cluster join -'),
  h('p.quiet.below', {}, node.waiting && `Status: ${node.waiting}. `, 'This page updates automatically.'),
];

/** @param {Overview} data */
function verdict({ headline, count, problems, hidden = [], unknown = [], cluster }) {
  const outage = shownOutage();
  if (outage && outage.cause !== 'no-leader') {
    return h('div.verdict.unknown', {}, title('The health of the cluster is unknown'));
  }
  const isLeaderless = cluster.id !== null && !cluster.leader;
  // Only the cluster's operators get this problem, but every response says whether the node knows a leader.
  if (outage && !isLeaderless) {
    const step = nextStep('start the servers that are down', '', 'no-leader.md');
    return h('div.verdict.bad', {}, title('This node cannot reach a leader, so writes fail'), step);
  }
  const nodes = link('hosts', '', `${cluster.working} of ${plural(cluster.members, 'server')}`);
  const reserve = `The cluster tolerates ${cluster.may_fail ? plural(cluster.may_fail, 'failure') : 'no failure'}. `;
  const majority = 'Writes need a majority of the voters. ';
  const healthy = cluster.working === 1 ? ' is healthy. ' : ' are healthy. ';
  const isBad = isLeaderless || problems.some(({ severity }) => severity === 'critical');
  const kind = isBad ? 'bad' : count ? 'warn' : hidden.length || unknown.length ? 'unknown' : 'good';
  return h(
    `div.verdict.${kind}`,
    {},
    title(headline),
    h('p', {}, nodes, healthy, isLeaderless ? majority : reserve, backup(cluster)),
    unknown.map((sentence) => h('p', {}, `${capital(sentence)}.`)),
  );
}

/**
 * @param {Overview} data
 * @param {Problem[]} problems in the order of their rows
 * @returns {Child[]}
 */
function shown(data, problems) {
  const { planned = [], hidden = [], cluster, changes, status } = data;
  const heading = shownOutage() ? 'Last known problems' : 'Current problems';
  // A dead host is one row. It names what fails with it.
  const causes = problems.filter((problem) => !problem.explained_by);
  causes.sort((a, b) => Number(b.severity === 'critical') - Number(a.severity === 'critical'));
  const lacks = hidden.map(({ what, right }) => `${what} (${right})`).join(', ');
  return [
    verdict(data),
    status && picture(status, problems),
    causes.length > 0 && [h('h2', {}, heading), problemTable(heading, causes.slice(0, ROWS_MAX))],
    causes.length > ROWS_MAX && h('p.quiet.below', {}, `Showing the worst ${ROWS_MAX} of ${causes.length} problems.`),
    planned.length > 0 && [h('h2', {}, 'Planned'), problemTable('Planned', planned)],
    cluster.links && [h('h2', {}, 'Links with other datacenters'), linkTable(cluster.links)],
    lacks && [h('p.quiet.below', {}, `You lack permission to see ${lacks}. `), signInOffer()],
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
 * @param {Reader} reader
 * @returns {Promise<Problem[]>}
 */
export const allProblems = async ({ get }) => (linked.name ? [] : (await get('cluster/problems?all')).data.problems);

/** @param {string} text */
const capital = (text) => text.charAt(0).toUpperCase() + text.slice(1);

/** @param {Problems['cluster']} cluster */
function backup({ id, last_backup, last_backup_test }) {
  if (!last_backup) return id && ['There is ', link('backups', '', 'no backup'), ' yet.'];
  const which = (last_backup_test ?? 0) < last_backup ? 'an earlier one was tested' : 'last restore test';
  const tested = last_backup_test ? `${which} ${clock(last_backup_test)}` : 'not tested yet';
  return [link('backups', '', 'Last backup'), ` ${clock(last_backup)}; ${tested}.`];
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
      [
        view && !isAboutLink(problem) ? link(view, view === 'backups' ? '' : name, what) : what,
        cause && h('span.said', {}, cause),
        todo,
      ],
      since ? when(since) : null,
    ],
  };
}

/** @param {Change} change the newest one of its group */
function changed(change) {
  const { key, index, writer, kind, time, group } = change;
  const prefix = group?.folder ?? '';
  const what =
    group && group.keys > 1
      ? [link('changes', exactPart(prefix), plural(group.keys, 'key')), prefix && [' in ', h('span.mono', {}, prefix)]]
      : h('span.mono', {}, keyLink(key));
  return { key: `${index} ${key}`, cells: [what, kindOfChange(change), by(writer, kind), when(time)] };
}
