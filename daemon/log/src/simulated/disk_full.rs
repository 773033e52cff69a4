//! A disk without space.

use super::workload::{RandomWorkload, SMALL_LOG_OPTIONS};
use crate::{Batch, EntryPosition, WriteError};
use rand::RngExt;

#[test]
fn a_full_disk_refuses_batches_until_a_purge_frees_space() {
    let mut history = RandomWorkload::new(5);
    let mut running = history.open_log().unwrap();
    running.preparer.run_until_idle().unwrap();
    history.disk.set_free_bytes(0);
    let mut batch = Batch::new();
    let mut next = 0;
    let refused = loop {
        batch.append_entry(next, |out| out.extend_from_slice(&[7; 1000]));
        match running.log.write(&mut batch) {
            Ok(()) => next += 1,
            Err(error) => break error,
        }
    };
    assert!(matches!(refused, WriteError::DiskFull { .. }), "{refused}");
    assert_eq!(running.log.state().next_index, next);
    assert!(next > 20, "both segments were used");
    assert!(running.log.disk_usage().appendable_bytes < SMALL_LOG_OPTIONS.segment_bytes / 8);

    // Without the entry, the purge fits into what is left, and the first segment is used again.
    batch.clear();
    batch.purge(&EntryPosition { index: next - 1, id: Vec::new() });
    running.log.write(&mut batch).unwrap();
    running.preparer.run_until_idle().unwrap();
    for index in next..next + 9 {
        batch.append_entry(index, |out| out.extend_from_slice(&[8; 1000]));
        running.log.write(&mut batch).unwrap();
    }
    assert_eq!(running.log.disk_usage().recycled_segments, 1);

    // Opening needs no space either.
    drop(running);
    let running = history.open_log().unwrap();
    assert_eq!(running.log.state().next_index, next + 9);
}

#[test]
fn an_intermittently_full_disk_loses_only_the_refused_batches() {
    let mut refused = 0;
    for seed in 0..100 {
        let mut history = RandomWorkload::new(seed);
        let mut running = history.open_log().unwrap();
        for _ in 0..60 {
            let free = if history.random.random_bool(0.98) { 0 } else { 1 << 20 };
            history.disk.set_free_bytes(free);
            match history.write_random_batch(&mut running) {
                Ok(()) => {}
                Err(WriteError::DiskFull { .. }) => refused += 1,
                Err(error @ WriteError::OutcomeUnknown { .. }) => panic!("seed {seed}: {error:?}"),
            }
        }
        assert_eq!(RandomWorkload::read_back(&running).unwrap(), history.acknowledged, "seed {seed}");
        drop(running);
        // Opening needs no space.
        history.disk.set_free_bytes(0);
        history.disk.restart_machine();
        history.with_in_flight_batch = history.acknowledged.clone();
        history.reopen_and_verify().unwrap_or_else(|error| panic!("seed {seed}: {error}"));
    }
    assert!(refused > 100, "{refused} batches were refused");
}

#[test]
fn a_batch_that_a_full_copy_on_write_disk_refused_can_be_written_later() {
    let mut refused = 0;
    for seed in 0..100 {
        let mut history = RandomWorkload::new(seed);
        history.disk.enable_copy_on_write();
        let mut running = history.open_log().unwrap();
        for _ in 0..60 {
            let is_full = history.random.random_bool(0.3);
            let free = if is_full { history.random.random_range(0..20_000) } else { 1 << 20 };
            history.disk.set_free_bytes(free);
            match history.write_random_batch(&mut running) {
                Ok(()) => {}
                Err(WriteError::DiskFull { .. }) => refused += 1,
                Err(error @ WriteError::OutcomeUnknown { .. }) => panic!("seed {seed}: {error:?}"),
            }
        }
        assert_eq!(RandomWorkload::read_back(&running).unwrap(), history.acknowledged, "seed {seed}");
        drop(running);
        // A part of the last batch may be on the disk.
        history.disk.restart_machine();
        history.reopen_and_verify().unwrap_or_else(|error| panic!("seed {seed}: {error}"));
    }
    assert!(refused > 100, "{refused} batches were refused");
}
