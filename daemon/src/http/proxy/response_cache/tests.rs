//! Tests of the cached responses, with answers of servers that the tests make up.

use super::*;
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::sync::oneshot::error::TryRecvError;

const SECOND: Duration = Duration::from_secs(1);

fn server_response(status: StatusCode, body: &Bytes) -> Response<Body> {
    let mut response = headers::response(status, Body::Full(body.clone()));
    response.extensions_mut().insert(CacheValidity { state_index: Index::new(5), token_ttl: None });
    response
}

/// Returns a response with this index, which is also its text.
fn response_at(index: u64) -> Response<Body> {
    let mut response = server_response(StatusCode::OK, &Bytes::from(index.to_string()));
    headers::index(response.headers_mut(), Index::new(index));
    response.extensions_mut().insert(CacheValidity { state_index: Index::new(index), token_ttl: None });
    response
}

/// Returns the same response from a server that has not heard a leader for this time.
fn without_leader(mut response: Response<Body>, lag: Duration) -> Response<Body> {
    let contact = LeaderContact::with_staleness(false, lag);
    headers::add_last_contact(response.headers_mut(), contact);
    response
}

/// Passes on the response of a server, and returns what the client gets.
fn store(cache: &ResponseCache, read: ReadDigest, response: &Response<Body>, now: Instant) -> Response<Body> {
    let mut copy = body::clone_unless_streamed(response).unwrap().map(Body::Full);
    copy.extensions_mut().clone_from(response.extensions());
    cache.store_and_return_newer(read, copy, Index::ZERO, now)
}

fn header_number(response: &Response<Body>, name: &str) -> u64 {
    response.headers()[name].to_str().unwrap().parse().unwrap()
}

fn cache_key(number: u8) -> ReadDigest {
    [number; 32]
}

/// Returns the text of the response that is kept current.
fn fresh_body(cache: &ResponseCache, now: Instant) -> Option<Bytes> {
    cache.find_fresh(&cache_key(1), Index::ZERO, None, now).map(|aged| aged.response.into_body())
}

/// Lets a client read the response with this index from a server. Returns the query that has to refresh it.
fn forward_read(cache: &ResponseCache, index: u64, now: Instant) -> Option<Refresher> {
    assert_eq!(fresh_body(cache, now), None);
    store(cache, cache_key(1), &response_at(index), now);
    cache.start_refresh(cache_key(1), now)
}

#[test]
fn the_last_response_is_cached_until_its_permission_is_revoked() {
    let (cache, now) = (ResponseCache::default(), Instant::now());
    let found = |at| cache.find(&cache_key(1), Index::ZERO, at).map(|aged| (aged.response.into_body(), aged.age));
    let [old, new] = ["old", "new"].map(Bytes::from);
    store(&cache, cache_key(1), &server_response(StatusCode::OK, &old), now);
    store(&cache, cache_key(1), &server_response(StatusCode::OK, &new), now + SECOND);
    store(&cache, cache_key(1), &server_response(StatusCode::INTERNAL_SERVER_ERROR, &old), now + SECOND);
    assert_eq!(found(now + 3 * SECOND), Some((new.clone(), 2 * SECOND)));
    assert!(cache.find(&cache_key(2), Index::ZERO, now).is_none());
    store(&cache, cache_key(1), &server_response(StatusCode::NOT_FOUND, &Bytes::new()), now);
    assert_eq!(cache.find(&cache_key(1), Index::ZERO, now).unwrap().response.status(), StatusCode::NOT_FOUND);
    store(&cache, cache_key(1), &server_response(StatusCode::FORBIDDEN, &old), now);
    assert_eq!(found(now), None);
}

#[test]
fn the_error_of_a_link_leaves_only_a_response_of_that_link_under_its_present_policy() {
    let with_policy = |mut response: Response<Body>, index: Option<u64>| {
        if let Some(index) = index {
            response.extensions_mut().insert(FromOtherDatacenter(LinkGrant::of_policy(Index::new(index))));
        }
        response
    };
    for (of_response, of_error, is_kept) in [
        (None, None, true),
        (None, Some(0), false),
        (Some(7), Some(0), true),
        (Some(7), Some(7), true),
        (Some(7), Some(8), false),
    ] {
        let cache = ResponseCache::default();
        let now = Instant::now();
        store(&cache, cache_key(1), &with_policy(response_at(7), of_response), now);
        let error = server_response(StatusCode::INTERNAL_SERVER_ERROR, &Bytes::new());
        store(&cache, cache_key(1), &with_policy(error, of_error), now);
        assert_eq!(cache.find(&cache_key(1), Index::ZERO, now).is_some(), is_kept, "{of_response:?} {of_error:?}");
    }
}

