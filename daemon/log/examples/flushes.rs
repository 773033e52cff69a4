//! Counts the flushes of the disk and the time for each write of the log: `cargo run --release --example flushes DIRECTORY`.
//!
//! The directory must be on a device that nothing else uses, for example a loop device.

use konsul_log::{Batch, Directory, OpenedLog, Options};
use std::error::Error;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

const WRITES: u32 = 4_000;
const VALUE: [u8; 300] = [b'v'; 300];
/// The writes fill several segments.
const OPTIONS: Options = Options { segment_bytes: 256 << 10, recyclable_segments_max: 8 };

/// The flushes that the device of this directory has finished since it was made.
fn flushes(directory: &Path) -> Result<u64, Box<dyn Error>> {
    /// Its position in the file `stat`, see Documentation/block/stat.rst of the kernel.
    const FLUSHES_COLUMN: usize = 15;
    let device = fs::metadata(directory)?.dev();
    let (major, minor) = (rustix::fs::major(device), rustix::fs::minor(device));
    let stat = fs::read_to_string(format!("/sys/dev/block/{major}:{minor}/stat"))?;
    Ok(stat.split_whitespace().nth(FLUSHES_COLUMN).ok_or("this kernel does not count flushes")?.parse()?)
}

fn measure(directory: &Path, is_prepared: bool) -> Result<(), Box<dyn Error>> {
    fs::create_dir(directory)?;
    let OpenedLog { mut log, mut preparer, .. } = OpenedLog::open(Directory::open(directory)?, OPTIONS, 1, |_| {})?;
    let (mut count, mut times) = (0, Vec::new());
    for index in 0..u64::from(WRITES) {
        if is_prepared {
            preparer.run_until_idle()?;
        }
        let mut batch = Batch::new();
        batch.append_entry(index, |out| out.extend_from_slice(&VALUE));
        let (before, began) = (flushes(directory)?, Instant::now());
        log.write(&mut batch)?;
        times.push(began.elapsed());
        count += flushes(directory)? - before;
    }
    times.sort_unstable();
    let at = |part: usize| times.get(times.len() * part / 100).map_or(0, Duration::as_micros);
    let usage = log.disk_usage();
    println!(
        "{}: {:.3} flushes per write, {} µs median, {} µs p99; {} segments, {} of them late",
        if is_prepared { "prepared segments" } else { "late segments" },
        f64::from(u32::try_from(count)?) / f64::from(WRITES),
        at(50),
        at(99),
        usage.segments_in_use,
        usage.segments_prepared_late,
    );
    Ok(())
}

fn main() -> Result<(), Box<dyn Error>> {
    let directory = std::env::args_os().nth(1).map(PathBuf::from).ok_or("usage: flushes DIRECTORY")?;
    measure(&directory.join("prepared"), true)?;
    measure(&directory.join("late"), false)
}
