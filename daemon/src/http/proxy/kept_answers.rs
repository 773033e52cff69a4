//! The last answers to reads that may be stale. A host without a server returns them while no server answers.
//!
//! If clients repeat a read, the host follows it: one blocking query at a time receives each new answer, and clients get the last one without
//! a request to a server. Each further query needs two reads of the last answer. So an answer that changes more often than clients read it is
//! not followed.

use crate::http::protocol::body::{self, Body};
use crate::http::protocol::headers::name;
use crate::http::proxy::forwarded_read::Digest;
use crate::http::validity::Validity;
use crate::upstream::{LastAnswers, Upstream};
use bytes::Bytes;
use hyper::{Response, StatusCode};
use konsul_api::sync::lock;
use konsul_state::Index;
use std::convert::Infallible;
use std::num::NonZeroU64;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::sync::oneshot;
use tokio::time::sleep;

/// A longer answer is not kept.
pub(crate) const ANSWER_BYTES_MAX: usize = 4 << 20;
/// An answer is removed if no client has asked for it for this time.
const UNUSED_MAX: Duration = Duration::from_secs(600);
/// How often unused answers are removed.
const INTERVAL: Duration = Duration::from_secs(60);
/// A read is followed if a client repeats it within this time and the answer is unchanged.
const REPEATED_WITHIN: Duration = Duration::from_secs(10);
/// The most reads that are followed at the same time. Each one needs a connection, and a server accepts 16,384 from all hosts together.
const FOLLOWED_MAX: usize = 32;
/// A longer answer is not followed, because each change would send all of it again.
const FOLLOWED_BYTES_MAX: usize = 64 << 10;

/// The last answer to each read. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(crate) struct KeptAnswers(Arc<Mutex<Answers>>);

type Answers = LastAnswers<Digest, Kept>;

#[derive(Debug)]
struct Kept {
    answer: Response<Bytes>,
    validity: Validity,
    received: Instant,
    /// How often clients have read it. While a query keeps it current, this is counted from the beginning of the query.
    reads: u64,
    /// Open as long as a query keeps this answer current. If it is dropped, the query ends.
    follower: Option<oneshot::Sender<Infallible>>,
}

/// The query that keeps an answer current.
pub(crate) struct Follower {
    kept: KeptAnswers,
    read: Digest,
    /// The index after which the query waits.
    pub(crate) seen: NonZeroU64,
    /// Closed when the answer is removed.
    pub(crate) removed: oneshot::Receiver<Infallible>,
}

impl Kept {
    fn is_followed(&self) -> bool {
        self.follower.as_ref().is_some_and(|follower| !follower.is_closed())
    }

    fn age(&self, now: Instant) -> Duration {
        now.saturating_duration_since(self.received)
    }

    /// Returns the index after which a query waits for the next answer, or `None` if the answer cannot be followed.
    fn index(&self) -> Option<NonZeroU64> {
        let headers = self.answer.headers();
        // If the client gains a right, the answer changes, but no query reports that.
        let is_whole = !headers.contains_key(name::SHORTENED);
        let index = headers.get(name::INDEX)?.to_str().ok()?.parse().ok();
        index.filter(|_| is_whole && self.answer.body().len() <= FOLLOWED_BYTES_MAX)
    }
}

impl KeptAnswers {
    /// Keeps the answer of a server, or forgets the previous one if the client has lost the right to it.
    pub(crate) fn learn(&self, read: Digest, answer: &Response<Body>, now: Instant) {
        let mut answers = lock(&self.0);
        let mut reads = 1;
        if let Some(kept) = answers.find(&read, now, |_| true) {
            if kept.is_followed() {
                // This answer may be older.
                return;
            }
            let is_unchanged = kept.answer.headers().get(name::INDEX) == answer.headers().get(name::INDEX);
            if is_unchanged && kept.age(now) < REPEATED_WITHIN {
                reads += kept.reads;
            }
        }
        replace(&mut answers, read, answer, reads, now);
    }

    /// Begins to follow this read if clients repeat it. Returns the query that the caller has to send.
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

    /// Returns the answer to this read if it is followed. `revoked`: as for [`KeptAnswers::find`].
    pub(crate) fn current(&self, read: &Digest, revoked: Index, now: Instant) -> Option<Response<Bytes>> {
        let mut answers = lock(&self.0);
        let kept = answers.find(read, now, |kept| kept.validity.holds(revoked, kept.age(now)))?;
        if !kept.is_followed() {
            return None;
        }
        kept.reads += 1;
        Some(kept.answer.clone())
    }

