//! Senders and receivers that exchange differences, with lists of the same shape as real ones.

use super::chunks::ChunkPool;
use super::store::{EVICTION_INTERVAL, IDLE_TTL};
use super::*;
use crate::metrics::DifferenceMetrics;
use bytes::Bytes;
use hyper::header::HeaderMap;
use konsul_api::number::to_u64;
use konsul_state::Writer;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use std::io::Read as _;

const SEEDS: u64 = 8;
const STEPS: usize = 150;

/// A sender or a receiver.
struct Side<T> {
    role: T,
    metrics: DifferenceMetrics,
    budget: Budget,
}

impl<T> Side<T> {
    fn new(role: fn(DifferenceMetrics) -> T, budget: Budget) -> Side<T> {
        let metrics = DifferenceMetrics::default();
        Side { role: role(metrics.clone()), metrics, budget }
    }

    #[track_caller]
    fn assert_within_budget(&self) {
        assert!(self.metrics.memory_bytes.get() <= to_u64(self.budget.bytes_max), "{:?}", self.metrics);
    }
}

impl Side<DifferenceReceiver> {
    /// Returns the offer as the sender reads it.
    fn request(&self, key: impl std::hash::Hash) -> (Exchange, Offer) {
        let mut headers = HeaderMap::new();
        let exchange = self.role.offer(RequestKey::of(&key), self.budget, &mut headers);
        (exchange, Offer::from_headers(&headers).unwrap())
    }
}

impl Side<DifferenceSender> {
    fn respond(&self, key: impl std::hash::Hash, offer: Offer, body: &[u8]) -> Bytes {
        self.role.encode(RequestKey::of(&key), offer, body, &SharedDigest::default(), self.budget)
    }
}

/// Returns the body that clients get, after checking that it is the same with gzip.
fn receive(exchange: Exchange, encoded: &Bytes) -> Result<Vec<u8>, DifferenceError> {
    let difference = exchange.parse(encoded)?;
    exchange.apply(difference, |body| {
        let mut unpacked = Vec::new();
        flate2::read::GzDecoder::new(&body.bytes(Coding::Gzip)[..]).read_to_end(&mut unpacked).unwrap();
        assert!(unpacked == body.bytes(Coding::Plain));
        unpacked
    })
}

/// Transfers a body, and returns the length of its difference.
fn transfer(sender: &Side<DifferenceSender>, receiver: &Side<DifferenceReceiver>, body: &[u8]) -> usize {
    let (exchange, offer) = receiver.request("list");
    let encoded = sender.respond("list", offer, body);
    assert!(receive(exchange, &encoded).unwrap() == body);
    encoded.len()
}

fn pair() -> (Side<DifferenceSender>, Side<DifferenceReceiver>) {
    (Side::new(DifferenceSender::new, Budget::MAX), Side::new(DifferenceReceiver::new, Budget::MAX))
}

fn instance(rng: &mut SmallRng) -> String {
    let id = format!("web-{:032x}", rng.random::<u128>());
    format!(
        r#"{{"Service":{{"ID":"{id}","Service":"web","Tags":["http"],"Weights":{{"Passing":1,"Warning":1}},"EnableTagOverride":false}},"Checks":[{{"CheckID":"service:{id}","Name":"http","Status":"passing","Output":"HTTP GET /health: 200 OK"}}]}},"#
    )
}

fn instances(count: usize, rng: &mut SmallRng) -> Vec<String> {
    (0..count).map(|_| instance(rng)).collect()
}

/// Adds, removes or replaces an element.
fn change(list: &mut Vec<String>, rng: &mut SmallRng) {
    let position = rng.random_range(0..list.len());
    match rng.random_range(0..3) {
        0 => list.insert(position, instance(rng)),
        1 => drop(list.remove(position)),
        _ => list[position] = instance(rng),
    }
}

fn damage(encoded: &Bytes, rng: &mut SmallRng) -> Bytes {
    let mut damaged = encoded.to_vec();
    // Half of the damages hit the steps, which are short.
    let end = if rng.random() { damaged.len() } else { damaged.len().min(48) };
    let position = rng.random_range(0..end);
    match rng.random_range(0..3) {
        0 => damaged.truncate(position),
        1 => damaged.insert(position, rng.random()),
        _ => damaged[position] ^= 1 << rng.random_range(0..8),
    }
    damaged.into()
}

