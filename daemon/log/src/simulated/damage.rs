//! Bytes that change on the disk after they were flushed.

use super::workload::{LogModel, RandomWorkload};
use crate::format::{ALIGNMENT, BATCH_HEADER_BYTES, BatchPosition, RecordKind, put_record};
use crate::segment::segment_name;
use crate::{Batch, OpenError};

/// A log of a few segments, closed.
fn closed_log(seed: u64) -> RandomWorkload {
    let mut history = RandomWorkload::new(seed);
    let mut running = history.open_log().unwrap();
    for _ in 0..40 {
        history.write_random_batch(&mut running).unwrap();
    }
    let mut close = Batch::new();
    close.mark_log_closed();
    running.log.write(&mut close).unwrap();
    history
}

/// Opens the log with one byte changed; whether it was refused, or what it holds.
fn open_with_changed_byte(history: &mut RandomWorkload, name: &str, at: usize) -> Result<LogModel, OpenError> {
    let old = history.disk.content(name)[at];
    history.disk.overwrite(name, at, &[old ^ 0x20]);
    let opened = history.open_log().map(|running| RandomWorkload::read_back(&running).unwrap());
    history.disk.overwrite(name, at, &[old]);
    opened
}

#[test]
fn a_log_with_a_changed_byte_fails_to_open_or_returns_the_acknowledged_data() {
    let mut history = closed_log(3);
    let mut refused = 0;
    let mut unused = 0;
    for name in history.disk.file_names() {
        let length = history.disk.content(&name).len();
        for at in (0..length).step_by(37) {
            match open_with_changed_byte(&mut history, &name, at) {
                Ok(found) => {
                    assert_eq!(found, history.acknowledged, "{name}, byte {at}");
                    unused += 1;
                }
                Err(OpenError::Damaged { .. } | OpenError::NewerVersion { .. }) => refused += 1,
                Err(error) => panic!("{name}, byte {at}: {error}"),
            }
        }
    }
    assert!(refused > 100 && unused > 100, "{refused} refused, {unused} without effect");
}

#[test]
fn a_missing_segment_is_reported_as_damage_and_no_file_is_removed() {
    let mut history = RandomWorkload::new(4);
    let mut running = history.open_log().unwrap();
    let mut batch = Batch::new();
    for index in 0..80 {
        batch.append_entry(index, |out| out.extend_from_slice(&[1; 1000]));
        running.log.write(&mut batch).unwrap();
    }
    drop(running);
    let segments: Vec<String> = history.disk.file_names().into_iter().filter(|name| name.ends_with(".wal")).collect();
    assert!(segments.len() >= 4, "{segments:?}");
    history.disk.delete(&segments[1]);
    let error = history.open_log().err().expect("a segment is missing");
    assert!(matches!(error, OpenError::Damaged { .. }), "{error}");
    assert!(history.disk.file_names().contains(&segments[0]));
}

#[test]
fn a_missing_newest_segment_is_damage_if_the_next_one_was_prepared() {
    let mut history = RandomWorkload::new(5);
    let mut running = history.open_log().unwrap();
    let mut batch = Batch::new();
    for index in 0..40 {
        batch.append_entry(index, |out| out.extend_from_slice(&[1; 1000]));
        running.log.write(&mut batch).unwrap();
    }
    running.preparer.run_until_idle().unwrap();
    let newest = running.log.disk_usage().segments_in_use;
    drop(running);
    history.disk.delete(&segment_name(u64::try_from(newest).unwrap()));
    let error = history.open_log().err().expect("a segment is missing");
    assert!(error.to_string().contains(&format!("segment {newest} is missing")), "{error}");
}

/// Whether one changed byte takes something out of the log that was acknowledged.
pub(super) fn damage_silently_loses_data() -> bool {
    let mut history = closed_log(3);
    history.disk.file_names().into_iter().any(|name| {
        (64..history.disk.content(&name).len())
            .step_by(512)
            .any(|at| open_with_changed_byte(&mut history, &name, at).is_ok_and(|found| found != history.acknowledged))
    })
}

/// Whether a log opens whose last write is torn, and held a value with the bytes of a batch. The client that wrote the value
/// knows the format, but not the random number of the log.
pub(super) fn ignores_forged_batch() -> bool {
    let mut history = RandomWorkload::new(9);
    let mut running = history.open_log().unwrap();
    let mut batch = Batch::new();
    batch.append_entry(0, |out| out.extend_from_slice(b"acknowledged"));
    running.log.write(&mut batch).unwrap();
    let name = segment_name(1);
    let before = history.disk.content(&name);

    let mut forged = vec![0; BATCH_HEADER_BYTES];
    put_record(&mut forged, RecordKind::Entry, 2, |out| out.extend_from_slice(b"forged"));
    BatchPosition { salt: 0, segment_number: 0, offset: 0 }.write_batch_header(&mut forged, 1_000);
    batch.append_entry(1, |out| out.extend_from_slice(&forged));
    running.log.write(&mut batch).unwrap();
    drop(running);

    // The head of the batch never reached the disk.
    let at = before.iter().zip(history.disk.content(&name)).position(|(before, after)| *before != after).unwrap();
    let head = at - at % ALIGNMENT;
    history.disk.overwrite(&name, head, &before[head..head + BATCH_HEADER_BYTES]);
    history.open_log().is_ok_and(|running| running.log.state().next_index == 1)
}

#[test]
fn a_client_cannot_forge_a_batch_inside_a_value() {
    assert!(ignores_forged_batch());
}
