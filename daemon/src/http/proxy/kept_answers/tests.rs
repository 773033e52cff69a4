//! Tests of the cached responses, with answers of servers that the tests make up.

use super::*;
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::sync::oneshot::error::TryRecvError;

const SECOND: Duration = Duration::from_secs(1);

fn answer(status: StatusCode, body: &Bytes) -> Response<Body> {
    let mut answer = headers::response(status, Body::Whole(body.clone()));
    answer.extensions_mut().insert(Validity { state: Index::new(5), left: None });
    answer
}

/// Returns a response with this index, which is also its text.
fn indexed(index: u64) -> Response<Body> {
    let mut answer = answer(StatusCode::OK, &Bytes::from(index.to_string()));
    headers::index(answer.headers_mut(), Index::new(index));
    answer.extensions_mut().insert(Validity { state: Index::new(index), left: None });
    answer
}

/// Returns the same response from a server that has not heard a leader for this time.
fn without_leader(mut answer: Response<Body>, lag: Duration) -> Response<Body> {
    let contact = Contact::with_age(false, lag);
    headers::contact_meta(answer.headers_mut(), contact);
    answer
}

/// Passes on the response of a server, and returns what the client gets.
fn learn(kept: &KeptAnswers, read: Digest, answer: &Response<Body>, now: Instant) -> Response<Body> {
    let mut copy = body::copy(answer).unwrap().map(Body::Whole);
    copy.extensions_mut().clone_from(answer.extensions());
    kept.newest(read, copy, Index::ZERO, now)
}

fn number(answer: &Response<Body>, name: &str) -> u64 {
    answer.headers()[name].to_str().unwrap().parse().unwrap()
}

fn read(number: u8) -> Digest {
    [number; 32]
}

/// Returns the text of the response that is kept current.
fn current(kept: &KeptAnswers, now: Instant) -> Option<Bytes> {
    kept.current(&read(1), Index::ZERO, None, now).map(|aged| aged.answer.into_body())
}

/// Lets a client read the response with this index from a server. Returns the query that has to refresh it.
fn forwarded(kept: &KeptAnswers, index: u64, now: Instant) -> Option<Follower> {
    assert_eq!(current(kept, now), None);
    learn(kept, read(1), &indexed(index), now);
    kept.follow(read(1), now)
}

#[test]
fn the_last_answer_is_kept_until_the_right_to_it_is_gone() {
    let (kept, now) = (KeptAnswers::default(), Instant::now());
    let found = |at| kept.find(&read(1), Index::ZERO, at).map(|aged| (aged.answer.into_body(), aged.age));
    let [old, new] = ["old", "new"].map(Bytes::from);
    learn(&kept, read(1), &answer(StatusCode::OK, &old), now);
    learn(&kept, read(1), &answer(StatusCode::OK, &new), now + SECOND);
    learn(&kept, read(1), &answer(StatusCode::INTERNAL_SERVER_ERROR, &old), now + SECOND);
    assert_eq!(found(now + 3 * SECOND), Some((new.clone(), 2 * SECOND)));
    assert!(kept.find(&read(2), Index::ZERO, now).is_none());
    learn(&kept, read(1), &answer(StatusCode::NOT_FOUND, &Bytes::new()), now);
    assert_eq!(kept.find(&read(1), Index::ZERO, now).unwrap().answer.status(), StatusCode::NOT_FOUND);
    learn(&kept, read(1), &answer(StatusCode::FORBIDDEN, &old), now);
    assert_eq!(found(now), None);
}

#[test]
fn an_answer_that_is_too_long_to_keep_outdates_the_last_one() {
    let (kept, now) = (KeptAnswers::default(), Instant::now());
    learn(&kept, read(1), &indexed(7), now);
    let long = indexed(8).map(|_| Body::Stream(tokio::sync::mpsc::channel(1).1));
    kept.newest(read(1), long, Index::ZERO, now);
    assert!(kept.find(&read(1), Index::ZERO, now).is_none());
}

