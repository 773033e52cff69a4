//! Inspects, verifies and replays archives.

use super::{
    CommandError, CommandResult, EXIT_DAMAGED, EXIT_FAILED, EXIT_NEWER_FORMAT, EXIT_PRECONDITION, command_failure,
    print_error, print_result,
};
use crate::backup::{
    self, Archive, ArchiveError, ArchiveFault, ChainBreak, ChainError, EphemeralKeys, ReplayError, RestoreTarget,
    SegmentChain,
};
use crate::config::OfflineArchiveCommand;
use base64::{Engine as _, engine::general_purpose::STANDARD};
use konsul_api::archive::{ArchiveInfo, ReplayResponse, VerifyResponse};
use konsul_api::time::millis;
use konsul_api::time::rfc3339;
use konsul_replication::clock::Clock;
use konsul_replication::telemetry::chain;
use konsul_state::{Entry, StateError};
use serde::Serialize;
use std::fs::{self, File, OpenOptions};
use std::io::{self, BufWriter, Seek, SeekFrom, Write};
use std::path::Path;
use std::process::ExitCode;
use std::time::Instant;

/// The capacity of a pipe.
const OUTPUT_BUFFER_BYTES: usize = 64 << 10;

pub(super) fn run(work: &OfflineArchiveCommand) -> ExitCode {
    match work {
        OfflineArchiveCommand::Inspect { file } => print_result(inspect(file)),
        OfflineArchiveCommand::Verify { file, scratch } => {
            let scratch = scratch.clone().unwrap_or_else(std::env::temp_dir);
            print_result(verify(file, &scratch))
        }
        OfflineArchiveCommand::Replay { file, segments, to_index, to_time_ms, present, later_segments, out } => {
            let until = match (to_index, to_time_ms) {
                (Some(index), _) => RestoreTarget::Index(*index),
                (None, Some(ms)) => RestoreTarget::Time(*ms),
                (None, None) => RestoreTarget::EndOfLog,
            };
            print_result(replay(file, segments, until, *present, later_segments.as_deref(), out))
        }
        OfflineArchiveCommand::Keys { file, prefix } => {
            print_keys(file, prefix).map_or_else(print_error, |()| ExitCode::SUCCESS)
        }
    }
}

pub(super) fn open(path: &Path) -> CommandResult<Archive> {
    let read_failure = |error| command_failure(format!("open {}", path.display()), &error);
    let file = File::open(path).map_err(read_failure)?;
    if !file.metadata().map_err(read_failure)?.is_file() {
        let text = format!(
            "{} is not a regular file, but an archive has to be read more than once; save it to a file first, or use \
             `konsulctl snapshot`",
            path.display()
        );
        return Err(CommandError::precondition(text));
    }
    Archive::open(file).map_err(|error| archive_failure(path, &error))
}

pub(super) fn archive_failure(path: &Path, error: &ArchiveError) -> CommandError {
    let exit_code = match error.fault() {
        ArchiveFault::Damaged => EXIT_DAMAGED,
        ArchiveFault::Unsupported => EXIT_NEWER_FORMAT,
        ArchiveFault::LocalFailure | ArchiveFault::TooLarge => EXIT_FAILED,
    };
    CommandError { exit_code, message: format!("{}: {}", path.display(), chain(error)) }
}

fn inspect(path: &Path) -> CommandResult<ArchiveInfo> {
    Ok(open(path)?.info())
}

fn verify(path: &Path, scratch: &Path) -> CommandResult<VerifyResponse> {
    let began = Instant::now();
    let mut archive = open(path)?;
    let restored = archive.test_restore(scratch, u64::MAX).map_err(|error| archive_failure(path, &error))?;
    let took_ms = millis(began.elapsed());
    Ok(VerifyResponse { archive: archive.info(), digest: restored.digest.to_string(), took_ms })
}

/// Returns the exit code and the message for a replay that failed.
fn replay_failure(error: &ReplayError) -> CommandError {
    let exit_code = match error {
        ReplayError::TargetAfterChainBreak { source, .. } | ReplayError::IncompleteLog { source } => match source {
            ChainBreak::Gap { .. } => EXIT_PRECONDITION,
            ChainBreak::PredecessorMismatch { .. } | ChainBreak::Damaged { .. } => EXIT_DAMAGED,
        },
        ReplayError::PointNotKnown(_) => EXIT_PRECONDITION,
        ReplayError::ReadSegments(ChainError::OtherCluster { .. }) => EXIT_DAMAGED,
        ReplayError::ReadSegments(ChainError::Read { .. }) | ReplayError::CreateArchive(_) | ReplayError::State(_) => {
            EXIT_FAILED
        }
    };
    CommandError { exit_code, message: chain(error) }
}

