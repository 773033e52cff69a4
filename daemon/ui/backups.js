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
  return isSame ? 'The last backup passed its test' : 'An earlier backup passed its test';
}

/** @param {BackupDestination} destination */
const encryption = (destination) =>
  destination.encryption ? state('good', 'Encrypted with age') : state('warn', 'Not encrypted');

/** @param {Backups} backups */
function period({ restorable, failures = [] }) {
  if (!restorable) return 'unknown until a test has read the destination';
  const [from, until] = [restorable.from, restorable.until].map((time) => when(Date.parse(time)));
  const span =
    restorable.from === restorable.until ? ['the state of ', from] : ['every point in time from ', from, ' to ', until];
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
          ['Destination', destination ? h('span.mono', {}, destination.location) : 'none is reported'],
          !!destination && ['Encryption', encryption(destination)],
          ['Can be restored', period(data)],
          ['Last backup', described(saved)],
          !!on_shelf && on_shelf.index !== saved?.index && ['Last in the backup destination', described(on_shelf)],
          ['Last restore test', described(verified)],
        ),
        problems.length > 0 && problemTable('Problems of backups', problems),
        h('h2', {}, 'Back up now'),
        h('p', {}, 'On a server, this saves a backup and restores it as a test:'),
        command('sudo konsulctl snapshot backup'),
        h('p.below', {}, h('a', { href: 'runbooks/backup-restore.md' }, 'Runbook: save and restore')),
      );
    },
  );
}
