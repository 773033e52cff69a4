/** The last backup with its test, where backups are, and what they can restore. */

import { command, facts, h, state, title } from './dom.js';
import { live } from './live.js';
import { allProblems, capital, problemTable } from './overview.js';
import { when } from './time.js';
import { size } from './value.js';

/** @param {BackupDone | null | undefined} done */
const described = (done) =>
  done
    ? [
        when(Date.parse(done.time)),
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

/** @param {Backups} backups */
function period({ restorable, failures = [] }) {
  if (!restorable) return 'not checked yet';
  const [from, until] = [restorable.from, restorable.until].map((time) => when(Date.parse(time)));
  const span = restorable.from === restorable.until ? ['only ', from] : ['from ', from, ' to ', until];
  const isInDoubt = failures.some(({ kind }) => kind !== 'settings');
  return isInDoubt ? [state('unknown', 'Unknown'), ' Before the failure: ', span] : [span, ', as last tested'];
}

/** @param {View} view */
export function backups(view) {
  live(
    view,
    () => 'cluster/backup',
    async (/** @type {Backups} */ data) => {
      const { saved, verified, on_shelf, destination = (on_shelf ?? saved)?.destination } = data;
      const problems = (await allProblems(view.signal)).filter(({ kind }) => kind === 'backup');
      view.show(
        title(problems.length ? capital(problems[0].text) : answer(data)),
        facts(
          ['Destination', destination ? h('span.mono', {}, destination.location) : 'none reported'],
          !!destination && ['Encryption', encryption(destination)],
          ['Point-in-time recovery range', period(data)],
          ['Last backup', described(saved)],
          !!on_shelf && on_shelf.index !== saved?.index && ['Last backup at the destination', described(on_shelf)],
          ['Last restore test', described(verified)],
        ),
        problems.length > 0 && problemTable('Backup problems', problems),
        h('h2', {}, 'Back up now'),
        h('p', {}, 'On a server, this takes a backup and tests that it can be restored:'),
        command('sudo konsulctl snapshot backup'),
        h('p.below', {}, h('a', { href: 'runbooks/backup-restore.md' }, 'Runbook: backups fail or are overdue')),
      );
    },
  );
}
