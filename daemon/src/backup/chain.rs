//! The segment files of the log that follow an archive, in the order of their entries. Only one segment is in memory at a time.

use super::archive::{Archive, ArchiveError};
use super::segment::{SegmentHead, read_segment, read_segment_head};
use crate::raft_types::Entry;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

/// The file extension of segments.
const SUFFIX: &str = "kls";

/// The reason why the usable log ends before the last segment.
#[derive(Debug, thiserror::Error)]
pub enum ChainBreak {
    #[error("the log entries {first} to {last} are missing: no segment contains them")]
    Gap { first: u64, last: u64 },
    #[error("segment {file} does not continue the segment before it: one of them was replaced")]
    Replaced { file: String },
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
    head: SegmentHead,
}

/// The cluster and the last entry of the archive that the log continues.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Base {
    cluster_id: [u8; 16],
    epoch: u32,
    last: u64,
}

/// The log that follows an archive, up to the first gap.
#[derive(Debug)]
pub struct Chain {
    base: Base,
    links: Vec<SegmentFile>,
    broken: Option<ChainBreak>,
}

/// Returns the file name without its directory, because the directory may be a temporary one.
fn name(path: &Path) -> String {
    path.file_name().unwrap_or(path.as_os_str()).to_string_lossy().into_owned()
}

fn read(path: &Path) -> Result<Vec<u8>, ChainError> {
    fs::read(path).map_err(|source| ChainError::Read { path: path.to_owned(), source })
}

impl Chain {
    /// Opens the segments in this directory that continue the archive.
    pub fn open(dir: &Path, archive: &Archive) -> Result<Chain, ChainError> {
        let unread = |source| ChainError::Read { path: dir.to_owned(), source };
        let mut links = Vec::new();
        let mut damaged = None;
        for entry in fs::read_dir(dir).map_err(unread)? {
            let path = entry.map_err(unread)?.path();
            if path.extension().is_some_and(|extension| extension == SUFFIX) {
                match read_segment_head(&read(&path)?) {
                    Ok(head) => links.push(SegmentFile { path, head }),
                    Err(source) => damaged = Some(ChainBreak::Damaged { file: name(&path), source }),
                }
            }
        }
        let header = &archive.header;
        let base = Base { cluster_id: header.cluster_id, epoch: header.epoch, last: header.last.index };
        let (links, broken) = sort_segments(base, links)?;
        // The entries of a damaged segment are also reported as a gap, so the damage takes precedence.
        Ok(Chain { base, links, broken: damaged.or(broken) })
    }

    /// Passes the entries after the archive to `each`, segment by segment, until it returns false. A damaged segment ends the log.
    pub fn walk<E: From<ChainError>>(&mut self, mut each: impl FnMut(&[Entry]) -> Result<bool, E>) -> Result<(), E> {
        let mut at = self.base.last;
        for (number, link) in self.links.iter().enumerate() {
            let entries = match read_segment(&read(&link.path)?) {
                Ok(entries) => entries,
                Err(source) => {
                    self.broken = Some(ChainBreak::Damaged { file: name(&link.path), source });
                    self.links.truncate(number);
                    return Ok(());
                }
            };
            let known = entries.iter().take_while(|entry| entry.log_id.index <= at).count();
            if !each(&entries[known..])? {
                return Ok(());
            }
            at = link.head.last;
        }
        Ok(())
    }

    /// Takes the reason why the log ends before the last segment, if it does.
    pub fn take_break(&mut self) -> Option<ChainBreak> {
        self.broken.take()
    }
}

/// Sorts the segments that follow the archive, and stops at the first one that does not continue the log. Segments may overlap: during a
/// change of leader, both leaders may have written the same entries.
fn sort_segments(
    base: Base,
    mut links: Vec<SegmentFile>,
) -> Result<(Vec<SegmentFile>, Option<ChainBreak>), ChainError> {
    let lineage = |link: &SegmentFile| (link.head.lineage.cluster_id, link.head.lineage.epoch);
    if let Some(foreign) = links.iter().find(|link| lineage(link) != (base.cluster_id, base.epoch)) {
        return Err(ChainError::OtherCluster { file: name(&foreign.path) });
    }
    links.sort_by_key(|link| (link.head.first, link.head.last));
    let known: Vec<SegmentHead> = links.iter().map(|link| link.head).collect();
    let mut at = base.last;
    let mut found = Vec::new();
    for link in links {
        let SegmentHead { first, last, lineage, .. } = link.head;
        if last <= at {
            continue;
        }
        if first > at + 1 {
            return Ok((found, Some(ChainBreak::Gap { first: at + 1, last: first - 1 })));
        }
        // The previous segment ends where this one begins, unless it was left out because the archive is newer.
        let before = known.iter().find(|head| head.id == lineage.previous);
        let is_exchanged = match before {
            Some(before) => before.last + 1 != first,
            // The first segment after an archive names no previous segment.
            None => lineage.previous != [0; 32] && known.iter().any(|head| head.last + 1 == first),
        };
        if is_exchanged {
            return Ok((found, Some(ChainBreak::Replaced { file: name(&link.path) })));
        }
        at = last;
        found.push(link);
    }
    Ok((found, None))
}

#[cfg(test)]
mod tests;
