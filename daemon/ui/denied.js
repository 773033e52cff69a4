/** The requests that the cluster has denied, as `konsulctl acl refusals` lists them. */

import { ask } from './api.js';
import { address, h, plural, searchField, table } from './dom.js';
import { freshness } from './freshness.js';
import { tokenName } from './sign_in.js';
import { when } from './time.js';

/** The token that applies to visitors without one. */
const ANONYMOUS = '00000000-0000-0000-0000-000000000002';
/** The search finds the others. */
const ROWS_MAX = 100;

/**
 * Returns `null` without a leader.
 *
 * @param {Reader} reader
 */
export async function loadDenied({ get, signal }) {
  if (freshness.cluster?.cause === 'no-leader') return null;
  const [{ data, headers }, tokens, catalog] = await Promise.all([
    ask('acl/refusals', { signal }),
    ask('acl/tokens?hide-secrets', { signal }),
    // Agents report to the servers, so a silent one leaves a gap.
    get('cluster/nodes').catch(() => null),
  ]);
  /** @type {HostRow[]} */
  const hosts = catalog?.data ?? [];
  const silent = hosts.filter(({ kind, silent }) => kind === 'agent' && silent).map(({ name }) => name);
  return {
    refusals: /** @type {RefusedRequest[]} */ (data).sort((a, b) => b.last.localeCompare(a.last)),
    tokens: new Map(/** @type {Token[]} */ (tokens.data).map((token) => [token.AccessorID, token])),
    unheard: [headers.get('X-Konsul-Unreached'), ...silent].filter(Boolean).join(', '),
    knowsAgents: catalog?.filtered === false,
    dropped: Number(headers.get('X-Konsul-Forgotten')),
    since: Date.parse(headers.get('X-Konsul-Recorded-Since') ?? ''),
  };
}

/**
 * @param {View} view
 * @param {Awaited<ReturnType<typeof loadDenied>>} denied
 * @returns {Child}
 */
export function deniedRequests(view, denied) {
  const heading = h('h2', {}, 'Denied requests');
  if (!denied) return [heading, h('p', {}, 'This list needs a leader.')];
  const { refusals, tokens, unheard, knowsAgents, dropped, since } = denied;

  /** @param {RefusedRequest} refusal */
  function client({ accessor }) {
    if (accessor === ANONYMOUS) return 'no token';
    const token = tokens.get(accessor);
    return token ? tokenName(token) : accessor ? `deleted token ${accessor.slice(0, 8)}` : 'unknown or expired token';
  }

  /** @param {RefusedRequest} refusal */
  function row(refusal) {
    const { accessor, from, missing, resource, times, last } = refusal;
    const isKnown = accessor !== ANONYMOUS && tokens.has(accessor);
    const name = isKnown
      ? h('a', { href: address('tokens', '', { find: accessor }) }, client(refusal))
      : client(refusal);
    const details = [isKnown && accessor, from && `at ${from}`].filter(Boolean).join(' ');
    const lacks = resource ? h('code', {}, missing) : 'a valid token';
    const cells = [[name, h('span.said', {}, details)], lacks, `${times}×`, when(Date.parse(last))];
    return { key: `${accessor} ${from} ${missing}`, cells };
  }

  const search = searchField(view, 'Search by client, address or permission');
  const fits = search.matcher();
  const found = refusals.filter((it) => [client(it), it.accessor, it.from, it.missing].some(fits));
  const shown = found.slice(0, ROWS_MAX);
  const gaps = [
    unheard && `it lacks the requests to ${unheard}`,
    dropped > 0 && `it had no space for ${plural(dropped, 'older row')}`,
  ].filter(Boolean);
  return [
    heading,
    gaps.length > 0 &&
      h('div.box', {}, h('p', {}, h('strong', {}, 'The list is incomplete: '), `${gaps.join(', and ')}.`)),
    h(
      'p.quiet',
      {},
      refusals.length ? `Showing ${shown.length} of ${refusals.length}, recorded` : 'None recorded',
      since ? [' since ', when(since)] : '',
      knowsAgents ? '.' : '. You may not see whether all agents have reported.',
    ),
    refusals.length > 0 && [
      h(
        'p',
        {},
        h('code', {}, "konsulctl acl token update ACCESSOR --allow 'PERMISSION'"),
        ' adds a permission to a token, and keeps the others. If a policy of the token denies the same name, remove that rule first, because it wins.',
      ),
      search.field,
    ],
    shown.length > 0 &&
      table(
        'Denied requests',
        [['Client'], ['Lacks', 'full'], ['Count', 'number'], ['Latest', 'narrow']],
        shown.map(row),
      ),
  ];
}