#[test]
fn the_age_includes_the_time_for_which_the_server_had_no_leader() {
    let (kept, now) = (KeptAnswers::default(), Instant::now());
    assert_eq!(number(&learn(&kept, read(1), &without_leader(indexed(7), 15 * SECOND), now), "age"), 15);
    let later = kept.find(&read(1), Index::ZERO, now + 2 * SECOND).unwrap().into_response();
    assert_eq!([number(&later, "age"), number(&later, "x-consul-lastcontact")], [17, 17_000]);
}

/// The data changes at random. Answers come from servers that are behind or have no leader, overtake each other, or do not come.
#[test]
fn a_client_never_gets_an_older_answer_than_an_earlier_client() {
    for seed in 0..100 {
        let random = &mut SmallRng::seed_from_u64(seed);
        let (kept, mut now) = (KeptAnswers::default(), Instant::now());
        let (mut state, mut newest_given, mut follower) = (1_u64, 0, None::<Follower>);
        for step in 0..300 {
            now += Duration::from_millis(random.random_range(0..500));
            state += random.random_range(0..2);
            let mut answer = match random.random_range(0..3) {
                0 => without_leader(indexed(random.random_range(1..=state)), SECOND),
                _ => indexed(state.saturating_sub(random.random_range(0..3)).max(1)),
            };
            if number(&answer, "x-consul-index").is_multiple_of(5) {
                *answer.status_mut() = StatusCode::NOT_FOUND;
            }
            let given = match random.random_range(0..8) {
                0 => {
                    follower = follower.take().and_then(|follower| follower.learn(&answer, now));
                    None
                }
                1 => follower.take().and(None),
                2 => kept.find(&read(1), Index::ZERO, now).map(Aged::into_response),
                3 | 4 => kept.current(&read(1), Index::ZERO, None, now).map(Aged::into_response),
                _ => Some(learn(&kept, read(1), &answer, now)),
            };
            follower = kept.follow(read(1), now).or(follower);
            if let Some(given) = given.map(|given| number(&given, "x-consul-index")) {
                assert!(given >= newest_given, "seed {seed}, step {step}: {given} after {newest_given}");
                newest_given = given;
            }
        }
    }
}

#[test]
fn an_answer_from_before_a_loss_of_rights_is_removed() {
    let (kept, now) = (KeptAnswers::default(), Instant::now());
    learn(&kept, read(1), &answer(StatusCode::OK, &Bytes::from("x")), now);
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
    learn(&kept, read(1), &indexed(8), now);
    assert_eq!(current(&kept, now), Some(Bytes::from("9")), "a late answer has replaced a newer one");
    // The state of a recovered cluster may have a lower index.
    for (index, now) in [(12, now), (3, now + 11 * SECOND)] {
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
    let last = kept.find(&read(1), Index::ZERO, now).unwrap().answer;
    assert_eq!(last.body(), "8", "an outage needs the newest answer");
    // The first client that reads this response does not repeat a read.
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
            learn(&kept, read(1), &ended, now);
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
    assert!(kept.current(&read(1), Index::new(8), None, now).is_none());
    assert_eq!(follower.removed.try_recv(), Err(TryRecvError::Closed));
    assert!(follower.learn(&indexed(8), now).is_none());
    assert!(forwarded(&kept, 8, now).is_none());
}

#[test]
fn only_some_reads_are_followed_at_the_same_time() {
    let (kept, now) = (KeptAnswers::default(), Instant::now());
    let follow = |number| {
        (0..2).for_each(|_| drop(learn(&kept, read(number), &indexed(7), now)));
        kept.follow(read(number), now)
    };
    let mut followers: Vec<Follower> = (0..).map_while(follow).collect();
    assert_eq!(followers.len(), FOLLOWED_MAX);
    followers.pop();
    assert!(follow(100).is_some());
}
