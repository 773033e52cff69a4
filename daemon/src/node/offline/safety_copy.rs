//! The copy of a node's data that a recovery makes before it changes anything.

use super::{CommandError, CommandResult};
use konsul_replication::durable;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

/// The unit in which the kernel reports the space of a file.
const BLOCK_BYTES: u64 = 512;

/// Returns the space that the disk of this data directory lacks for the copy.
pub(super) fn missing_disk_bytes(dir: &Path) -> io::Result<u64> {
    let disk = rustix::fs::statvfs(dir)?;
    // Some file systems do not report their size.
    let free = if disk.f_blocks == 0 { u64::MAX } else { disk.f_bavail.saturating_mul(disk.f_frsize) };
    Ok(log_bytes(&dir.join("raft"))?.saturating_sub(free))
}

fn log_bytes(path: &Path) -> io::Result<u64> {
    match fs::metadata(path) {
        Ok(metadata) if metadata.is_dir() => fs::read_dir(path)?.map(|entry| log_bytes(&entry?.path())).sum(),
        Ok(_) if is_purged_segment(path) => Ok(0),
        // A sparse file occupies less than its length.
        Ok(metadata) => Ok(metadata.len().min(metadata.blocks() * BLOCK_BYTES)),
        // A running node renames the files of its log.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(0),
        Err(error) => Err(error),
    }
}

fn is_purged_segment(file: &Path) -> bool {
    file.extension().is_some_and(|extension| extension == "old")
}

/// Copies the data into a subdirectory and flushes it, before anything changes. `number`: counts the recoveries, including this one.
pub(super) fn copy_data_dir(dir: &Path, number: u32) -> CommandResult<PathBuf> {
    // An interrupted recovery has left its copy. The node may have run since, so that one is neither used nor replaced.
    let mut to = dir.join(format!("before-recovery-e{number}"));
    let mut attempt = 1;
    while to.exists() {
        attempt += 1;
        to = dir.join(format!("before-recovery-e{number}-{attempt}"));
    }
    // An interrupted copy must not look like a complete one.
    let part = to.with_extension("part");
    match copy_and_rename(dir, &part, &to) {
        Ok(()) => Ok(to),
        Err(error) => {
            // The copy may have filled the disk.
            let left =
                if remove_if_exists(&part).is_ok() { "" } else { ", and an incomplete copy could not be removed" };
            let advice = match missing_disk_bytes(dir) {
                Ok(bytes @ 1..) => format!(". Free at least {} MiB there", bytes.div_ceil(1 << 20)),
                Ok(0) | Err(_) => String::new(),
            };
            // With this code, `konsulctl recover run` starts the node again.
            Err(CommandError::precondition(format!(
                "copy the data to {}: {error}{left}; nothing was changed{advice}",
                to.display()
            )))
        }
    }
}

/// Copies the log and the snapshots to `part`, and renames that to `to` when it is complete.
fn copy_and_rename(dir: &Path, part: &Path, to: &Path) -> io::Result<()> {
    remove_if_exists(part)?;
    copy_recursively(&dir.join("raft"), &part.join("raft"), &copy_log_file)?;
    copy_recursively(&dir.join("snap"), &part.join("snap"), &copy_snapshot_file)?;
    durable::rename(part, to).map_err(io::Error::other)
}

fn remove_if_exists(dir: &Path) -> io::Result<()> {
    if dir.exists() { fs::remove_dir_all(dir) } else { Ok(()) }
}

/// Snapshots never change, so a hard link is enough. Some file systems have none.
fn copy_snapshot_file(from: &Path, to: &Path) -> io::Result<()> {
    fs::hard_link(from, to).or_else(|_| copy_file(from, to))
}

/// Copies a file of the log, unless its entries are purged. The node writes to files of the log again, which would also change a hard link.
fn copy_log_file(from: &Path, to: &Path) -> io::Result<()> {
    if is_purged_segment(from) {
        return Ok(());
    }
    copy_file(from, to)
}

fn copy_file(from: &Path, to: &Path) -> io::Result<()> {
    fs::copy(from, to)?;
    File::open(to)?.sync_all()
}

fn copy_recursively(from: &Path, to: &Path, copy_one_file: &dyn Fn(&Path, &Path) -> io::Result<()>) -> io::Result<()> {
    durable::create_dir_all(to).map_err(io::Error::other)?;
    if !from.exists() {
        return Ok(());
    }
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let kind = entry.file_type()?;
        let target = to.join(entry.file_name());
        if kind.is_dir() {
            copy_recursively(&entry.path(), &target, copy_one_file)?;
        } else if kind.is_file() {
            copy_one_file(&entry.path(), &target)?;
        }
    }
    durable::sync_dir(to).map_err(io::Error::other)
}
