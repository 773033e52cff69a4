/** The last backup, and the last test that restored one. */

import { facts, h, title } from './dom.js';
import { live } from './live.js';
import { allProblems, capital, problemTable } from './overview.js';
import { when } from './time.js';
import { size } from './value.js';

/** @param {BackupDone | null | undefined} done */
const described = (done) =>
  done ? [when(Date.parse(done.time)), `, ${size(done.bytes)}, up to log index ${done.index}`] : 'never';

/** @param {Backups} backups */
function answer({ saved, verified }) {
  if (!saved) return 'There is no backup yet';
  if (!verified) return 'No backup has been tested yet';
  const isSame = verified.index === saved.index && verified.time >= saved.time;
  return isSame ? 'The last backup passed its test' : 'An earlier backup passed its test';
}

/** @param {View} view */
export function backups(view) {
  live(
    view,
    () => 'cluster/backup',
    async (/** @type {Backups} */ data) => {
      const { saved, verified, on_shelf } = data;
      const problems = (await allProblems(view.signal)).filter(({ kind }) => kind === 'backup');
      view.show(
        title(problems.length ? capital(problems[0].text) : answer(data)),
        facts(
          ['Last backup', described(saved)],
          !!on_shelf && on_shelf.index !== saved?.index && ['Last in the backup destination', described(on_shelf)],
          ['Last restore test', described(verified)],
        ),
        problems.length > 0 && problemTable('Problems of backups', problems),
        h('h2', {}, 'Back up now'),
        h('p', {}, 'On a server, this saves a backup and restores it as a test:'),
        h('pre', {}, 'sudo konsulctl snapshot backup'),
      );
    },
  );
}
