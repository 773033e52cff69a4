//! Writers that record the responses to their writes.

use super::http::{Http, Reply, RequestError};
use super::node::Node;
use super::wait::{ensure, wait_until};
use konsul_api::kv::KvEntry;
use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// The outcome of a write, as far as its writer knows it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// The write is committed.
    Acknowledged,
    /// The write was certainly not performed.
    Refused,
    /// The write may take effect now, later or never.
    Unknown,
}

/// A write. The value is the same as the key.
#[derive(Debug, Clone)]
pub(crate) struct WriteRecord {
    pub(crate) key: String,
    pub(crate) outcome: Outcome,
    pub(crate) sent: Instant,
    /// The time of the response.
    pub(crate) finished: Instant,
    pub(crate) response: String,
}

/// Writers that write unique keys through all nodes until they are stopped.
pub(crate) struct Writers {
    stop: Arc<AtomicBool>,
    acknowledged: Arc<AtomicU64>,
    /// Number of writes with any other outcome.
    failed: Arc<AtomicU64>,
    writers: Vec<JoinHandle<Vec<WriteRecord>>>,
}

/// Shorter than the time for which nodes hold a request without a leader, so that a writer soon tries another node.
const WAIT_TIMEOUT: Duration = Duration::from_secs(4);

/// Pause between two requests of a client. A higher rate would not test more, and would slow down parallel tests.
pub(crate) const REQUEST_INTERVAL: Duration = Duration::from_millis(25);

/// Returns the outcome that a response proves to the writer.
pub(crate) fn outcome(result: &Result<Reply, RequestError>) -> Outcome {
    match result {
        Ok(reply) if reply.is_true() => Outcome::Acknowledged,
        Ok(reply) if reply.status == 429 || reply.status == 503 => Outcome::Refused,
        Ok(reply) if reply.status == 500 && reply.text() == "No cluster leader" => Outcome::Refused,
        Ok(_) | Err(RequestError::Unanswered(_) | RequestError::Broken(_)) => Outcome::Unknown,
        Err(RequestError::NotSent(_)) => Outcome::Refused,
    }
}

impl Writers {
    /// Starts the writers. Keys begin with `prefix`. A writer that gets no response continues at the next node.
    pub(crate) fn start(nodes: &[SocketAddr], writers: usize, prefix: &str) -> Writers {
        let (stop, acknowledged, failed) = (Arc::default(), Arc::default(), Arc::default());
        let writers = (0..writers).map(|writer| {
            let nodes = nodes.to_vec();
            let (stop, acknowledged, failed) = (Arc::clone(&stop), Arc::clone(&acknowledged), Arc::clone(&failed));
            let prefix = format!("{prefix}/{writer}");
            std::thread::spawn(move || write(&nodes, writer, &prefix, &stop, [&acknowledged, &failed]))
        });
        let writers = writers.collect();
        Writers { stop, acknowledged, failed, writers }
    }

    pub(crate) fn acknowledged(&self) -> u64 {
        self.acknowledged.load(Ordering::Relaxed)
    }

    /// Waits until this many more writes were acknowledged.
    pub(crate) fn wait_progress(&self, more: u64) {
        let before = self.acknowledged();
        wait_until(&format!("{more} more acknowledged writes"), || {
            let now = self.acknowledged();
            ensure(now >= before + more, format!("{} more", now - before))
        });
    }

    /// Waits until this many more writes failed.
    pub(crate) fn wait_failures(&self, more: u64) {
        let before = self.failed.load(Ordering::Relaxed);
        wait_until(&format!("{more} more writes that fail"), || {
            let now = self.failed.load(Ordering::Relaxed);
            ensure(now >= before + more, format!("{} more", now - before))
        });
    }

    pub(crate) fn finish(mut self) -> Vec<WriteRecord> {
        self.stop.store(true, Ordering::Relaxed);
        let writers = std::mem::take(&mut self.writers).into_iter();
        writers.flat_map(|writer| writer.join().expect("a writer does not panic")).collect()
    }
}

