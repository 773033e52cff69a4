//! Caches recent responses. Many clients repeat the query for the same service, which rarely changes. Then the cached
//! response is sent again.

use crate::http::read::query::Question;
use bytes::Bytes;
use konsul_api::sync::lock;
use konsul_state::Index;
use std::collections::HashMap;
use std::sync::Mutex;

/// The maximum size of all cached responses together. When it is exceeded, all are dropped; frequent ones are soon cached again.
const BYTES_MAX: usize = 32 << 20;
/// The cache also uses at most this fraction (1/n) of the memory for bodies and responses, in which cached responses count.
const PART_MAX: usize = 8;
/// The memory that a cached response uses in addition to its bytes.
const ANSWER_BYTES: usize = 512;

/// Identifies a response: two responses to the same query are equal if their stamps are.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Stamp {
    /// The index of the response.
    pub(crate) index: Index,
    /// The index of the client's permissions.
    pub(crate) rights: Index,
}

/// The cached responses by query, each with its stamp.
#[derive(Default)]
pub(crate) struct RecentAnswers {
    kept: Mutex<CachedAnswers>,
}

#[derive(Default)]
struct CachedAnswers {
    answers: HashMap<Question, (Stamp, Bytes)>,
    bytes: usize,
}

impl RecentAnswers {
    /// Returns the cached response if it has this stamp.
    pub(crate) fn get(&self, question: &Question, stamp: Stamp) -> Option<Bytes> {
        let kept = lock(&self.kept);
        kept.answers.get(question).filter(|(written_at, _)| *written_at == stamp).map(|(_, answer)| answer.clone())
    }

    /// Caches a response. `memory_max` is the memory for bodies and responses.
    pub(crate) fn keep(&self, question: Question, stamp: Stamp, answer: Bytes, memory_max: usize) {
        let size = answer.len() + ANSWER_BYTES;
        let bytes_max = BYTES_MAX.min(memory_max / PART_MAX);
        if size > bytes_max / 2 {
            return;
        }
        let mut kept = lock(&self.kept);
        if kept.bytes + size > bytes_max {
            *kept = CachedAnswers::default();
        }
        kept.bytes += size;
        if let Some((_, before)) = kept.answers.insert(question, (stamp, answer)) {
            kept.bytes -= before.len() + ANSWER_BYTES;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::acl::{Access, Caller, Guard, Principal};
    use crate::clock::Clock;
    use crate::http::limits::LiveLimits;
    use crate::http::protocol::error::ApiError;
    use crate::http::read::query::{Query, ReadResult};
    use crate::watch::Topic;
    use konsul_state::View;
    use std::sync::Arc;

    #[derive(Debug, PartialEq, Eq, Hash)]
    struct Named(usize);

    impl Query for Named {
        fn topics(&self) -> Vec<Topic> {
            Vec::new()
        }

        fn look(&self, _: &View, _: &Guard, _: u64, _: &LiveLimits) -> Result<Option<ReadResult>, ApiError> {
            Ok(None)
        }
    }

    fn question(n: usize, who: Principal) -> Question {
        let access = Access::new("dc1", Clock::start());
        Question { query: Arc::new(Named(n)), asker: Caller::of(who), access }
    }

    fn stamp(index: u64, rights: u64) -> Stamp {
        Stamp { index: Index::new(index), rights: Index::new(rights) }
    }

    #[test]
    fn an_answer_is_good_for_the_same_client_as_long_as_data_and_rights_are_the_same() {
        let (recent, one) = (RecentAnswers::default(), || question(1, Principal::Anybody));
        recent.keep(one(), stamp(7, 3), Bytes::from_static(b"a"), usize::MAX);
        assert_eq!(recent.get(&one(), stamp(7, 3)), Some(Bytes::from_static(b"a")));
        assert_eq!((recent.get(&one(), stamp(8, 3)), recent.get(&one(), stamp(7, 4))), (None, None));
        for other in [
            question(2, Principal::Anybody),
            question(1, Principal::Bearer([1; 32])),
            question(1, Principal::Administrator),
        ] {
            assert_eq!(recent.get(&other, stamp(7, 3)), None);
        }
        recent.keep(one(), stamp(8, 3), Bytes::from_static(b"b"), usize::MAX);
        assert_eq!(recent.get(&one(), stamp(8, 3)), Some(Bytes::from_static(b"b")));
    }

    #[test]
    fn the_memory_for_them_is_bounded() {
        for (memory_max, bytes_max) in [(usize::MAX, BYTES_MAX), (16 << 20, 2 << 20)] {
            let recent = RecentAnswers::default();
            for n in 0..100 {
                recent.keep(question(n, Principal::Anybody), stamp(1, 0), Bytes::from(vec![0; 400 << 10]), memory_max);
                let kept = recent.kept.lock().unwrap();
                let bytes: usize = kept.answers.values().map(|(_, answer)| answer.len() + ANSWER_BYTES).sum();
                assert!(bytes == kept.bytes && bytes > 0 && bytes <= bytes_max, "{bytes} {}", kept.bytes);
            }
        }
    }
}