#[test]
fn an_oversized_response_evicts_the_cached_one() {
    let (cache, now) = (ResponseCache::default(), Instant::now());
    store(&cache, cache_key(1), &response_at(7), now);
    let long = response_at(8).map(|_| Body::Stream(tokio::sync::mpsc::channel(1).1));
    cache.store_and_return_newer(cache_key(1), long, Index::ZERO, now);
    assert!(cache.find(&cache_key(1), Index::ZERO, now).is_none());
}

#[test]
fn the_age_of_a_cached_response_includes_the_time_its_server_had_no_leader() {
    let (cache, now) = (ResponseCache::default(), Instant::now());
    assert_eq!(
        header_number(&store(&cache, cache_key(1), &without_leader(response_at(7), 15 * SECOND), now), "age"),
        15
    );
    let later = cache.find(&cache_key(1), Index::ZERO, now + 2 * SECOND).unwrap().into_response();
    assert_eq!([header_number(&later, "age"), header_number(&later, "x-consul-lastcontact")], [17, 17_000]);
}

/// The data changes at random. Answers come from servers that are behind or have no leader, overtake each other, or do not come.
#[test]
fn a_client_never_gets_an_older_response_than_an_earlier_client() {
    for seed in 0..100 {
        let random = &mut SmallRng::seed_from_u64(seed);
        let (cache, mut now) = (ResponseCache::default(), Instant::now());
        let (mut state, mut newest_given, mut refresher) = (1_u64, 0, None::<Refresher>);
        for step in 0..300 {
            now += Duration::from_millis(random.random_range(0..500));
            state += random.random_range(0..2);
            let mut response = match random.random_range(0..3) {
                0 => without_leader(response_at(random.random_range(1..=state)), SECOND),
                _ => response_at(state.saturating_sub(random.random_range(0..3)).max(1)),
            };
            if header_number(&response, "x-consul-index").is_multiple_of(5) {
                *response.status_mut() = StatusCode::NOT_FOUND;
            }
            let given = match random.random_range(0..8) {
                0 => {
                    refresher = refresher.take().and_then(|refresher| refresher.update(&response, now));
                    None
                }
                1 => refresher.take().and(None),
                2 => cache.find(&cache_key(1), Index::ZERO, now).map(CacheHit::into_response),
                3 | 4 => cache.find_fresh(&cache_key(1), Index::ZERO, None, now).map(CacheHit::into_response),
                _ => Some(store(&cache, cache_key(1), &response, now)),
            };
            refresher = cache.start_refresh(cache_key(1), now).or(refresher);
            if let Some(given) = given.map(|given| header_number(&given, "x-consul-index")) {
                assert!(given >= newest_given, "seed {seed}, step {step}: {given} after {newest_given}");
                newest_given = given;
            }
        }
    }
}

#[test]
fn a_response_cached_before_a_permission_revocation_is_evicted() {
    let (cache, now) = (ResponseCache::default(), Instant::now());
    store(&cache, cache_key(1), &server_response(StatusCode::OK, &Bytes::from("x")), now);
    assert!(cache.find(&cache_key(1), Index::new(5), now).is_some());
    assert!(cache.find(&cache_key(1), Index::new(6), now).is_none());
}

