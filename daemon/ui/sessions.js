/** Sessions with their locks. Ending one frees a lock whose holder hangs. */

import { ask } from './api.js';
import { button, h, link, plural, roughKeyLink, steady, sorter, table, title, writes } from './dom.js';
import { live } from './live.js';
import { allowed } from './sign_in.js';
import { duration } from './time.js';
import { write } from './write.js';

/** The API lists at most this many locks of a session. */
const LOCKS_MAX = 100;
/** The list names this many; the view of one session and the confirmation name all. */
const NAMED_MAX = 5;

/** @param {SessionRow} session */
const nameOf = ({ name, id }) => name || id;

/** @param {SessionRow} session */
const lockCount = ({ locks }) => `${locks.length >= LOCKS_MAX ? 'at least ' : ''}${plural(locks.length, 'lock')}`;

/** @param {SessionRow} session */
function lifetime({ ttl, expires_in_ms, checks }) {
  const left = expires_in_ms ? `, expires in ${duration(expires_in_ms)} (2×TTL) unless renewed` : '';
  return `${ttl ? `TTL ${ttl}${left}` : 'No TTL'}. ${checks.length ? `Checks: ${checks.join(', ')}` : 'No checks'}.`;
}

/** @param {SessionRow} session */
function effect(session) {
  const { locks, behavior, lock_delay_ms } = session;
  if (locks.length === 0) return 'It holds no locks.';
  const what = behavior === 'delete' ? 'deletes the locked keys' : 'keeps the values';
  const when = lock_delay_ms ? `after ${duration(lock_delay_ms)}` : 'immediately';
  return `This releases ${lockCount(session)} and ${what}. Another client can acquire a lock ${when}, even if this application is still running.`;
}

/**
 * @param {View} view
 * @param {string} only the id of a session; empty: all
 */
export function sessions(view, only) {
  const after = view.query.get('after') ?? '';
  const order = steady((/** @type {SessionRow} */ session) => session.id);
  /** The session whose end has to be confirmed. */
  let asked = '';

  const askFor = (/** @type {string} */ id) => () => {
    asked = id;
    view.redraw();
  };

  /** @param {SessionRow} session */
  async function end(session) {
    await write({
      progress: `Ending the session “${nameOf(session)}”`,
      done: () => `The session “${nameOf(session)}” has ended.`,
      failed: 'Not ended',
      send: async () => (await ask(`session/destroy/${session.id}`, { method: 'PUT' })).data,
      isDone: async () => (await ask(`cluster/sessions?consistent&id=${session.id}`)).data.sessions.length === 0,
    });
    view.again();
  }

  /** @param {SessionRow} session */
  function question(session) {
    return h(
      'div.box.bad',
      { tabindex: -1 },
      h('p', {}, h('strong', {}, `End “${nameOf(session)}”? `), effect(session)),
      h(
        'div.actions',
        {},
        writes('End session', () => end(session), 'bad'),
        button('Cancel', askFor('')),
      ),
    );
  }

  /**
   * @param {SessionRow} session
   * @param {string[]} writable the hosts whose sessions the visitor may end
   */
  function row(session, writable) {
    const { id, node, locks } = session;
    const isAsked = asked === id;
    const named = only || isAsked ? locks : locks.slice(0, NAMED_MAX);
    const isCut = named.length < locks.length || locks.length >= LOCKS_MAX;
    return {
      key: id,
      cells: [
        [link('sessions', id, nameOf(session)), ' on ', link('hosts', node), h('span.said', {}, lifetime(session))],
        [
          named.map(({ key }) => h('div.mono', {}, key === '<hidden>' ? key : roughKeyLink(key))),
          (isCut || locks.length === 0) && h('span.said', {}, `Holds ${isCut ? lockCount(session) : 'no locks'}.`),
          isAsked ? question(session) : writable.includes(node) && h('div.actions', {}, writes('End…', askFor(id))),
        ],
      ],
    };
  }

  const sort = sorter(view, { Session: nameOf, Locks: ({ locks }) => locks.length });

  /** @param {Reader} reader */
  async function load({ get }) {
    const path = `cluster/sessions${only || after ? `?${new URLSearchParams(only ? { id: only } : { after })}` : ''}`;
    const { sessions, more } = /** @type {SessionPage} */ ((await get(path)).data);
    const hosts = [...new Set(sessions.map(({ node }) => node))];
    const answers = await allowed(hosts.map((host) => ['session', 'write', host]));
    const next = more ? sessions[sessions.length - 1].id : '';
    sessions.sort((a, b) => +!a.locks.length - +!b.locks.length || nameOf(a).localeCompare(nameOf(b)));
    return { rows: order(sessions), next, writable: hosts.filter((_, at) => answers[at]) };
  }

  /** @param {Awaited<ReturnType<typeof load>>} data */
  function draw({ rows, next, writable }) {
    const ofWhole = after || next ? undefined : sort;
    const holders = rows.filter(({ locks }) => locks.length).length;
    const count = `${plural(rows.length, 'session')}${next || after ? ' on this page' : ''}, ${holders} with locks`;
    const one = rows.length ? `Session ${only}` : 'This session has ended';
    const shown = (ofWhole?.sorted(rows) ?? rows).map((session) => row(session, writable));
    return [
      only && h('p.path', {}, link('sessions', '', 'Sessions')),
      title(only ? one : rows.length || after ? count : 'There are no sessions'),
      rows.length > 0 && table('Sessions', [['Session'], ['Locks', 'full']], shown, ofWhole),
      !only && rows.length === 0 && h('p', {}, 'An application creates a session to hold locks on keys.'),
      h(
        'div.actions',
        {},
        after && button('First page', () => (location.hash = view.at({ after: '' }))),
        next && button('Next page', () => (location.hash = view.at({ after: next }))),
      ),
    ];
  }

  return live(view, load, draw);
}
