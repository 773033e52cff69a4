/** The last backup with its test, where backups are, and what they can restore. */

import { command, facts, h, state, title } from './dom.js';
import { shownOutage } from './freshness.js';
import { live } from './live.js';
import { allProblems, problemTable } from './overview.js';
import { exactClock, when } from './time.js';
import { size } from './value.js';

/** @param {BackupDone | null | undefined} done */
const described = (done) =>
  done
    ? [
        when(Date.parse(done.time), exactClock),
        done.node && ` on ${done.node}`,
        `, ${size(done.bytes)}, up to log index ${done.index}`,
      ]
    : 'never';

/** @param {Backups} backups */
function answer({ saved, verified }) {
  if (!saved) return 'There is no backup yet';
  if (!verified) return 'No backup has been tested yet';
  const isSame = verified.index === saved.index && verified.time >= saved.time;
  return isSame ? 'The last backup passed its restore test' : 'An earlier backup passed its restore test';
}

/** @param {BackupDestination} destination */
const encryption = (destination) =>
  destination.encryption ? state('good', 'Encrypted with age') : state('warn', 'Not encrypted');

/**
 * @param {Backups['restorable'] | null} restorable
 * @param {{ kind: string }[]} failures
 */
function period(restorable, failures) {
  if (!restorable) return 'not checked yet';
  // Both ends are rounded inward, so that a restore to either of them works.
  const last = Date.parse(restorable.until);
  const first = Math.ceil(Date.parse(restorable.from) / 1_000) * 1_000;
  const [from, until] = [first, last].map((time) => when(time, exactClock));
  const span = first >= last ? ['only ', from] : ['from ', from, ' to ', until];
  const isInDoubt = failures.some(({ kind }) => kind !== 'settings');
  return isInDoubt ? [state('unknown', 'Unknown'), ' Before the failure: ', span] : [span, ', as last tested'];
}

/**
 * Describes what the shared destination can restore, and what each server with backups of its own can.
 *
 * @param {Backups} backups
 * @param {Problem[]} problems
 */
function periods({ restorable, failures = [], servers = [], server_copies = [] }, problems) {
  const isSecondSite = (/** @type {{ node: string }} */ { node }) =>
    servers.some((server) => server.node === node && server.own_copy);
  const ofCluster = failures.filter((failure) => !isSecondSite(failure));
  return [
    server_copies.every(isSecondSite) && h('div', {}, period(restorable, ofCluster)),
    server_copies.map(({ node, restorable }) => {
      const isDown = problems.some(({ reason, name }) => reason === 'member_down' && name === node);
      const own = failures.filter((failure) => failure.node === node);
      return h('div', {}, `on ${node}: `, isDown ? 'unknown, because it does not answer' : period(restorable, own));
    }),
  ];
}

/**
 * Says whether the servers see the same backups in a directory.
 *
 * @param {Backups} backups
 * @param {BackupDestination} destination
 */
function sharing({ servers = [], shared_directory, saved_by_host = [] }, { location }) {
  if (location.startsWith('s3://') || servers.length < 2) return '';
  const isOnShare = saved_by_host.some((backup) => backup.location === location && !backup.on_local_disk);
  return shared_directory === location && isOnShare ? 'yes' : 'no: each server has only its own backups there';
}

/** @param {View} view */
export function backups(view) {
  /** @param {Reader} reader */
  async function load(reader) {
    const [{ data }, problems] = await Promise.all([reader.get('cluster/backup'), allProblems(reader)]);
    return { data: /** @type {Backups} */ (data), all: problems };
  }

  return live(view, load, ({ data, all }) => {
    const problems = all.filter(({ kind }) => kind === 'backup');
    const { saved, verified, on_shelf, destination = (on_shelf ?? saved)?.destination } = data;
    const shared = destination && sharing(data, destination);
    const known = problems.length ? `Problem: ${problems[0].text}` : answer(data);
    return [
      title(shownOutage() ? 'The state of the backups is unknown' : known),
      facts(
        ['Destination', destination ? h('span.mono', {}, destination.location) : 'none reported'],
        !!shared && ['Shared', shared],
        !!data.only_on_servers && [
          'Off-host copy',
          [state('warn', 'None'), ' The loss of all servers takes every backup.'],
        ],
        !!destination && ['Encryption', encryption(destination)],
        ['Point-in-time recovery range', periods(data, all)],
        ['Last backup', described(saved)],
        !!on_shelf && on_shelf.index !== saved?.index && ['Last backup at the destination', described(on_shelf)],
        ['Last successful restore test', described(verified)],
      ),
      problems.length > 0 && problemTable('Backup problems', problems),
      h('h2', {}, 'Back up now'),
      h('p', {}, 'On a server, this takes a backup and tests that it can be restored:'),
      command('sudo konsulctl snapshot backup'),
      h('p.below', {}, h('a', { href: 'runbooks/backup-restore.md' }, 'Runbook: backups fail or are overdue')),
    ];
  });
}
