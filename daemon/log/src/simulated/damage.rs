//! Bytes that change on the disk after they were flushed.

use super::history::{History, Model};
use crate::format::{ALIGNMENT, BATCH_HEAD, BatchPosition, Kind, put_record};
use crate::segment::segment_name;
use crate::{Batch, OpenError};

/// A log of a few segments, closed.
fn closed_log(seed: u64) -> History {
    let mut history = History::new(seed);
    let mut running = history.open().unwrap();
    for _ in 0..40 {
        history.step(&mut running).unwrap();
    }
    let mut close = Batch::new();
    close.close();
    running.log.write(&mut close).unwrap();
    history
}

/// Opens the log with one byte changed; whether it was refused, or what it holds.
fn with_changed_byte(history: &mut History, name: &str, at: usize) -> Result<Model, OpenError> {
    let old = history.disk.content(name)[at];
    history.disk.overwrite(name, at, &[old ^ 0x20]);
    let opened = history.open().map(|running| History::read_back(&running).unwrap());
    history.disk.overwrite(name, at, &[old]);
    opened
}

#[test]
fn a_changed_byte_is_refused_or_changes_nothing() {
    let mut history = closed_log(3);
    let (mut refused, mut unused) = (0, 0);
    for name in history.disk.file_names() {
        let length = history.disk.content(&name).len();
        for at in (0..length).step_by(37) {
            match with_changed_byte(&mut history, &name, at) {
                Ok(found) => {
                    assert_eq!(found, history.acknowledged, "{name}, byte {at}");
                    unused += 1;
                }
                Err(OpenError::Damaged { .. } | OpenError::Newer { .. }) => refused += 1,
                Err(error) => panic!("{name}, byte {at}: {error}"),
            }
        }
    }
    assert!(refused > 100 && unused > 100, "{refused} refused, {unused} without effect");
}

#[test]
fn a_missing_segment_is_damage_and_nothing_is_removed() {
    let mut history = History::new(4);
    let mut running = history.open().unwrap();
    let mut batch = Batch::new();
    for index in 0..80 {
        batch.entry(index, |out| out.extend_from_slice(&[1; 1000]));
        running.log.write(&mut batch).unwrap();
    }
    drop(running);
    let segments: Vec<String> = history.disk.file_names().into_iter().filter(|name| name.ends_with(".wal")).collect();
    assert!(segments.len() >= 4, "{segments:?}");
    history.disk.delete(&segments[1]);
    let error = history.open().err().expect("a segment is missing");
    assert!(matches!(error, OpenError::Damaged { .. }), "{error}");
    assert!(history.disk.file_names().contains(&segments[0]));
}

#[test]
fn a_missing_newest_segment_is_damage_if_the_next_one_was_prepared() {
    let mut history = History::new(5);
    let mut running = history.open().unwrap();
    let mut batch = Batch::new();
    for index in 0..40 {
        batch.entry(index, |out| out.extend_from_slice(&[1; 1000]));
        running.log.write(&mut batch).unwrap();
    }
    running.preparer.finish().unwrap();
    let newest = running.log.usage().segments;
    drop(running);
    history.disk.delete(&segment_name(u64::try_from(newest).unwrap()));
    let error = history.open().err().expect("a segment is missing");
    assert!(error.to_string().contains(&format!("segment {newest} is missing")), "{error}");
}

/// Whether one changed byte takes something out of the log that was acknowledged.
pub(super) fn damage_shortens_the_log() -> bool {
    let mut history = closed_log(3);
    history.disk.file_names().into_iter().any(|name| {
        (64..history.disk.content(&name).len())
            .step_by(512)
            .any(|at| with_changed_byte(&mut history, &name, at).is_ok_and(|found| found != history.acknowledged))
    })
}

/// Whether a log opens whose last write is torn, and held a value with the bytes of a batch. The client that wrote the value
/// knows the format, but not the random number of the log.
pub(super) fn ignores_forged_batch() -> bool {
    let mut history = History::new(9);
    let mut running = history.open().unwrap();
    let mut batch = Batch::new();
    batch.entry(0, |out| out.extend_from_slice(b"acknowledged"));
    running.log.write(&mut batch).unwrap();
    let name = segment_name(1);
    let before = history.disk.content(&name);

    let mut forged = vec![0; BATCH_HEAD];
    put_record(&mut forged, Kind::Entry, 2, |out| out.extend_from_slice(b"forged"));
    BatchPosition { salt: 0, segment: 0, offset: 0 }.seal(&mut forged, 1_000);
    batch.entry(1, |out| out.extend_from_slice(&forged));
    running.log.write(&mut batch).unwrap();
    drop(running);

    // The head of the batch never reached the disk.
    let at = before.iter().zip(history.disk.content(&name)).position(|(before, after)| *before != after).unwrap();
    let head = at - at % ALIGNMENT;
    history.disk.overwrite(&name, head, &before[head..head + BATCH_HEAD]);
    history.open().is_ok_and(|running| running.log.state().next == 1)
}

#[test]
fn a_client_cannot_forge_a_batch_inside_a_value() {
    assert!(ignores_forged_batch());
}
