//! The log in a real directory, with a thread that prepares segments and one that reads.

#![allow(clippy::unwrap_used, reason = "a test")]

use konsul_log::{Batch, Directory, EntryPosition, OpenedLog, Options, peek_state};
use std::ops::ControlFlow;
use std::path::Path;
use std::thread;

const OPTIONS: Options = Options { segment_bytes: 256 << 10, recyclable_segments_max: 4 };
const ENTRIES: u64 = 3_000;
/// Entries that stay in the log.
const RETAINED_ENTRIES: u64 = 500;

fn body(index: u64) -> Vec<u8> {
    index.to_le_bytes().repeat(40)
}

fn open(path: &Path) -> OpenedLog<Directory> {
    OpenedLog::open(Directory::open(path).unwrap(), OPTIONS, 7, |_| {}).unwrap()
}

/// Returns a batch with this entry. Each hundredth one also purges.
fn batch_with(index: u64) -> Batch {
    let mut batch = Batch::new();
    batch.append_entry(index, |out| out.extend_from_slice(&body(index)));
    if index > RETAINED_ENTRIES && index % 100 == 99 {
        batch.purge(&EntryPosition { index: index - RETAINED_ENTRIES, id: vec![1] });
    }
    batch
}

/// Without a reader, because a segment that a reader holds is removed instead.
#[test]
fn a_purged_segment_is_used_again() {
    let dir = tempfile::tempdir().unwrap();
    let OpenedLog { mut log, mut preparer, .. } = open(dir.path());
    for index in 0..ENTRIES {
        log.write(&mut batch_with(index)).unwrap();
        preparer.run_until_idle().unwrap();
    }
    assert!(log.disk_usage().recycled_segments > 0, "{:?}", log.disk_usage());
}

#[test]
fn the_state_of_an_open_log_is_peeked_with_batches_of_any_size() {
    let dir = tempfile::tempdir().unwrap();
    let directory = || Directory::open(dir.path()).unwrap();
    let mut log = OpenedLog::open(directory(), Options { segment_bytes: 1 << 20, ..OPTIONS }, 7, |_| {}).unwrap().log;
    for (index, bytes) in (0..).zip([10, 600_000, 10, 300_000, 700_000, 10, 2_000_000]) {
        let mut batch = Batch::new();
        batch.append_entry(index, |out| out.extend_from_slice(&vec![1; bytes]));
        log.write(&mut batch).unwrap();
        assert_eq!(peek_state(&directory()).unwrap().unwrap().next_index, index + 1);
    }
}

#[test]
fn entries_are_written_read_purged_and_found_again() {
    let dir = tempfile::tempdir().unwrap();
    let OpenedLog { mut log, reader, mut preparer, .. } = open(dir.path());
    preparer.run_until_idle().unwrap();
    let preparing = thread::spawn(move || preparer.run(|error| panic!("{error}")));
    let reading = thread::spawn(move || {
        // Every entry that it finds is whole and in order, whatever is purged meanwhile.
        let mut next = 0;
        while next < ENTRIES {
            let read = reader.read(next, ENTRIES, |index, found| {
                assert_eq!((index, found), (next, body(index).as_slice()));
                next += 1;
                ControlFlow::Continue(())
            });
            read.unwrap();
            next = next.max(reader.first_index().unwrap_or(next));
            thread::yield_now();
        }
    });
    for index in 0..ENTRIES {
        log.write(&mut batch_with(index)).unwrap();
    }
    reading.join().unwrap();
    let usage = log.disk_usage();
    assert!(usage.segments_in_use <= 3, "{usage:?}");
    drop(log);
    preparing.join().unwrap();

    let OpenedLog { reader, state, had_torn_tail, .. } = open(dir.path());
    assert_eq!(
        (state.next_index, state.purged.map(|upto| upto.index), had_torn_tail),
        (ENTRIES, Some(ENTRIES - RETAINED_ENTRIES - 1), false)
    );
    assert_eq!(reader.first_index(), Some(ENTRIES - RETAINED_ENTRIES));
    let mut count = 0;
    let read = reader.read(ENTRIES - RETAINED_ENTRIES, u64::MAX, |index, found| {
        assert_eq!(found, body(index));
        count += 1;
        ControlFlow::Continue(())
    });
    read.unwrap();
    assert_eq!(count, RETAINED_ENTRIES);
}
