//! The segment files of the log that follow an archive, in the order of their entries. Only one segment is in memory at a time.

use super::archive::{Archive, ArchiveError};
use super::segment::{Lineage, SegmentSummary, read_segment, read_segment_summary};
use konsul_replication::raft_types::Entry;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

/// The file extension of segments.
pub(super) const SEGMENT_EXTENSION: &str = "kls";

/// The reason why the usable log ends before the last segment.
#[derive(Debug, thiserror::Error)]
pub enum ChainBreak {
    #[error("the log entries {first} to {last} are missing: no segment contains them")]
    Gap { first: u64, last: u64 },
    #[error("segment {file} does not continue the segment before it: one of them was replaced")]
    PredecessorMismatch { file: String },
    #[error("segment {file} cannot be used")]
    Damaged { file: String, source: ArchiveError },
}

/// The reason why the log cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum ChainError {
    #[error("read {}", path.display())]
    Read { path: PathBuf, source: io::Error },
    #[error("segment {file} belongs to another cluster or epoch than the base archive")]
    OtherCluster { file: String },
}

#[derive(Debug, Clone)]
struct SegmentFile {
    path: PathBuf,
    head: SegmentSummary,
}

/// The cluster and the last entry of the archive that the log continues.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct BaseArchive {
    cluster_id: [u8; 16],
    epoch: u32,
    last_index: u64,
}

/// The log that follows an archive, up to the first gap.
#[derive(Debug)]
pub struct SegmentChain {
    base: BaseArchive,
    segments: Vec<SegmentFile>,
    break_reason: Option<ChainBreak>,
}

/// Returns the file name without its directory, because the directory may be a temporary one.
fn name(path: &Path) -> String {
    path.file_name().unwrap_or(path.as_os_str()).to_string_lossy().into_owned()
}

fn read_segment_file(path: &Path) -> Result<Vec<u8>, ChainError> {
    fs::read(path).map_err(|source| ChainError::Read { path: path.to_owned(), source })
}

impl SegmentChain {
    /// Opens the segments in this directory that continue the archive.
    pub fn open(dir: &Path, archive: &Archive) -> Result<SegmentChain, ChainError> {
        let read_error = |source| ChainError::Read { path: dir.to_owned(), source };
        let mut segments = Vec::new();
        let mut damaged = None;
        for entry in fs::read_dir(dir).map_err(read_error)? {
            let path = entry.map_err(read_error)?.path();
            if path.extension().is_some_and(|extension| extension == SEGMENT_EXTENSION) {
                match read_segment_summary(&read_segment_file(&path)?) {
                    Ok(head) => segments.push(SegmentFile { path, head }),
                    Err(source) => damaged = Some(ChainBreak::Damaged { file: name(&path), source }),
                }
            }
        }
        let header = &archive.header;
        let base =
            BaseArchive { cluster_id: header.cluster_id, epoch: header.epoch, last_index: header.last_log_id.index };
        let (segments, break_reason) = sort_segments(base, segments)?;
        // The entries of a damaged segment are also reported as a gap, so the damage takes precedence.
        Ok(SegmentChain { base, segments, break_reason: damaged.or(break_reason) })
    }

    /// Passes the entries after the archive to `each`, segment by segment, until it returns false. A damaged segment ends the log.
    pub fn for_each_segment<E: From<ChainError>>(
        &mut self,
        mut each: impl FnMut(&[Entry]) -> Result<bool, E>,
    ) -> Result<(), E> {
        let mut reached_index = self.base.last_index;
        for (number, segment) in self.segments.iter().enumerate() {
            let entries = match read_segment(&read_segment_file(&segment.path)?) {
                Ok(entries) => entries,
                Err(source) => {
                    self.break_reason = Some(ChainBreak::Damaged { file: name(&segment.path), source });
                    self.segments.truncate(number);
                    return Ok(());
                }
            };
            let overlap = entries.iter().take_while(|entry| entry.log_id.index <= reached_index).count();
            if !each(&entries[overlap..])? {
                return Ok(());
            }
            reached_index = segment.head.last_index;
        }
        Ok(())
    }

    /// Takes the reason why the log ends before the last segment, if it does.
    pub fn take_break_reason(&mut self) -> Option<ChainBreak> {
        self.break_reason.take()
    }
}

/// Sorts the segments that follow the archive, and stops at the first one that does not continue the log. Segments may overlap: during a
/// change of leader, both leaders may have written the same entries.
fn sort_segments(
    base: BaseArchive,
    mut segments: Vec<SegmentFile>,
) -> Result<(Vec<SegmentFile>, Option<ChainBreak>), ChainError> {
    let is_foreign = |lineage: &Lineage| lineage.cluster_id != base.cluster_id || lineage.epoch != base.epoch;
    if let Some(foreign) = segments.iter().find(|segment| is_foreign(&segment.head.lineage)) {
        return Err(ChainError::OtherCluster { file: name(&foreign.path) });
    }
    segments.sort_by_key(|segment| (segment.head.first_index, segment.head.last_index));
    let summaries: Vec<SegmentSummary> = segments.iter().map(|segment| segment.head).collect();
    let mut reached_index = base.last_index;
    let mut chain = Vec::new();
    for segment in segments {
        let SegmentSummary { first_index, last_index, .. } = segment.head;
        if last_index <= reached_index {
            continue;
        }
        if first_index > reached_index + 1 {
            return Ok((chain, Some(ChainBreak::Gap { first: reached_index + 1, last: first_index - 1 })));
        }
        if has_wrong_predecessor(&segment.head, &summaries) {
            return Ok((chain, Some(ChainBreak::PredecessorMismatch { file: name(&segment.path) })));
        }
        reached_index = last_index;
        chain.push(segment);
    }
    Ok((chain, None))
}

/// Returns whether a segment names another predecessor than the one among `all` that ends where it begins.
fn has_wrong_predecessor(segment: &SegmentSummary, all: &[SegmentSummary]) -> bool {
    let previous_id = segment.lineage.previous_segment_id;
    if let Some(previous) = all.iter().find(|other| other.id == previous_id) {
        return previous.last_index + 1 != segment.first_index;
    }
    // The first segment after an archive names none. The named one may also have been left out because the archive is newer.
    previous_id != [0; 32] && all.iter().any(|other| other.last_index + 1 == segment.first_index)
}

#[cfg(test)]
mod tests;
