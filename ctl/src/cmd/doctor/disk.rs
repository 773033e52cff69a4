//! Checks the data directory: the kind of file system, the free space, and the duration of a flush.

use super::finding::{Finding, SUDO_REMEDY, ok, problem, unknown, warning};
use super::settings::DaemonSettings;
use indicatif::HumanBytes;
use rustix::fs::{Mode, OFlags, StatVfs};
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// A write waits for a flush on a majority, so every client notices a flush this slow.
const FLUSH_TIME_WARNING: Duration = Duration::from_millis(10);
/// A flush this slow puts heartbeats and elections at risk.
const FLUSH_TIME_CRITICAL: Duration = Duration::from_millis(50);
/// Enough flushes for a useful measurement, in a time that a user accepts.
const FLUSH_SAMPLES: usize = 40;
const MEASUREMENT_TIMEOUT: Duration = Duration::from_secs(4);
const FLUSH_TEST_BLOCK: [u8; 4096] = [0x5a; 4096];

/// Unsuitable file systems, by the magic number of statfs(2).
const UNSUITABLE_FILE_SYSTEMS: [(u64, &str, &str); 8] = [
    (0x0102_1994, "tmpfs", "its content is lost when the host stops"),
    (0x8584_58f6, "ramfs", "its content is lost when the host stops"),
    (0x6969, "nfs", "flushes and locks are not reliable there"),
    (0xff53_4d42, "cifs", "flushes and locks are not reliable there"),
    (0xfe53_4d42, "smb2", "flushes and locks are not reliable there"),
    (0x0102_1997, "9p", "memory maps are not consistent there"),
    (0x6573_5546, "fuse", "flushes depend on a process in user space"),
    (0x794c_7630, "overlayfs", "it is deleted with the container; mount a volume"),
];

pub(super) fn check(settings: &DaemonSettings) -> Vec<Finding> {
    let data_dir = settings.data_dir();
    let directory = existing_ancestor(&data_dir);
    let reserve = settings.free_reserve_bytes();
    vec![check_file_system(&data_dir, &directory), check_free_space(&directory, reserve), check_flush_time(&directory)]
}

/// Returns the directory or, before the installation, its closest existing parent.
fn existing_ancestor(dir: &Path) -> PathBuf {
    dir.ancestors().find(|dir| dir.is_dir()).map_or_else(|| PathBuf::from("/"), Path::to_path_buf)
}

fn check_file_system(data_dir: &Path, directory: &Path) -> Finding {
    const CHECK_NAME: &str = "file system";
    let kind = match rustix::fs::statfs(directory) {
        Ok(found) => u64::try_from(found.f_type).unwrap_or(0) & 0xffff_ffff,
        Err(error) => return unknown(CHECK_NAME, format!("{}: {error}", directory.display()), SUDO_REMEDY),
    };
    match UNSUITABLE_FILE_SYSTEMS.iter().find(|(number, ..)| *number == kind) {
        Some((_, name, why)) => problem(
            CHECK_NAME,
            format!("{} is on {name}: {why}", data_dir.display()),
            "put storage.data_dir on a local ext4 or xfs",
        ),
        None => ok(CHECK_NAME, format!("{} is on a local file system", data_dir.display())),
    }
}

fn check_free_space(directory: &Path, reserve: u64) -> Finding {
    const CHECK_NAME: &str = "free space";
    let StatVfs { f_frsize, f_bavail, f_favail, f_files, .. } = match rustix::fs::statvfs(directory) {
        Ok(found) => found,
        Err(error) => return unknown(CHECK_NAME, format!("{}: {error}", directory.display()), SUDO_REMEDY),
    };
    let free = f_bavail.saturating_mul(f_frsize);
    let found = format!("{} free in {}", HumanBytes(free), directory.display());
    if f_files > 0 && f_favail == 0 {
        return problem(
            CHECK_NAME,
            format!("no inodes are free in {}", directory.display()),
            "delete files in this file system",
        );
    }
    let remedy = "free some space, or put storage.data_dir on a larger disk";
    if free < reserve {
        let found =
            format!("{found}: less than storage.free_reserve, {}, so the node refuses writes", HumanBytes(reserve));
        return problem(CHECK_NAME, found, remedy);
    }
    if free < reserve.saturating_mul(4) {
        return warning(CHECK_NAME, format!("{found}: below {} the node refuses writes", HumanBytes(reserve)), remedy);
    }
    ok(CHECK_NAME, found)
}

/// Measures writes like those of the log: one block, then a flush, repeatedly.
fn check_flush_time(directory: &Path) -> Finding {
    const CHECK_NAME: &str = "flush";
    let mut took = match measure_flushes(directory) {
        Ok(took) => took,
        Err(error) => {
            let found = format!("cannot write in {}: {error}", directory.display());
            return unknown(CHECK_NAME, found, SUDO_REMEDY);
        }
    };
    took.sort_unstable();
    let median = took[took.len() / 2];
    let worst = took[took.len() - 1];
    let ms = |time: Duration| format!("{:.1} ms", time.as_secs_f64() * 1e3);
    let found = format!("a flush takes {}, at most {} ({} measured)", ms(median), ms(worst), took.len());
    let remedy = "use a local SSD, preferably with power-loss protection, that other processes do not write to heavily";
    if median >= FLUSH_TIME_CRITICAL {
        problem(CHECK_NAME, found, remedy)
    } else if median >= FLUSH_TIME_WARNING {
        warning(CHECK_NAME, found, remedy)
    } else {
        ok(CHECK_NAME, found)
    }
}

/// Returns the times of up to `FLUSH_SAMPLES` flushed writes, and of at least one. The file has no name, so that nothing is left behind.
fn measure_flushes(directory: &Path) -> io::Result<Vec<Duration>> {
    let file: OwnedFd = rustix::fs::open(directory, OFlags::TMPFILE | OFlags::WRONLY | OFlags::CLOEXEC, Mode::RUSR)?;
    let mut took = Vec::with_capacity(FLUSH_SAMPLES);
    let began = Instant::now();
    let mut at = 0;
    while took.len() < FLUSH_SAMPLES && (took.is_empty() || began.elapsed() < MEASUREMENT_TIMEOUT) {
        let before = Instant::now();
        rustix::io::pwrite(&file, &FLUSH_TEST_BLOCK, at)?;
        rustix::fs::fdatasync(&file)?;
        took.push(before.elapsed());
        at += 4096;
    }
    Ok(took)
}