#[test]
fn a_repeated_read_of_unchanged_data_starts_a_background_refresh() {
    let (cache, now) = (ResponseCache::default(), Instant::now());
    for (index, after) in [(7, Duration::ZERO), (8, SECOND), (8, 20 * SECOND), (9, 21 * SECOND)] {
        assert!(forward_read(&cache, index, now + after).is_none(), "{index} after {after:?}");
    }
    let mut refresher = forward_read(&cache, 9, now + 22 * SECOND).unwrap();
    let now = now + 23 * SECOND;
    assert_eq!((refresher.seen_index.get(), fresh_body(&cache, now)), (9, Some(Bytes::from("9"))));
    store(&cache, cache_key(1), &response_at(8), now);
    assert_eq!(fresh_body(&cache, now), Some(Bytes::from("9")), "a late answer has replaced a newer one");
    // The state of a recovered cluster may have a lower index.
    for (index, now) in [(12, now), (3, now + 11 * SECOND)] {
        refresher = refresher.update(&response_at(index), now).unwrap();
        let texts = [(); 2].map(|()| fresh_body(&cache, now));
        assert_eq!(
            (refresher.seen_index.get(), texts),
            (index, [(); 2].map(|()| Some(Bytes::from(index.to_string()))))
        );
    }
    drop(refresher);
    assert_eq!(fresh_body(&cache, now), None);
}

#[test]
fn the_refresh_ends_if_clients_do_not_repeat_the_read() {
    let (cache, now) = (ResponseCache::default(), Instant::now());
    assert!(forward_read(&cache, 7, now).is_none());
    let refresher = forward_read(&cache, 7, now).unwrap();
    assert!(refresher.update(&response_at(8), now).is_none());
    let last = cache.find(&cache_key(1), Index::ZERO, now).unwrap().response;
    assert_eq!(last.body(), "8", "an outage needs the newest answer");
    // The first client that reads this response does not repeat a read.
    assert!(forward_read(&cache, 8, now).is_none());
    assert!(forward_read(&cache, 8, now).is_some());
}

#[test]
fn only_short_and_complete_responses_with_an_index_are_refreshed() {
    let now = Instant::now();
    let mut shortened = response_at(7);
    shortened.headers_mut().insert(name::FILTERED_BY_ACLS, HeaderValue::from_static("true"));
    let mut long = response_at(7);
    *long.body_mut() = Body::Full(Bytes::from(vec![b'x'; REFRESHABLE_BYTES_MAX + 1]));
    let without_index = server_response(StatusCode::OK, &Bytes::new());
    let [failed, absent] = [StatusCode::INTERNAL_SERVER_ERROR, StatusCode::NOT_FOUND];
    let ended = [
        shortened,
        long,
        without_index,
        server_response(failed, &Bytes::new()),
        server_response(absent, &Bytes::new()),
    ];
    for ended in ended {
        let cache = ResponseCache::default();
        for _ in 0..3 {
            store(&cache, cache_key(1), &ended, now);
        }
        assert!(cache.start_refresh(cache_key(1), now).is_none(), "{ended:?}");
        let cache = ResponseCache::default();
        assert!(forward_read(&cache, 7, now).is_none());
        let refresher = forward_read(&cache, 7, now).unwrap();
        assert!([(); 2].iter().all(|()| fresh_body(&cache, now).is_some()));
        assert!(refresher.update(&ended, now).is_none(), "{ended:?}");
        assert_eq!(fresh_body(&cache, now), None, "{ended:?}");
    }
}

#[test]
fn a_permission_revocation_ends_the_background_refresh() {
    let (cache, now) = (ResponseCache::default(), Instant::now());
    assert!(forward_read(&cache, 7, now).is_none());
    let mut refresher = forward_read(&cache, 7, now).unwrap();
    assert!(cache.find_fresh(&cache_key(1), Index::new(8), None, now).is_none());
    assert_eq!(refresher.entry_removed.try_recv(), Err(TryRecvError::Closed));
    assert!(refresher.update(&response_at(8), now).is_none());
    assert!(forward_read(&cache, 8, now).is_none());
}

#[test]
fn concurrent_refreshes_are_limited() {
    let (cache, now) = (ResponseCache::default(), Instant::now());
    let follow = |number| {
        (0..2).for_each(|_| drop(store(&cache, cache_key(number), &response_at(7), now)));
        cache.start_refresh(cache_key(number), now)
    };
    let mut followers: Vec<Refresher> = (0..).map_while(follow).collect();
    assert_eq!(followers.len(), REFRESHERS_MAX);
    followers.pop();
    assert!(follow(100).is_some());
}