/// Creates an archive of an earlier state: restores the archive at `path` into a scratch state, replays the log in `segments` on it, and
/// writes the result to `out`. `present`: the last entry that the cluster has applied by now.
fn replay(
    path: &Path,
    segments: &Path,
    until: RestoreTarget,
    present: Option<u64>,
    later_segments: Option<&Path>,
    out: &Path,
) -> CommandResult<ReplayResponse> {
    let mut base = open(path)?;
    let mut log = SegmentChain::open(segments, &base).map_err(|error| replay_failure(&error.into()))?;
    let now_ms = Clock::start().wall().as_millis();
    let point =
        backup::find_restore_point(&base, &mut log, until, present, now_ms).map_err(|error| replay_failure(&error))?;
    let scratch = out.parent().unwrap_or_else(|| Path::new("."));
    let restored = base.test_restore(scratch, u64::MAX).map_err(|error| archive_failure(path, &error))?;
    backup::replay(&restored, &mut log, point).map_err(|error| replay_failure(&error))?;
    if let Some(later) = later_segments {
        backup::repeat_revocations(restored.store(), &[segments, later], point.index)
            .map_err(|error| replay_failure(&error))?;
    }
    let write_failure = |error| command_failure(format!("write {}", out.display()), &error);
    // The content is written to an unlinked temporary file first, and then copied behind the header.
    let content_path = out.with_extension("content");
    let content = create_new_file(&content_path).map_err(write_failure)?;
    fs::remove_file(&content_path).map_err(write_failure)?;
    let new_archive = backup::create_archive_at_point(&restored, &base, point, content);
    let mut new_archive = new_archive.map_err(|error| replay_failure(&error))?;
    let mut file = create_new_file(out).map_err(write_failure)?;
    file.write_all(&new_archive.framed_header).map_err(write_failure)?;
    new_archive.content.seek(SeekFrom::Start(0)).map_err(write_failure)?;
    io::copy(&mut new_archive.content, &mut file).map_err(write_failure)?;
    Ok(ReplayResponse { archive: new_archive.info(), time: rfc3339(point.time_ms), beyond: point.later_entry_count })
}

fn create_new_file(path: &Path) -> io::Result<File> {
    OpenOptions::new().read(true).write(true).create_new(true).open(path)
}

/// An entry in the format of `konsulctl kv export`.
#[derive(Serialize)]
struct ExportedEntry<'e> {
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<&'e str>,
    /// The key, if it is not UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    key_base64: Option<String>,
    flags: u64,
    value: String,
    /// `konsulctl snapshot get --restore` leaves such an entry out.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    ephemeral: bool,
}

impl<'e> ExportedEntry<'e> {
    fn new(entry: &Entry<'e>, ephemeral_keys: &EphemeralKeys) -> ExportedEntry<'e> {
        let key = std::str::from_utf8(entry.key).ok();
        ExportedEntry {
            key,
            key_base64: key.is_none().then(|| STANDARD.encode(entry.key)),
            flags: entry.flags,
            value: STANDARD.encode(entry.value),
            ephemeral: ephemeral_keys.contains(entry),
        }
    }
}

/// Prints the entries under a prefix in key order, as a JSON array. Only one of them is in memory at a time.
fn print_keys(path: &Path, prefix: &str) -> CommandResult<()> {
    let mut archive = open(path)?;
    let scratch = std::env::temp_dir();
    let restored = archive.test_restore(&scratch, u64::MAX).map_err(|error| archive_failure(path, &error))?;
    let read_failure = |error: StateError| command_failure("read the keys", &error);
    let write_failure = |error: io::Error| command_failure("print the keys", &error);
    let view = restored.store().view().map_err(read_failure)?;
    let ephemeral_keys = EphemeralKeys::find_in(&view).map_err(read_failure)?;
    let mut out = BufWriter::with_capacity(OUTPUT_BUFFER_BYTES, io::stdout().lock());
    out.write_all(b"[").map_err(write_failure)?;
    let mut separator: &[u8] = b"\n";
    for entry in view.kv_entries_after(prefix.as_bytes(), None).map_err(read_failure)? {
        let entry = ExportedEntry::new(&entry.map_err(read_failure)?, &ephemeral_keys);
        out.write_all(separator).map_err(write_failure)?;
        serde_json::to_writer(&mut out, &entry).map_err(|error| write_failure(error.into()))?;
        separator = b",\n";
    }
    out.write_all(b"\n]\n").and_then(|()| out.flush()).map_err(write_failure)
}
