//! Records the size of the log by index, so that the log can be limited by bytes and not only by entries.
//!
//! One mark per [`BUCKET_BYTES`] is precise enough to decide what to purge. Each mark holds a number of bytes and the index at which they
//! begin.

use std::collections::VecDeque;

/// The precision of every response.
const BUCKET_BYTES: u64 = 256 << 10;
/// A run of consecutive entries from `first_index` to the next mark.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct SizeBucket {
    first_index: u64,
    bytes: u64,
}

/// The sizes of the entries of a log, by index.
#[derive(Debug, Clone, Default)]
pub(super) struct LogSizes {
    buckets: VecDeque<SizeBucket>,
}

impl LogSizes {
    /// Adds the entry that was appended at `index`, with the length of its record.
    pub(super) fn push(&mut self, index: u64, bytes: u64) {
        match self.buckets.back_mut() {
            Some(mark) if mark.bytes < BUCKET_BYTES => mark.bytes += bytes,
            Some(_) | None => self.buckets.push_back(SizeBucket { first_index: index, bytes }),
        }
    }

    /// Removes the entries up to and including `index`.
    pub(super) fn purge(&mut self, index: u64) {
        while self.buckets.get(1).is_some_and(|next| next.first_index <= index + 1) {
            self.buckets.pop_front();
        }
    }

    /// Removes the entries after `index`; `None`: all.
    pub(super) fn truncate_after(&mut self, index: Option<u64>) {
        while self.buckets.back().is_some_and(|mark| index.is_none_or(|index| mark.first_index > index)) {
            self.buckets.pop_back();
        }
    }

    /// Returns the bytes of the entries after `index`.
    pub(super) fn bytes_after(&self, index: u64) -> u64 {
        self.buckets.iter().rev().take_while(|mark| mark.first_index > index).map(|mark| mark.bytes).sum()
    }

    /// Returns the last index that must be purged so that the rest takes at most `bytes_max`.
    pub(super) fn purge_index_to_fit(&self, bytes_max: u64) -> u64 {
        let mut bytes = 0;
        for (at, mark) in self.buckets.iter().enumerate().rev() {
            bytes += mark.bytes;
            if bytes > bytes_max {
                // The newest bucket is kept even if it alone exceeds the limit.
                let first_kept = self.buckets.get(at + 1).unwrap_or(mark);
                return first_kept.first_index.saturating_sub(1);
            }
        }
        0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the sizes of the entries 1 to `count`, each with a mark of its own.
    fn large_entry_sizes(count: u64) -> LogSizes {
        let mut sizes = LogSizes::default();
        (1..=count).for_each(|index| sizes.push(index, BUCKET_BYTES));
        sizes
    }

    #[test]
    fn the_purge_index_keeps_the_newest_entries_that_fit_the_byte_limit() {
        let sizes = large_entry_sizes(10);
        let one = BUCKET_BYTES;
        for (bytes_max, last_to_go) in [(10 * one, 0), (10 * one - 1, 1), (3 * one, 7), (one, 9), (one - 1, 9)] {
            assert_eq!(sizes.purge_index_to_fit(bytes_max), last_to_go, "at most {bytes_max} bytes");
        }
        assert_eq!((sizes.bytes_after(0), sizes.bytes_after(7), sizes.bytes_after(10)), (10 * one, 3 * one, 0));
    }

    #[test]
    fn purged_and_truncated_entries_do_not_count_towards_the_log_size() {
        let mut sizes = large_entry_sizes(10);
        let one = BUCKET_BYTES;
        sizes.purge(4);
        assert_eq!(sizes.bytes_after(0), 6 * one);
        sizes.truncate_after(Some(7));
        assert_eq!((sizes.bytes_after(0), sizes.purge_index_to_fit(one)), (3 * one, 6));
        sizes.push(8, 10);
        assert_eq!(sizes.bytes_after(7), 10);
        sizes.truncate_after(None);
        assert_eq!((sizes.bytes_after(0), sizes.purge_index_to_fit(0)), (0, 0));
    }

    #[test]
    fn small_entries_share_a_bucket() {
        let mut sizes = LogSizes::default();
        (1..=100_000).for_each(|index| sizes.push(index, 100));
        assert!(sizes.buckets.len() < 60, "{} marks", sizes.buckets.len());
        let kept = 100_000 - sizes.purge_index_to_fit(1 << 20);
        assert!((7_000..=10_500).contains(&kept), "{kept} entries of 100 bytes are kept in 1 MiB");
    }
}
