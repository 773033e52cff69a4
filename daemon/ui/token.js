/**
 * The token of the visitor. It stays in the storage of each tab, and the tabs keep each other current: the newest
 * sign-in wins, and signing out ends all of them. Each change is announced as the event `token`.
 */

/** The page at this path. Pages behind one proxy share the storage of the browser. */
export const PLACE = `konsul ${new URL('..', import.meta.url).pathname}`;

/** The names of unsaved texts in the storage of a tab begin with this. */
export const DRAFTS = `${PLACE} draft `;
/** The time of the last sign-out that this tab has followed. */
const FOLLOWED = `${PLACE} signed out`;

/**
 * Texts in a storage of the browser. If the browser blocks it, or it is full, the page keeps them until it is loaded
 * again.
 *
 * @param {() => Storage} find
 */
function texts(find) {
  /** @type {Map<string, string>} */
  const own = new Map();
  return {
    /** @param {string} name */
    get(name) {
      try {
        return find().getItem(name) ?? own.get(name) ?? '';
      } catch {
        return own.get(name) ?? '';
      }
    },
    /**
     * @param {string} name
     * @param {string} text empty: none
     */
    set(name, text) {
      own.set(name, text);
      try {
        if (text) find().setItem(name, text);
        else find().removeItem(name);
      } catch {
        // `own` has it.
      }
    },
    /** @param {string} prefix of the names to remove */
    clear(prefix) {
      const names = [...own.keys()];
      try {
        names.push(...Object.keys(find()));
      } catch {
        // `own` has them all.
      }
      for (const name of names) if (name.startsWith(prefix)) this.set(name, '');
    },
  };
}
export const ofTab = texts(() => sessionStorage);
const ofBrowser = texts(() => localStorage);

const [token = '', cluster = '', since = '0'] = ofTab.get(PLACE).split(' ');

/** The token, the mark of its cluster, and the time of the sign-in. `ending` says why the tab has lost its token. */
export const session = { token, cluster, since: Number(since), ending: '' };

const channel = new BroadcastChannel(PLACE);

/** @param {Partial<typeof session>} next */
function store(next) {
  const { token, cluster, since } = Object.assign(session, { ending: '' }, next);
  ofTab.set(PLACE, token && `${token} ${cluster} ${since}`);
  dispatchEvent(new Event('token'));
}

/**
 * Signs all tabs in.
 *
 * @param {string} token
 * @param {string} cluster
 */
export function useToken(token, cluster) {
  followSignOut();
  // Another tab has to accept it even if the clock was set back.
  store({ token, cluster, since: Math.max(Date.now(), session.since + 1, signedOutAt() + 1) });
  channel.postMessage(session);
}

/**
 * Drops a token that no longer works. Its time stays, so that no other tab can hand it over again.
 *
 * @param {string} ending a sentence for the visitor
 */
export const endToken = (ending) => store({ token: '', ending });

export function signOut() {
  ofBrowser.set(PLACE, String(Math.max(Date.now(), session.since)));
  channel.postMessage('out');
  leave();
}

/** Leaves nothing that the token has read. A draft contains the stored value, too. */
function leave() {
  ofTab.clear(DRAFTS);
  ofTab.set(FOLLOWED, String(signedOutAt()));
  if (session.token || session.ending) endToken('');
}

const signedOutAt = () => Number(ofBrowser.get(PLACE));

/** A tab that slept, or that the browser opens again, has missed the message of a sign-out. */
function followSignOut() {
  const isMissed = signedOutAt() > Number(ofTab.get(FOLLOWED));
  if (session.since <= signedOutAt() && (session.token || isMissed)) leave();
}

channel.onmessage = ({ data }) => {
  followSignOut();
  if (data === 'ask' && session.token) channel.postMessage(session);
  else if (data === 'out') leave();
  else if (data.token && data.since > Math.max(session.since, signedOutAt())) store(data);
};
addEventListener('pageshow', followSignOut);
document.addEventListener('visibilitychange', followSignOut);
followSignOut();
channel.postMessage('ask');