    /// Returns the last answer to this read, and its age. Removes the answer if the client may have lost the right to it. `revoked`: the
    /// index of the newest change that took rights from clients.
    pub(crate) fn find(&self, read: &Digest, revoked: Index, now: Instant) -> Option<(Response<Bytes>, Duration)> {
        let mut answers = lock(&self.0);
        let kept = answers.find(read, now, |kept| kept.validity.holds(revoked, kept.age(now)))?;
        Some((kept.answer.clone(), kept.age(now)))
    }

    /// Removes unused answers from time to time, except while no server answers.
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
    /// Replaces the answer. Returns the query for the next one, if clients have repeated the read in the meantime.
    pub(crate) fn learn(self, answer: &Response<Body>, now: Instant) -> Option<Follower> {
        let mut answers = lock(&self.kept.0);
        let reads = answers.find(&self.read, now, |_| true)?.reads;
        replace(&mut answers, self.read, answer, reads, now);
        drop(answers);
        self.kept.follow(self.read, now)
    }
}

/// Replaces the previous answer, or removes it if the client has lost the right to it.
fn replace(answers: &mut Answers, read: Digest, answer: &Response<Body>, reads: u64, now: Instant) {
    match (answer.status(), answer.extensions().get::<Validity>()) {
        (StatusCode::OK, Some(&validity)) => {
            if let Some(answer) = body::copy(answer) {
                let bytes = answer.body().len();
                answers.keep(read, Kept { answer, validity, received: now, reads, follower: None }, bytes, now);
            }
        }
        (StatusCode::NOT_FOUND | StatusCode::FORBIDDEN, _) => answers.remove(&read),
        _other => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::protocol::headers;
    use hyper::header::HeaderValue;
    use tokio::sync::oneshot::error::TryRecvError;

    const SECOND: Duration = Duration::from_secs(1);

    fn answer(status: StatusCode, body: &Bytes) -> Response<Body> {
        let mut answer = headers::response(status, Body::Whole(body.clone()));
        answer.extensions_mut().insert(Validity { state: Index::new(5), left: None });
        answer
    }

    /// Returns an answer with this index, which is also its text.
    fn indexed(index: u64) -> Response<Body> {
        let mut answer = answer(StatusCode::OK, &Bytes::from(index.to_string()));
        headers::index(answer.headers_mut(), Index::new(index));
        answer
    }

    fn read(number: u8) -> Digest {
        [number; 32]
    }

    /// Returns the text of the answer that is kept current.
    fn current(kept: &KeptAnswers, now: Instant) -> Option<Bytes> {
        kept.current(&read(1), Index::ZERO, now).map(Response::into_body)
    }

    /// Lets a client read the answer with this index from a server. Returns the query that has to follow it.
    fn forwarded(kept: &KeptAnswers, index: u64, now: Instant) -> Option<Follower> {
        assert_eq!(current(kept, now), None);
        kept.learn(read(1), &indexed(index), now);
        kept.follow(read(1), now)
    }

    #[test]
    fn the_last_answer_is_kept_until_the_data_or_the_right_to_it_is_gone() {
        let (kept, now) = (KeptAnswers::default(), Instant::now());
        let found = |at| kept.find(&read(1), Index::ZERO, at).map(|(answer, age)| (answer.into_body(), age));
        let [old, new] = ["old", "new"].map(Bytes::from);
        kept.learn(read(1), &answer(StatusCode::OK, &old), now);
        kept.learn(read(1), &answer(StatusCode::OK, &new), now + SECOND);
        kept.learn(read(1), &answer(StatusCode::INTERNAL_SERVER_ERROR, &old), now + SECOND);
        assert_eq!(found(now + 3 * SECOND), Some((new.clone(), 2 * SECOND)));
        assert!(kept.find(&read(2), Index::ZERO, now).is_none());
        for gone in [StatusCode::NOT_FOUND, StatusCode::FORBIDDEN] {
            kept.learn(read(1), &answer(StatusCode::OK, &new), now);
            kept.learn(read(1), &answer(gone, &old), now);
            assert_eq!(found(now), None, "{gone}");
        }
    }

    #[test]
    fn an_answer_from_before_a_loss_of_rights_is_removed() {
        let (kept, now) = (KeptAnswers::default(), Instant::now());
        kept.learn(read(1), &answer(StatusCode::OK, &Bytes::from("x")), now);
        assert!(kept.find(&read(1), Index::new(5), now).is_some());
        assert!(kept.find(&read(1), Index::new(6), now).is_none());
    }

    #[test]
    fn a_read_is_followed_if_clients_repeat_it_while_nothing_changes() {
        let (kept, now) = (KeptAnswers::default(), Instant::now());
        for (index, after) in [(7, Duration::ZERO), (8, SECOND), (8, 20 * SECOND), (9, 21 * SECOND)] {
            assert!(forwarded(&kept, index, now + after).is_none(), "{index} after {after:?}");
        }
        let mut follower = forwarded(&kept, 9, now + 22 * SECOND).unwrap();
        let now = now + 23 * SECOND;
        assert_eq!((follower.seen.get(), current(&kept, now)), (9, Some(Bytes::from("9"))));
        kept.learn(read(1), &indexed(8), now);
        assert_eq!(current(&kept, now), Some(Bytes::from("9")), "a late answer has replaced a newer one");
        // The state of a recovered cluster may have a lower index.
        for index in [12, 3] {
            follower = follower.learn(&indexed(index), now).unwrap();
            let texts = [(); 2].map(|()| current(&kept, now));
            assert_eq!((follower.seen.get(), texts), (index, [(); 2].map(|()| Some(Bytes::from(index.to_string())))));
        }
        drop(follower);
        assert_eq!(current(&kept, now), None);
    }

    #[test]
    fn following_ends_if_clients_do_not_repeat_the_read() {
        let (kept, now) = (KeptAnswers::default(), Instant::now());
        assert!(forwarded(&kept, 7, now).is_none());
        let follower = forwarded(&kept, 7, now).unwrap();
        assert!(follower.learn(&indexed(8), now).is_none());
        let (last, _) = kept.find(&read(1), Index::ZERO, now).unwrap();
        assert_eq!(last.body(), "8", "an outage needs the newest answer");
        // The first client that reads this answer does not repeat a read.
        assert!(forwarded(&kept, 8, now).is_none());
        assert!(forwarded(&kept, 8, now).is_some());
    }

    #[test]
    fn only_short_and_complete_answers_with_an_index_are_followed() {
        let now = Instant::now();
        let mut shortened = indexed(7);
        shortened.headers_mut().insert(name::SHORTENED, HeaderValue::from_static("true"));
        let mut long = indexed(7);
        *long.body_mut() = Body::Whole(Bytes::from(vec![b'x'; FOLLOWED_BYTES_MAX + 1]));
        let without_index = answer(StatusCode::OK, &Bytes::new());
        let [failed, absent] = [StatusCode::INTERNAL_SERVER_ERROR, StatusCode::NOT_FOUND];
        let ended = [shortened, long, without_index, answer(failed, &Bytes::new()), answer(absent, &Bytes::new())];
        for ended in ended {
            let kept = KeptAnswers::default();
            for _ in 0..3 {
                kept.learn(read(1), &ended, now);
            }
            assert!(kept.follow(read(1), now).is_none(), "{ended:?}");
            let kept = KeptAnswers::default();
            assert!(forwarded(&kept, 7, now).is_none());
            let follower = forwarded(&kept, 7, now).unwrap();
            assert!([(); 2].iter().all(|()| current(&kept, now).is_some()));
            assert!(follower.learn(&ended, now).is_none(), "{ended:?}");
            assert_eq!(current(&kept, now), None, "{ended:?}");
        }
    }

    #[test]
    fn a_loss_of_rights_ends_the_query() {
        let (kept, now) = (KeptAnswers::default(), Instant::now());
        assert!(forwarded(&kept, 7, now).is_none());
        let mut follower = forwarded(&kept, 7, now).unwrap();
        assert!(kept.current(&read(1), Index::new(6), now).is_none());
        assert_eq!(follower.removed.try_recv(), Err(TryRecvError::Closed));
        assert!(follower.learn(&indexed(8), now).is_none());
        assert!(forwarded(&kept, 8, now).is_none());
    }

    #[test]
    fn only_some_reads_are_followed_at_the_same_time() {
        let (kept, now) = (KeptAnswers::default(), Instant::now());
        let follow = |number| {
            (0..2).for_each(|_| kept.learn(read(number), &indexed(7), now));
            kept.follow(read(number), now)
        };
        let mut followers: Vec<Follower> = (0..).map_while(follow).collect();
        assert_eq!(followers.len(), FOLLOWED_MAX);
        followers.pop();
        assert!(follow(100).is_some());
    }
}