/// A cluster with one list, two tokens, and servers that may be behind.
struct Model {
    rng: SmallRng,
    /// The list at each index.
    lists: Vec<Vec<String>>,
    /// For each token: it may read the elements whose id begins with a digit up to this one.
    permissions: [u8; 2],
    servers: [Side<DifferenceSender>; 2],
    /// The shared digests of the bodies that each server has written, by server, token, permissions and index.
    digests: std::collections::HashMap<(usize, usize, u8, usize), SharedDigest>,
    agents: [Side<DifferenceReceiver>; 3],
    /// The requests that wait for their response, with their agent and token.
    waiting: Vec<(usize, usize, Exchange, Offer)>,
}

impl Model {
    fn new(seed: u64) -> Model {
        let mut rng = SmallRng::seed_from_u64(seed);
        // The small budget holds about two lists.
        let mut budget = || *[Budget::MAX, Budget { bytes_max: 96 << 10 }].choose(&mut rng).unwrap();
        let servers = [(); 2].map(|()| Side::new(DifferenceSender::new, budget()));
        let agents = [(); 3].map(|()| Side::new(DifferenceReceiver::new, budget()));
        let lists = vec![instances(120, &mut rng)];
        Model { rng, lists, permissions: *b"f7", servers, digests: Default::default(), agents, waiting: Vec::new() }
    }

    fn fresh_response(&self, token: usize, index: usize) -> Vec<u8> {
        let first_digit = |element: &&String| element.as_bytes()[element.find("web-").unwrap() + 4];
        let visible = self.lists[index].iter().filter(|element| first_digit(element) <= self.permissions[token]);
        visible.map(String::as_str).collect::<String>().into_bytes()
    }

    fn step(&mut self) {
        let rng = &mut self.rng;
        match rng.random_range(0..40) {
            // A restore returns to an earlier list, at a new index.
            0 => self.lists.push(self.lists.choose(rng).unwrap().clone()),
            1 => self.permissions[rng.random_range(0..2)] = *b"07af".choose(rng).unwrap(),
            2 => {
                let restarted = &mut self.servers[rng.random_range(0..2)];
                *restarted = Side::new(DifferenceSender::new, restarted.budget);
            }
            3..12 => {
                let mut list = self.lists.last().unwrap().clone();
                change(&mut list, rng);
                self.lists.push(list);
            }
            12..25 => {
                let agent = rng.random_range(0..self.agents.len());
                let token = rng.random_range(0..2);
                let (exchange, offer) = self.agents[agent].request(token);
                self.waiting.push((agent, token, exchange, offer));
            }
            _ if self.waiting.is_empty() => {}
            _ => self.respond(),
        }
    }

    /// Answers any waiting request, mostly from the usual server of its agent.
    fn respond(&mut self) {
        let (agent, token, exchange, offer) = self.waiting.swap_remove(self.rng.random_range(0..self.waiting.len()));
        let server = (agent + usize::from(self.rng.random_ratio(1, 5))) % 2;
        let index = (self.lists.len() - 1).saturating_sub(self.rng.random_range(0..2));
        let fresh = self.fresh_response(token, index);
        let key = RequestKey::of(&(token, self.permissions[token]));
        let digest = self.digests.entry((server, token, self.permissions[token], index)).or_default();
        let server = &self.servers[server];
        let encoded = server.role.encode(key, offer, &fresh, digest, server.budget);
        server.assert_within_budget();
        if self.rng.random_ratio(1, 4) {
            // Some bits of a frame have no effect.
            assert!(receive(exchange, &damage(&encoded, &mut self.rng)).ok().is_none_or(|body| body == fresh));
        } else {
            assert!(receive(exchange, &encoded).unwrap() == fresh);
        }
        self.assert_nothing_leaks_from(token, index);
    }

    /// Names a response of this token in a request of the other one, which has to get the same bytes as for an unknown response.
    fn assert_nothing_leaks_from(&self, token: usize, index: usize) {
        let other = 1 - token;
        let secret = self.fresh_response(token, index);
        let is_readable = |index| self.fresh_response(other, index) == secret;
        if self.permissions[token] <= self.permissions[other] || (0..self.lists.len()).any(is_readable) {
            return;
        }
        let guessed = ChunkPool::new(Default::default()).split(&secret, None).digest;
        let own = self.fresh_response(other, index);
        for server in &self.servers {
            let key = (other, self.permissions[other]);
            let respond = |base| server.respond(key, Offer { base: Some(base), body_bytes_max: usize::MAX }, &own);
            assert!(respond(guessed) == respond([0; 32]));
        }
    }
}

