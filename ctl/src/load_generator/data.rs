//! The requests of a benchmark, and the ways in which one can fail.

use serde::Serialize;

/// Consistency of the reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum ReadConsistency {
    /// The node's local state
    Stale,
    /// The leader's lease
    Leader,
    /// Confirmed by a quorum: the default of the API
    Strong,
}

impl ReadConsistency {
    pub(crate) fn query_string(self) -> &'static str {
        match self {
            Self::Stale => "?stale",
            Self::Leader => "?leader",
            Self::Strong => "?consistent",
        }
    }
}

/// The reason why an operation does not count as successful.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub(crate) enum OperationFailure {
    #[error("connect")]
    Connect,
    #[error("closed")]
    ConnectionClosed,
    #[error("timeout")]
    Timeout,
    /// The response is not valid HTTP.
    #[error("protocol")]
    InvalidHttp,
    #[error("status_{0}")]
    Status(u16),
    /// The key does not exist: the keys were not loaded.
    #[error("not_found")]
    NotFound,
    /// Another client changed the key first.
    #[error("cas_conflict")]
    CasConflict,
    /// The server answered a write with `false`.
    #[error("refused")]
    WriteRefused,
}

/// SplitMix64: good enough to spread keys, and very cheap.
pub(crate) struct Random(u64);

impl Random {
    pub(crate) fn new(seed: u64) -> Self {
        Self(seed)
    }

    pub(crate) fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }
}

/// The keys and values of a run.
#[derive(Debug, Clone)]
pub(crate) struct Dataset {
    /// Keys are not percent-encoded, so the prefix may only contain characters that need no encoding.
    pub(crate) prefix: String,
    pub(crate) key_count: u64,
    pub(crate) value_bytes: usize,
}

impl Dataset {
    pub(crate) fn key(&self, n: u64) -> String {
        format!("{}{n:08}", self.prefix)
    }

    /// Returns random bytes, which do not compress.
    pub(crate) fn random_value(&self, random: &mut Random) -> Vec<u8> {
        let mut value = Vec::with_capacity(self.value_bytes + 8);
        while value.len() < self.value_bytes {
            value.extend_from_slice(&random.next().to_le_bytes());
        }
        value.truncate(self.value_bytes);
        value
    }
}
