//! A cache of answers. An answer is valid until something that it depends on changes.

use super::records::Reply;
use hickory_proto::op::Query;
use konsul_replication::watch::{LastChangeTracker, Watch};
use konsul_state::Index;
use std::collections::HashMap;
use std::time::{Duration, Instant};

/// Size of the cache. When it is full, all answers are removed: frequent questions soon bring theirs back.
const BYTES_MAX: usize = 32 << 20;
/// The memory that an answer takes in addition to its reply: its question, its place in the table, and its watch.
const ENTRY_OVERHEAD_BYTES: usize = 1024;
/// An answer that took longer than this to compute is expensive.
const SLOW_ANSWER_THRESHOLD: Duration = Duration::from_millis(1);
/// An expensive answer stays valid for this multiple of the time that it took to compute, even after a change. So a large service
/// that changes constantly occupies the thread for a fifth of the time at most.
const REUSE_TO_COMPUTE_TIME_RATIO: u32 = 4;
/// The maximum time for which an expensive answer stays valid after a change.
const STALE_PERIOD_MAX: Duration = Duration::from_millis(500);

/// Answers by question. Questions that differ only in case are equal.
#[derive(Default)]
pub(super) struct AnswerCache {
    answers: HashMap<Query, CachedAnswer>,
    used_bytes: usize,
}

struct CachedAnswer {
    reply: Reply,
    entry_order: Vec<u32>,
    read_at_index: Index,
    last_change: LastChangeTracker,
    reuse_until: Option<Instant>,
    /// Subscribes to changes as long as it exists.
    _watch: Watch,
}

/// An answer, with a permutation of its entries.
pub(super) struct CacheHit<'k> {
    pub(super) reply: &'k Reply,
    pub(super) entry_order: &'k mut [u32],
}

/// The origin of an answer.
pub(super) struct AnswerComputation {
    /// The subscription to changes, which began before the state was read.
    pub(super) watch: Watch,
    /// The index of the state from which the answer was computed.
    pub(super) read_at_index: Index,
    pub(super) compute_started_at: Instant,
}

impl AnswerCache {
    /// Returns the answer to this question, if it is still valid.
    pub(super) fn find(&mut self, question: &Query) -> Option<CacheHit<'_>> {
        if !self.answers.get(question)?.is_valid() {
            let outdated = self.answers.remove(question)?;
            self.used_bytes -= entry_bytes(&outdated.reply);
            return None;
        }
        self.answers.get_mut(question).map(CachedAnswer::as_cache_hit)
    }

    pub(super) fn insert(&mut self, question: Query, reply: Reply, computation: AnswerComputation) -> CacheHit<'_> {
        let bytes = entry_bytes(&reply);
        if self.used_bytes + bytes > BYTES_MAX {
            self.answers.clear();
            self.used_bytes = 0;
        }
        let took = computation.compute_started_at.elapsed();
        let reuse_period = (took * REUSE_TO_COMPUTE_TIME_RATIO).min(STALE_PERIOD_MAX);
        let reuse_until = if took > SLOW_ANSWER_THRESHOLD { Some(Instant::now() + reuse_period) } else { None };
        let answer = CachedAnswer {
            entry_order: initial_entry_order(&reply),
            reply,
            read_at_index: computation.read_at_index,
            last_change: computation.watch.last_change(),
            reuse_until,
            _watch: computation.watch,
        };
        if let Some(replaced) = self.answers.remove(&question) {
            self.used_bytes -= entry_bytes(&replaced.reply);
        }
        self.used_bytes += bytes;
        self.answers.entry(question).or_insert(answer).as_cache_hit()
    }
}

impl CachedAnswer {
    fn is_valid(&self) -> bool {
        self.last_change.index() <= self.read_at_index || self.reuse_until.is_some_and(|until| Instant::now() < until)
    }

    fn as_cache_hit(&mut self) -> CacheHit<'_> {
        CacheHit { reply: &self.reply, entry_order: &mut self.entry_order }
    }
}

fn entry_bytes(reply: &Reply) -> usize {
    reply.memory_bytes() + ENTRY_OVERHEAD_BYTES
}

/// Returns the numbers of the entries in their order.
pub(super) fn initial_entry_order(reply: &Reply) -> Vec<u32> {
    (0..).take(reply.entries.len()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use hickory_proto::op::ResponseCode;
    use hickory_proto::rr::{Name, RecordType};
    use konsul_replication::watch::Watches;

    #[test]
    fn many_small_answers_stay_within_the_size_of_the_cache() {
        let (mut cache, watches) = (AnswerCache::default(), Watches::new());
        let mut answers_max = 0;
        for number in 0..40_000 {
            let question = Query::query(Name::from_ascii(format!("n{number}.node.consul.")).unwrap(), RecordType::A);
            let (watch, read_at_index) = (watches.subscribe(Vec::new()), Index::new(1));
            let made = AnswerComputation { watch, read_at_index, compute_started_at: Instant::now() };
            cache.insert(question, Reply::empty(ResponseCode::NoError), made);
            answers_max = answers_max.max(cache.answers.len());
        }
        // Each takes about 1 KiB. The A and SRV answers of 10,000 services should fit.
        assert!((20_000..32 << 10).contains(&answers_max), "{answers_max}");
    }
}