#[test]
fn each_response_equals_a_fresh_one_and_reveals_nothing_of_other_tokens() {
    let mut counts = [0; 3];
    for seed in 0..std::env::var("KONSUL_TEST_SEEDS").map_or(SEEDS, |seeds| seeds.parse().unwrap()) {
        println!("seed {seed}");
        let mut model = Model::new(seed);
        (0..STEPS).for_each(|_| model.step());
        let metrics = model.agents.each_ref().map(|agent| agent.metrics.clone());
        drop(model);
        for DifferenceMetrics { partial, whole, damaged, memory_bytes, .. } in metrics {
            assert_eq!(memory_bytes.get(), 0);
            counts.iter_mut().zip([partial, whole, damaged]).for_each(|(count, counter)| *count += counter.get());
        }
    }
    assert!(counts.iter().all(|count| *count > 20), "partial, whole and damaged differences: {counts:?}");
}

#[test]
fn the_length_of_a_difference_follows_the_number_of_missed_changes() {
    let rng = &mut SmallRng::seed_from_u64(1);
    let (sender, current) = pair();
    let lagging = Side::new(DifferenceReceiver::new, Budget::MAX);
    let mut list = instances(2_000, rng);
    let whole = transfer(&sender, &current, list.concat().as_bytes());
    assert_eq!(transfer(&sender, &lagging, list.concat().as_bytes()), whole);
    for _ in 0..20 {
        change(&mut list, rng);
        let bytes = transfer(&sender, &current, list.concat().as_bytes());
        assert!(bytes < 300, "{bytes} of {whole}");
    }
    let bytes = transfer(&sender, &lagging, list.concat().as_bytes());
    assert!(bytes < 20 * 150, "{bytes} of {whole}");
    assert!(sender.metrics.memory_bytes.get() < 2 * to_u64(list.concat().len()), "the bodies share their chunks");
}

#[test]
fn chunks_do_not_depend_on_the_previous_body_so_all_servers_have_the_same() {
    let rng = &mut SmallRng::seed_from_u64(2);
    let pool = ChunkPool::new(Default::default());
    let list = instances(300, rng).concat().into_bytes();
    let previous = pool.split(&list, None);
    let bodies = [&list[..], &list[..list.len() / 2], &list[1..], &list.repeat(2), &vec![0; 200_000], b""];
    for body in bodies {
        let split = pool.split(body, Some(&previous));
        assert!(split.digest == pool.split(body, None).digest && split.to_vec() == body);
    }
}

#[test]
fn former_bodies_of_a_list_that_changes_completely_do_not_pile_up() {
    let rng = &mut SmallRng::seed_from_u64(3);
    let (sender, receiver) = pair();
    for _ in 0..10 {
        let body = instances(100, rng).concat();
        transfer(&sender, &receiver, body.as_bytes());
        assert!(sender.metrics.memory_bytes.get() < 4 * to_u64(body.len()));
        assert!(receiver.metrics.memory_bytes.get() < 2 * to_u64(body.len()));
    }
}

#[test]
fn whole_responses_for_many_tokens_do_not_evict_their_bodies() {
    let rng = &mut SmallRng::seed_from_u64(5);
    let sender = Side::new(DifferenceSender::new, Budget { bytes_max: 512 << 10 });
    let (_, receiver) = pair();
    let mut body: Vec<u8> = (0..64 << 10).map(|_| rng.random()).collect();
    for bytes_max in [usize::MAX, 300] {
        body[0] ^= 1;
        for token in 0..20 {
            let (exchange, offer) = receiver.request(token);
            let encoded = sender.respond(token, offer, &body);
            assert!(encoded.len() < bytes_max && receive(exchange, &encoded).unwrap() == body, "token {token}");
        }
    }
}

#[test]
fn requests_share_a_joined_body_only_if_their_own_responses_have_its_digest() {
    let (sender, receiver) = pair();
    let joined_for = |token: &str, body: &[u8]| {
        let (exchange, offer) = receiver.request(token);
        let difference = exchange.parse(&sender.respond(token, offer, body)).unwrap();
        let is_shared = exchange.joined_body(&difference, Coding::Plain).is_some();
        assert!(exchange.apply(difference, |body| body.bytes(Coding::Plain)).unwrap() == body);
        is_shared
    };
    let shared = [("first", 1), ("equal", 1), ("narrower", 2)].map(|(token, byte)| joined_for(token, &[byte; 10_000]));
    assert_eq!(shared, [false, true, false]);
}

