//! How many flushes a write takes, and how segments are prepared for a fast writer.

use super::workload::{RandomWorkload, SimulatedLog};
use crate::Batch;

fn flushes_of_a_write(history: &RandomWorkload, running: &mut SimulatedLog, index: u64) -> u64 {
    let mut batch = Batch::new();
    batch.append_entry(index, |out| out.extend_from_slice(&[1; 1000]));
    let before = history.disk.flush_count();
    running.log.write(&mut batch).unwrap();
    history.disk.flush_count() - before
}

#[test]
fn a_write_takes_one_flush_also_when_it_begins_a_segment() {
    let mut history = RandomWorkload::new(1);
    let mut running = history.open_log().unwrap();
    for index in 0..200 {
        running.preparer.run_until_idle().unwrap();
        assert_eq!(flushes_of_a_write(&history, &mut running, index), 1, "write {index}");
    }
    let usage = running.log.disk_usage();
    assert!(usage.segments_in_use > 10 && usage.segments_prepared_late == 0, "{usage:?}");
}

#[test]
fn the_preparer_keeps_more_segments_ready_after_the_writer_had_to_prepare_one_itself() {
    let mut history = RandomWorkload::new(2);
    let mut running = history.open_log().unwrap();
    let ready = |running: &mut SimulatedLog| {
        running.preparer.run_until_idle().unwrap();
        running.log.disk_usage().prepared_segments
    };
    assert_eq!(ready(&mut running), 1);
    // Without the preparer, each segment is late. Its blocks are written ahead, then one flush is enough again.
    let flushes: Vec<u64> = (0..100).map(|index| flushes_of_a_write(&history, &mut running, index)).collect();
    assert!(running.log.disk_usage().segments_prepared_late >= 4, "{:?}", running.log.disk_usage());
    assert!(flushes.iter().filter(|count| **count == 1).count() > 90, "{flushes:?}");
    assert_eq!(ready(&mut running), 4);
    // With it, one less after a while.
    for index in 100..100 + 33 * 15 {
        running.preparer.run_until_idle().unwrap();
        flushes_of_a_write(&history, &mut running, index);
    }
    assert_eq!(ready(&mut running), 3);
}
