/** The settings that the cluster stores for all of its servers. The API never returns the secret ones. */

import { command, h, link, plural, table, title } from './dom.js';
import { live } from './live.js';

/** @param {Settings['settings'][number]} setting */
const row = ({ name, value, secret, host = '' }) => ({
  key: `${name} ${host}`,
  cells: [
    h('span.mono', {}, name),
    secret ? h('span.quiet', {}, 'set, and secret') : h('span.mono', {}, value),
    host ? link('hosts', host) : 'all servers',
  ],
});

/** @param {Answer<Settings>} answer */
function draw({ data: { source, settings } }) {
  if (source === 'files') {
    return [
      title('The cluster stores no settings yet'),
      h('p', {}, 'Each server uses its own backup.conf until this command imports them:'),
      command('sudo konsulctl upgrade finalize'),
    ];
  }
  return [
    title(
      settings.length ? `${plural(settings.length, 'setting')} of the cluster` : 'All settings have their defaults',
    ),
    settings.length > 0 && table('Settings', [['Setting'], ['Value', 'full'], ['Applies to']], settings.map(row)),
    h('p.below', {}, 'This command describes the settings for backups, notifications and the web proxy:'),
    command('konsulctl settings set --help'),
  ];
}

/** @param {View} view */
export const settings = (view) => live(view, ({ get }) => get('cluster/settings'), draw);