/// Stops the writers of a failed test, because the next cluster may get the same addresses.
impl Drop for Writers {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

fn write(
    nodes: &[SocketAddr],
    first: usize,
    prefix: &str,
    stop: &AtomicBool,
    [acknowledged, failed]: [&AtomicU64; 2],
) -> Vec<WriteRecord> {
    let mut clients: Vec<Http> = nodes.iter().map(|node| Http::with_timeout(*node, WAIT_TIMEOUT)).collect();
    let mut written = Vec::new();
    let mut at = first % nodes.len();
    for number in 0u64.. {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        let key = format!("{prefix}/{number:06}");
        let sent = Instant::now();
        let result = clients[at].put(&key, "", key.as_bytes());
        let outcome = outcome(&result);
        let response = result.map_or_else(|e| e.to_string(), |reply| reply.to_string());
        written.push(WriteRecord { key, outcome, sent, finished: Instant::now(), response });
        if outcome == Outcome::Acknowledged {
            acknowledged.fetch_add(1, Ordering::Relaxed);
            std::thread::sleep(REQUEST_INTERVAL);
        } else {
            failed.fetch_add(1, Ordering::Relaxed);
            at = (at + 1) % nodes.len();
            // A stopped node refuses at once, so a short pause avoids a busy loop.
            std::thread::sleep(Duration::from_millis(5));
        }
    }
    written
}

/// Returns the longest period within `from..to` without an acknowledgement.
pub(crate) fn longest_gap(written: &[WriteRecord], from: Instant, to: Instant) -> Duration {
    let inside = |w: &&WriteRecord| w.outcome == Outcome::Acknowledged && w.finished >= from && w.finished <= to;
    let mut times: Vec<Instant> = written.iter().filter(inside).map(|w| w.finished).collect();
    times.extend([from, to]);
    times.sort();
    times.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or_default()
}

/// Returns all keys below `prefix`, as this node returns them with `?consistent`.
pub(crate) fn read_all(node: &Node, prefix: &str) -> HashMap<String, Vec<u8>> {
    let reply = wait_until(&format!("{} answers a consistent read", node.name), || {
        let reply = node.client().get(&format!("/v1/kv/{prefix}?recurse&consistent")).map_err(|e| e.to_string())?;
        ensure(reply.status == 200 || reply.status == 404, reply.to_string())?;
        Ok(reply)
    });
    if reply.status == 404 {
        return HashMap::new();
    }
    let entries: Vec<KvEntry> = reply.json();
    entries.into_iter().map(|entry| (entry.key, entry.value)).collect()
}

/// Checks that writes were acknowledged in the order of the log. A write that was sent after the acknowledgement of another one has a
/// higher index, whichever nodes accepted them. Two nodes that acknowledge at the same time would violate that.
pub(crate) fn check_order(node: &Node, prefix: &str, written: &[WriteRecord]) {
    let reply = node.client().get(&format!("/v1/kv/{prefix}?recurse&consistent")).unwrap();
    let entries: Vec<KvEntry> = reply.json();
    let index: HashMap<&str, u64> = entries.iter().map(|entry| (entry.key.as_str(), entry.modify_index)).collect();
    let mut acknowledged: Vec<&WriteRecord> = written.iter().filter(|w| w.outcome == Outcome::Acknowledged).collect();
    let mut begun = acknowledged.clone();
    acknowledged.sort_by_key(|w| w.finished);
    begun.sort_by_key(|w| w.sent);
    let (mut before, mut last) = (acknowledged.into_iter().peekable(), None::<(u64, &WriteRecord)>);
    for write in begun {
        while let Some(earlier) = before.next_if(|earlier| earlier.finished < write.sent) {
            let index = index[earlier.key.as_str()];
            if last.is_none_or(|(highest, _)| highest < index) {
                last = Some((index, earlier));
            }
        }
        if let Some((highest, earlier)) = last {
            let own = index[write.key.as_str()];
            assert!(own > highest, "{write:?} has index {own}, {earlier:?} was acknowledged before with {highest}");
        }
    }
}

/// Checks that every node has all acknowledged writes, and none that was refused.
pub(crate) fn check_writes(nodes: &[&Node], prefix: &str, written: &[WriteRecord]) {
    let count = |outcome| written.iter().filter(|w| w.outcome == outcome).count();
    let (acknowledged, unknown) = (count(Outcome::Acknowledged), count(Outcome::Unknown));
    println!("{acknowledged} writes acknowledged, {unknown} unknown, {} refused", count(Outcome::Refused));
    assert!(acknowledged > 0, "nothing was written");
    for node in nodes {
        let found = read_all(node, prefix);
        let lost: Vec<&WriteRecord> = written
            .iter()
            .filter(|w| w.outcome == Outcome::Acknowledged && found.get(&w.key).is_none_or(|v| v != w.key.as_bytes()))
            .collect();
        assert!(lost.is_empty(), "{} lost {} acknowledged writes, such as {:?}", node.name, lost.len(), lost[0]);
        let undead: Vec<&WriteRecord> =
            written.iter().filter(|w| w.outcome == Outcome::Refused && found.contains_key(&w.key)).collect();
        assert!(undead.is_empty(), "{} holds {} refused writes, such as {:?}", node.name, undead.len(), undead[0]);
    }
}
