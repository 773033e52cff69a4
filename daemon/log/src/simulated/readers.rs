//! Readers while segments are purged, reused and truncated.

use super::disk::SimulatedDisk;
use super::workload::RandomWorkload;
use crate::{Batch, EntryPosition, OpenedLog, Options};
use std::ops::ControlFlow;
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

/// Begins to read, and has everything purged and the segments used again before it goes on; whether it read what was there.
pub(super) fn read_survives_purge() -> bool {
    // A segment is longer than what is read at a time, so that the file is read again after the purge. The entries fill the
    // first one, and begin the second.
    let options = Options { segment_bytes: 512 << 10, recyclable_segments_max: 2 };
    let OpenedLog { mut log, reader, mut preparer, .. } =
        OpenedLog::open(SimulatedDisk::new(6), options, 1, |_| {}).unwrap();
    let mut batch = Batch::new();
    for index in 0..510 {
        batch.append_entry(index, |out| out.extend_from_slice(&[1; 1000]));
        log.write(&mut batch).unwrap();
    }
    let mut right = true;
    let mut purged = false;
    let outcome = reader.read(0, 500, |_, body| {
        if !std::mem::replace(&mut purged, true) {
            batch.purge(&EntryPosition { index: 509, id: Vec::new() });
            log.write(&mut batch).unwrap();
            for index in 510..2100 {
                batch.append_entry(index, |out| out.extend_from_slice(&[2; 1000]));
                log.write(&mut batch).unwrap();
                preparer.run_until_idle().unwrap();
            }
        }
        right &= body == vec![1; 1000];
        ControlFlow::Continue(())
    });
    right && outcome.is_ok()
}

#[test]
fn a_purged_segment_is_not_reused_while_a_reader_has_it_open() {
    assert!(read_survives_purge());
}

#[test]
fn entries_written_after_a_truncation_are_read_instead_of_those_before() {
    let mut history = RandomWorkload::new(7);
    let mut running = history.open_log().unwrap();
    for _ in 0..400 {
        history.write_random_batch(&mut running).unwrap();
        assert_eq!(RandomWorkload::read_back(&running).unwrap(), history.acknowledged);
    }
}

#[test]
fn the_log_finds_the_first_index_from_which_its_tail_fits_a_byte_limit() {
    let mut history = RandomWorkload::new(8);
    let mut running = history.open_log().unwrap();
    let mut batch = Batch::new();
    for index in 0..100 {
        batch.append_entry(index, |out| out.extend_from_slice(&[1; 1000]));
        running.log.write(&mut batch).unwrap();
    }
    let first = |bytes| running.log.first_index_within_bytes(bytes);
    assert_eq!((first(u64::MAX), first(0)), (0, 100));
    // A reader's mark is set every 16 KiB, so the response is at most that much lower than what was asked for.
    let half = first(50 * 1016);
    assert!((49..=67).contains(&half), "{half}");
}

#[test]
fn the_disk_usage_is_known_while_the_rename_of_a_segment_waits_for_a_stalled_disk() {
    let mut history = RandomWorkload::new(9);
    let mut running = history.open_log().unwrap();
    let reader = running.reader.clone();
    let before = running.reader.disk_usage();
    let (report, reported) = mpsc::channel();
    history.disk.stall_directory_flush(move || {
        let (send, usage) = mpsc::channel();
        thread::spawn(move || send.send(reader.disk_usage()));
        report.send(usage.recv_timeout(Duration::from_secs(60))).unwrap();
    });
    running.preparer.run_until_idle().unwrap();
    assert_eq!(reported.try_recv(), Ok(Ok(before)));
    assert_eq!(running.reader.disk_usage().prepared_segments, before.prepared_segments + 1);
}