#[test]
fn a_receiver_evicts_the_body_that_was_needed_least_recently() {
    let rng = &mut SmallRng::seed_from_u64(4);
    let (sender, _) = pair();
    let receiver = Side::new(DifferenceReceiver::new, Budget { bytes_max: 80 << 10 });
    for key in [0, 1, 0, 2] {
        let (exchange, offer) = receiver.request(key);
        receive(exchange, &sender.respond(key, offer, instances(100, rng).concat().as_bytes())).unwrap();
        receiver.assert_within_budget();
    }
    assert_eq!([0, 1, 2].map(|key| receiver.request(key).1.base.is_some()), [true, false, true]);
}

#[tokio::test(start_paused = true)]
async fn unused_bodies_are_forgotten() {
    let (sender, receiver) = pair();
    transfer(&sender, &receiver, &[7; 10_000]);
    for (time, is_kept) in [(IDLE_TTL - EVICTION_INTERVAL, true), (2 * EVICTION_INTERVAL, false)] {
        let both = async { tokio::join!(sender.role.clone().evict_unused(), receiver.role.clone().evict_unused()) };
        tokio::time::timeout(time, both).await.unwrap_err();
        assert_eq!([&sender.metrics, &receiver.metrics].map(|metrics| metrics.memory_bytes.get() > 0), [is_kept; 2]);
    }
}

#[test]
fn a_difference_that_would_cost_too_much_is_rejected_before_any_work() {
    let receiver = Side::new(DifferenceReceiver::new, Budget { bytes_max: 8 << 10 });
    for lengths in [&[5 << 10][..], &[1, usize::MAX], &[1; 5]] {
        let mut out = Writer::new();
        out.raw(&[0; 33]);
        out.usize(lengths.len());
        for length in lengths {
            out.u8(1);
            out.usize(*length);
        }
        let error = receiver.request(0).0.parse(&out.into_vec().into()).err();
        assert!(matches!(error, Some(DifferenceError::TooLarge)), "{lengths:?}: {error:?}");
    }
}

/// Nodes of different versions exchange these bytes.
#[test]
fn a_difference_in_the_first_format_is_applied() {
    let (sender, receiver) = pair();
    let first = [vec![0; 64 << 10], b"old end".to_vec()].concat();
    transfer(&sender, &receiver, &first);
    let sha256 = |bytes: &[u8]| ring::digest::digest(&ring::digest::SHA256, bytes).as_ref().to_vec();
    let digest = sha256(&[sha256(&first[..64 << 10]), sha256(b"new")].concat());
    // With a base, and two steps: copy one chunk from position 0, and take three bytes from a frame that stores them uncompressed.
    let encoded = [&digest[..], &[1, 2, 0, 0, 1, 1, 3], b"\x28\xb5\x2f\xfd\x20\x03\x19\0\0new"].concat();
    assert!(receive(receiver.request("list").0, &encoded.into()).unwrap() == [&first[..64 << 10], b"new"].concat());
}

#[test]
fn a_difference_without_a_base_is_decoded_while_it_arrives() {
    let (sender, receiver) =
        (Side::new(DifferenceSender::new, Budget::MAX), Side::new(DifferenceReceiver::new, Budget::MAX));
    let mut rng = SmallRng::seed_from_u64(1);
    let body: Vec<u8> = (0..1 << 20).map(|_| rng.random_range(b'a'..=b'z')).collect();
    let (exchange, offer) = receiver.request(1);
    let encoded = sender.role.encode(RequestKey::of(&1), offer, &body, &SharedDigest::default(), Budget::MAX);
    assert!(exchange.begin_stream(&encoded[..40]).is_none(), "the steps are incomplete");
    let (body_bytes, mut decoder) = exchange.begin_stream(&encoded[..encoded.len() / 2]).unwrap();
    let mut decoded = Vec::new();
    for received in [&encoded[..encoded.len() / 2], &encoded] {
        let before = decoded.len();
        let pieces = std::iter::repeat_with(|| decoder.next_piece(received).unwrap());
        decoded.extend(pieces.take_while(|piece| !piece.is_empty()).flatten());
        assert!(decoded.len() > before);
    }
    assert!(decoded == body && body_bytes == body.len());
}
