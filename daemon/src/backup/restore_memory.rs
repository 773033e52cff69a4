//! Refuses a restore whose last step would not fit into the memory of a server. Only before cluster version 7 that step copies all keys in
//! one transaction. A server that is killed there would apply the same entry, and be killed again, at each start.

use crate::memory_limit;
use crate::raft::{Consensus, Peer};
use futures_util::future::join_all;
use konsul_api::number::to_u64;
use konsul_state::{decode_versioned, encode_versioned};
use std::time::Duration;

/// The first byte of the requests about a restore and of their responses. It differs from that of all other messages between members.
pub const MESSAGE_TAG: u8 = b's';
/// The request for the free memory. Versions up to 1.0.0 respond to it without content.
pub(super) const MEMORY_REQUEST: [u8; 1] = [MESSAGE_TAG];
pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// A transaction keeps this many changed pages in memory. The pages of one large value count as one.
const DIRTY_PAGES_MAX: u64 = 1 << 14;
const PAGE_BYTES: u64 = 4096;
/// The bytes that the state adds to a key and its value.
const RECORD_OVERHEAD_BYTES: u64 = 80;
/// For the buffers of the copy, and for the requests that wait meanwhile.
const MARGIN_BYTES: u64 = 32 << 20;
/// A server that does not report its memory is taken to have this much. It suffices for any number of small values.
const FREE_BYTES_MIN: u64 = 128 << 20;

/// Estimates the memory for copying some keys in one transaction.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct CopyMemory {
    total_bytes: u64,
    beyond_first_page_bytes: u64,
    largest_bytes: u64,
}

impl CopyMemory {
    pub(super) fn add(&mut self, key: &[u8], value: &[u8]) {
        let bytes = to_u64(key.len() + value.len()) + RECORD_OVERHEAD_BYTES;
        // A large value has pages of its own.
        let bytes = if bytes > PAGE_BYTES / 2 { bytes.next_multiple_of(PAGE_BYTES) } else { bytes };
        self.total_bytes += bytes;
        self.beyond_first_page_bytes += bytes.saturating_sub(PAGE_BYTES);
        self.largest_bytes = self.largest_bytes.max(bytes);
    }

    fn bytes(self) -> u64 {
        let of_large_values =
            self.beyond_first_page_bytes.min(DIRTY_PAGES_MAX * self.largest_bytes.saturating_sub(PAGE_BYTES));
        self.total_bytes.min(DIRTY_PAGES_MAX * PAGE_BYTES + of_large_values) + MARGIN_BYTES
    }

    /// Returns a description of the needed memory and of the members that lack it, or may lack it. Returns `None` if there is no such
    /// member.
    pub(super) async fn shortage(self, consensus: &Consensus) -> Option<String> {
        let members = consensus.status().members;
        let free = join_all(members.iter().map(|member| free_memory_of(consensus, &member.peer))).await;
        let shortages: Vec<String> = members
            .iter()
            .zip(free)
            .filter_map(|(member, free)| self.shortage_of(&member.peer.info.name, free))
            .collect();
        if shortages.is_empty() {
            return None;
        }
        let short = shortages.join(", ");
        Some(format!("about {} MiB of free memory, but {short}", self.bytes().div_ceil(1 << 20)))
    }

    fn shortage_of(self, name: &str, free: FreeMemory) -> Option<String> {
        match free {
            FreeMemory::Bytes(free) if free < self.bytes() => Some(format!("{name} has {} MiB", free >> 20)),
            FreeMemory::OfEarlierVersion if FREE_BYTES_MIN < self.bytes() => {
                Some(format!("{name} has an earlier version, which does not report its memory"))
            }
            FreeMemory::Bytes(_) | FreeMemory::OfEarlierVersion | FreeMemory::Unknown => None,
        }
    }
}

#[derive(Debug, Clone, Copy)]
enum FreeMemory {
    Bytes(u64),
    OfEarlierVersion,
    /// The member is down, which must not prevent a restore, or it cannot read its limit.
    Unknown,
}

async fn free_memory_of(consensus: &Consensus, member: &Peer) -> FreeMemory {
    let bytes = if member.id == consensus.identity().node_id {
        own_free_bytes()
    } else {
        match consensus.call_member(member, &MEMORY_REQUEST, RESPONSE_TIMEOUT).await {
            Ok(response) if response.is_empty() => return FreeMemory::OfEarlierVersion,
            Ok(response) => decode_versioned(MESSAGE_TAG, "free memory", &response).unwrap_or(None),
            Err(_) => None,
        }
    };
    bytes.map_or(FreeMemory::Unknown, FreeMemory::Bytes)
}

/// Returns the response to [`MEMORY_REQUEST`].
pub(super) fn encoded_free_bytes() -> Vec<u8> {
    encode_versioned(MESSAGE_TAG, &own_free_bytes())
}

/// The cache of files counts as free, because the kernel gives it up.
fn own_free_bytes() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let used = status.lines().find_map(|line| line.strip_prefix("RssAnon:"))?;
    let used_kib: u64 = used.trim().strip_suffix("kB")?.trim().parse().ok()?;
    Some(memory_limit::effective_bytes()?.saturating_sub(used_kib << 10))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_of_an_earlier_version_prevents_only_the_copy_of_many_large_values() {
        let is_refused = |count, bytes, free| {
            let mut memory = CopyMemory::default();
            let value = vec![0; bytes];
            (0..count).for_each(|_| memory.add(b"key", &value));
            memory.shortage_of("n3", free).is_some()
        };
        assert!(is_refused(3_000, 60_000, FreeMemory::OfEarlierVersion));
        assert!(!is_refused(1_000_000, 256, FreeMemory::OfEarlierVersion));
        assert!(!is_refused(3_000, 60_000, FreeMemory::Unknown));
    }

    #[test]
    fn a_copy_needs_memory_for_the_pages_that_one_transaction_keeps() {
        // Columns: the number of values and their size, for two kinds; the MiB that are needed.
        for (kinds, mib) in [
            ([(100, 256), (0, 0)], 32),
            ([(1_000_000, 256), (0, 0)], 96),
            ([(1_000_000, 256), (1, 500_000)], 96),
            ([(100_000, 4_200), (0, 0)], 160),
            ([(8_700, 60_000), (0, 0)], 541),
        ] {
            let mut memory = CopyMemory::default();
            for (count, bytes) in kinds {
                let value = vec![0; bytes];
                (0..count).for_each(|_| memory.add(b"key", &value));
            }
            assert_eq!(memory.bytes() >> 20, mib, "{kinds:?}");
        }
    }
}
