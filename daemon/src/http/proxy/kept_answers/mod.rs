//! The newest response to each read that may be stale. An agent returns it while no server answers, and instead of the older response
//! of a server that is behind.
//!
//! If clients repeat a read, the host follows it: one blocking query at a time receives each new answer, and clients get the last one without
//! a request to a server. Each further query needs two reads of the last response. So a response that changes more often than clients read it
//! is not refreshed.

use crate::http::protocol::body::{self, Body};
use crate::http::protocol::headers::{self, name, value};
use crate::http::proxy::forwarded_read::Digest;
use crate::http::validity::Validity;
use crate::raft::Contact;
use crate::upstream::{Freshness, LastAnswers, Upstream};
use bytes::Bytes;
use hyper::header::{AGE, HeaderValue};
use hyper::{Response, StatusCode};
use konsul_api::sync::lock;
use konsul_state::Index;
use std::convert::Infallible;
use std::num::NonZeroU64;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::sync::oneshot;
use tokio::time::sleep;

/// A longer response is not cached.
pub(crate) const ANSWER_BYTES_MAX: usize = 4 << 20;
/// A response is removed if no client has asked for it for this time.
const UNUSED_MAX: Duration = Duration::from_secs(600);
/// How often unused responses are removed.
const INTERVAL: Duration = Duration::from_secs(60);
/// A read is refreshed if a client repeats it within this time and the response is unchanged.
const REPEATED_WITHIN: Duration = Duration::from_secs(10);
/// The most reads that are refreshed at the same time. Each one needs a connection, and a server accepts 16,384 from all hosts together.
const FOLLOWED_MAX: usize = 32;
/// A longer response is not refreshed, because each change would send all of it again.
const FOLLOWED_BYTES_MAX: usize = 64 << 10;

/// The last response to each read. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(crate) struct KeptAnswers(Arc<Mutex<Answers>>);

type Answers = LastAnswers<Digest, Kept>;

#[derive(Debug)]
struct Kept {
    answer: Response<Bytes>,
    validity: Validity,
    freshness: Freshness,
    /// How often clients have read it. While a query keeps it current, this is counted from the beginning of the query.
    reads: u64,
    /// Open as long as a query keeps this response current. If it is dropped, the query ends.
    follower: Option<oneshot::Sender<Infallible>>,
}

/// A cached response for a client.
pub(crate) struct Aged {
    answer: Response<Bytes>,
    /// For how long the leader may have had another response.
    pub(crate) age: Duration,
    /// Whether this host knows of a leader.
    known_leader: bool,
}

impl Aged {
    /// Returns the response with the headers that report its age.
    pub(crate) fn into_response(self) -> Response<Body> {
        let mut response = self.answer.map(Body::Whole);
        let meta = response.headers_mut();
        let contact = Contact::with_age(self.known_leader, self.age);
        headers::contact_meta(meta, contact);
        meta.insert(AGE, HeaderValue::from(self.age.as_secs()));
        if let Some(cache) = meta.get_mut(name::CACHE) {
            *cache = value::HIT;
        }
        response
    }
}

/// The query that keeps a response current.
pub(crate) struct Follower {
    kept: KeptAnswers,
    read: Digest,
    /// The index after which the query waits.
    pub(crate) seen: NonZeroU64,
    /// Closed when the response is removed.
    pub(crate) removed: oneshot::Receiver<Infallible>,
}

impl Kept {
    fn is_followed(&self) -> bool {
        self.follower.as_ref().is_some_and(|follower| !follower.is_closed())
    }

    fn since_received(&self, now: Instant) -> Duration {
        now.saturating_duration_since(self.freshness.received)
    }

    /// Returns whether the client may still have the response. `revoked`: the index of the newest change that took permissions from
    /// clients.
    fn holds(&self, revoked: Index, now: Instant) -> bool {
        self.validity.holds(revoked, self.since_received(now))
    }

    fn has_index_of(&self, answer: &Response<Body>) -> bool {
        self.answer.headers().get(name::INDEX) == answer.headers().get(name::INDEX)
    }

    /// Returns whether this response has a change that the one of a server lacks.
    fn is_newer_than(&self, answer: &Response<Body>, now: Instant) -> bool {
        has_data(answer) && !self.has_index_of(answer) && freshness(answer, now).is_behind(&self.freshness)
    }

    /// Returns the index after which a query waits for the next response, or `None` if the response cannot be refreshed.
    fn index(&self) -> Option<NonZeroU64> {
        let headers = self.answer.headers();
        // If the client gains a permission, the response changes, but no query reports that.
        let is_whole = !headers.contains_key(name::SHORTENED);
        let index = headers.get(name::INDEX)?.to_str().ok()?.parse().ok();
        let is_found = self.answer.status() == StatusCode::OK;
        index.filter(|_| is_found && is_whole && self.answer.body().len() <= FOLLOWED_BYTES_MAX)
    }
}

