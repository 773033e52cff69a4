//! The progress of an import, in a file beside the imported one, so that an interrupted import can continue.

use super::renaming::Renaming;
use crate::file::{self, AtomicFile};
use anyhow::{Context as _, bail};
use serde::{Deserialize, Serialize};
use std::{
    fs, io,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

/// The minimum interval between two writes. Each write costs a sync, and entries that the file lacks are only imported again.
const WRITE_INTERVAL: Duration = Duration::from_millis(500);

/// The content of the progress file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Progress {
    version: u32,
    /// Number of entries that the server has confirmed, without a gap from the first one.
    confirmed: u64,
    /// Size of the imported file. If it has changed, the import would continue at the wrong entry.
    size: u64,
    prefix: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    strip_prefix: String,
    /// The value of `--datacenter`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    datacenter: Option<String>,
}

/// The open progress file of one import.
pub(crate) struct ProgressFile {
    path: PathBuf,
    progress: Progress,
    written_at: Instant,
}

impl ProgressFile {
    /// Opens the progress file of `file`. With `resume`, the import continues where the last one stopped.
    pub(crate) fn open(
        file: &str,
        size: u64,
        renaming: &Renaming,
        datacenter: Option<&str>,
        resume: bool,
    ) -> anyhow::Result<Self> {
        let path = PathBuf::from(format!("{file}.import-state"));
        let fresh = Progress {
            version: 1,
            confirmed: 0,
            size,
            prefix: renaming.added.clone(),
            strip_prefix: renaming.stripped.clone(),
            datacenter: datacenter.map(str::to_owned),
        };
        let old = if resume { read(&path)? } else { None };
        let progress = match old {
            None => fresh,
            Some(old) if old.size != size => {
                bail!("{file} has changed since the import stopped; start again without --resume")
            }
            Some(old) if old.prefix != fresh.prefix => {
                bail!("the interrupted import used --prefix '{}'; resume it with the same prefix", old.prefix)
            }
            Some(old) if old.strip_prefix != fresh.strip_prefix => {
                bail!("the interrupted import used --strip-prefix '{}'; resume it with the same one", old.strip_prefix)
            }
            Some(old) if old.datacenter != fresh.datacenter => {
                bail!("the interrupted import was for another datacenter; resume it with the same --datacenter")
            }
            Some(old) => old,
        };
        Ok(Self { path, progress, written_at: Instant::now() })
    }

    /// Returns the number of entries that need not be imported again.
    pub(crate) fn confirmed_entries(&self) -> u64 {
        self.progress.confirmed
    }

    /// Records the number of entries that the server has confirmed.
    pub(crate) fn record_confirmed(&mut self, confirmed: u64) -> anyhow::Result<()> {
        self.progress.confirmed = confirmed;
        if self.written_at.elapsed() < WRITE_INTERVAL {
            return Ok(());
        }
        self.write()
    }

    /// Writes the progress for a later `--resume`.
    pub(crate) fn write(&mut self) -> anyhow::Result<()> {
        let bytes = serde_json::to_vec(&self.progress).context("encode the import's state")?;
        AtomicFile::save(self.path.clone(), &bytes)?;
        self.written_at = Instant::now();
        Ok(())
    }

    /// Returns the path of the progress file.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Removes the file after a complete import.
    pub(crate) fn remove(self) -> anyhow::Result<()> {
        file::remove_if_exists(&self.path)
    }
}

fn read(path: &Path) -> anyhow::Result<Option<Progress>> {
    let bytes = match fs::read(path) {
        Ok(bytes) => bytes,
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(e) => return Err(e).with_context(|| format!("read {}", path.display())),
    };
    let progress: Progress =
        serde_json::from_slice(&bytes).with_context(|| format!("read {}; remove it to start again", path.display()))?;
    if progress.version != 1 {
        bail!("{} was written by another version; remove it to start again", path.display());
    }
    Ok(Some(progress))
}
