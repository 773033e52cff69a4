//! Writes that keep transactions of the state open, so that faults meet writes that are acknowledged but not committed there.

use super::http::Http;
use super::repeated::Repeated;
use serde_json::json;
use std::net::SocketAddr;
use std::time::Duration;

/// A transaction of the state stays open if it has changed this many keys.
const KEYS: u64 = 16;
/// It stays open for up to 20 ms. A higher rate would take the processors from parallel tests.
const REQUEST_INTERVAL: Duration = Duration::from_millis(60);

/// Writes through these nodes until the result is dropped. The keys change, so that a write that one node loses stays visible in its digest.
pub(crate) fn flood(nodes: &[SocketAddr]) -> Repeated {
    let mut clients: Vec<Http> = nodes.iter().map(|node| Http::with_timeout(*node, Duration::from_secs(1))).collect();
    let mut round = 0u64;
    Repeated::start(REQUEST_INTERVAL, move || {
        round += 1;
        let key = |number| if number == 0 { format!("flood/round/{round}") } else { format!("flood/{number}") };
        let set = |number| json!({"KV": {"Verb": "set", "Key": key(number), "Flags": round}});
        let body = json!((0..KEYS).map(set).collect::<Vec<_>>()).to_string();
        if !clients[0].request("PUT", "/v1/txn", body.as_bytes()).is_ok_and(|reply| reply.status == 200) {
            clients.rotate_left(1);
        }
    })
}