impl KeptAnswers {
    /// Compares the response of a server with the cached one. Keeps and returns the newer of them. `revoked`: as for [`KeptAnswers::find`].
    pub(crate) fn newest(
        &self,
        read: Digest,
        mut answer: Response<Body>,
        revoked: Index,
        now: Instant,
    ) -> Response<Body> {
        let Freshness { has_leader, lag, .. } = freshness(&answer, now);
        let mut answers = lock(&self.0);
        match answers.find(&read, now, |kept| kept.holds(revoked, now)) {
            Some(kept) if kept.is_newer_than(&answer, now) => {
                let age = kept.freshness.age(now);
                return Aged { answer: kept.answer.clone(), age, known_leader: has_leader }.into_response();
            }
            // The query that follows the read is about to receive the same change, and then continues.
            Some(kept) if kept.is_followed() => {
                if has_data(&answer) && !kept.has_index_of(&answer) {
                    let (reads, follower) = (kept.reads, kept.follower.take());
                    replace(&mut answers, read, &answer, reads, now);
                    answers.find(&read, now, |_| true).into_iter().zip(follower).for_each(|(kept, follower)| {
                        kept.follower = Some(follower);
                    });
                }
            }
            kept => {
                let repeated =
                    kept.filter(|kept| kept.has_index_of(&answer) && kept.since_received(now) < REPEATED_WITHIN);
                let reads = repeated.map_or(0, |kept| kept.reads) + 1;
                replace(&mut answers, read, &answer, reads, now);
            }
        }
        if has_data(&answer) && !has_leader {
            answer.headers_mut().insert(AGE, HeaderValue::from(lag.as_secs()));
        }
        answer
    }

    /// Begins to refresh this read if clients repeat it. Returns the query that the caller has to send.
    pub(crate) fn follow(&self, read: Digest, now: Instant) -> Option<Follower> {
        let mut answers = lock(&self.0);
        let followed = answers.count(Kept::is_followed);
        let kept = answers.find(&read, now, |_| true)?;
        if kept.reads < 2 || kept.is_followed() || followed >= FOLLOWED_MAX {
            return None;
        }
        let seen = kept.index()?;
        let (follower, removed) = oneshot::channel();
        kept.follower = Some(follower);
        kept.reads = 0;
        Some(Follower { kept: self.clone(), read, seen, removed })
    }

    /// Returns the response to this read if it is refreshed. `revoked`: as for [`KeptAnswers::find`]. `silence`: the time since a server
    /// with a leader last answered.
    pub(crate) fn current(
        &self,
        read: &Digest,
        revoked: Index,
        silence: Option<Duration>,
        now: Instant,
    ) -> Option<Aged> {
        let mut answers = lock(&self.0);
        let kept = answers.find(read, now, |kept| kept.holds(revoked, now)).filter(|kept| kept.is_followed())?;
        kept.reads += 1;
        let freshness = kept.freshness.followed(now, silence);
        Some(Aged { answer: kept.answer.clone(), age: freshness.age(now), known_leader: freshness.has_leader })
    }

    /// Returns the last response to this read. Removes it if the client may have lost the permission for it. `revoked`: the index of the
    /// newest change that took permissions from clients.
    pub(crate) fn find(&self, read: &Digest, revoked: Index, now: Instant) -> Option<Aged> {
        let mut answers = lock(&self.0);
        let kept = answers.find(read, now, |kept| kept.holds(revoked, now))?;
        Some(Aged { answer: kept.answer.clone(), age: kept.freshness.age(now), known_leader: false })
    }

    /// Removes unused responses from time to time, except while this host is cut off.
    pub(crate) async fn clean(self, upstream: Upstream) {
        loop {
            sleep(INTERVAL).await;
            if !upstream.is_cut_off() {
                lock(&self.0).remove_unused(UNUSED_MAX, Instant::now());
            }
        }
    }
}

impl Follower {
    /// Replaces the response. Returns the query for the next one, if clients have repeated the read in the meantime.
    pub(crate) fn learn(self, answer: &Response<Body>, now: Instant) -> Option<Follower> {
        let mut answers = lock(&self.kept.0);
        let kept = answers.find(&self.read, now, |_| true).filter(|kept| !kept.is_newer_than(answer, now))?;
        let reads = kept.reads;
        replace(&mut answers, self.read, answer, reads, now);
        drop(answers);
        self.kept.follow(self.read, now)
    }
}

/// Returns whether a server has read its state for this response. That a key is absent counts, too.
fn has_data(answer: &Response<Body>) -> bool {
    matches!(answer.status(), StatusCode::OK | StatusCode::NOT_FOUND)
}

fn freshness(answer: &Response<Body>, received: Instant) -> Freshness {
    let lag_ms = answer.headers().get(name::LAST_CONTACT).and_then(|value| value.to_str().ok()?.parse().ok());
    Freshness {
        state: answer.extensions().get::<Validity>().map(|validity| validity.state),
        has_leader: !headers::says(answer.headers(), name::KNOWN_LEADER, "false"),
        lag: Duration::from_millis(lag_ms.unwrap_or_default()),
        received,
    }
}

/// Replaces the previous response. Removes it if the new one cannot be cached, or if the client has lost the permission for it.
fn replace(answers: &mut Answers, read: Digest, answer: &Response<Body>, reads: u64, now: Instant) {
    if !has_data(answer) && answer.status() != StatusCode::FORBIDDEN {
        return;
    }
    let validity = answer.extensions().get::<Validity>().filter(|_| has_data(answer));
    match validity.zip(body::copy(answer)) {
        Some((&validity, copy)) => {
            let bytes = copy.body().len();
            let kept = Kept { answer: copy, validity, freshness: freshness(answer, now), reads, follower: None };
            answers.keep(read, kept, bytes, now);
        }
        None => answers.remove(&read),
    }
}

#[cfg(test)]
mod tests;
