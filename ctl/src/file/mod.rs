//! Reads files as a whole from any source, and replaces files completely or not at all.

mod handle;
mod output;
mod scratch;

pub(crate) use handle::DirHandle;
pub(crate) use output::{AtomicFile, Destination, Stream, parent_dir};
pub(crate) use scratch::{ScratchDir, ScratchFile, private_dir_in, scratch_dir};

use anyhow::Context as _;
use konsul_api::text;
use rustix::fs::{Mode, OFlags};
use std::{
    fs,
    io::{self, Read as _},
    path::{Path, PathBuf},
};

/// Returns the directory for files that this user keeps between commands.
pub(crate) fn state_home() -> Option<PathBuf> {
    let path_in = |variable: &str| std::env::var_os(variable).filter(|value| !value.is_empty()).map(PathBuf::from);
    match path_in("XDG_STATE_HOME") {
        Some(dir) => Some(dir),
        None => Some(path_in("HOME")?.join(".local/state")),
    }
}

/// Returns the bytes of a file, or of stdin for `-`.
pub(crate) fn read(path: impl AsRef<Path>) -> anyhow::Result<Vec<u8>> {
    let path = path.as_ref();
    if path != Path::new("-") {
        return fs::read(path).with_context(|| format!("read {}", path.display()));
    }
    let mut bytes = Vec::new();
    io::stdin().lock().read_to_end(&mut bytes).context("read stdin")?;
    Ok(bytes)
}

/// Returns the text of a file that users edit, in any encoding that editors write.
pub(crate) fn read_any_encoding(path: &Path) -> io::Result<String> {
    decode_text(&fs::read(path)?)
}

/// Returns the bytes of a small regular file. Another user may have put a pipe or a device in its place.
pub(crate) fn read_regular(path: &Path) -> io::Result<Vec<u8>> {
    const REGULAR_FILE_BYTES_MAX: u64 = 16 << 20;
    let file =
        fs::File::from(rustix::fs::open(path, OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty())?);
    let metadata = file.metadata()?;
    if !metadata.is_file() || metadata.len() > REGULAR_FILE_BYTES_MAX {
        return Err(io::Error::other("it is not a regular file of at most 16 MiB"));
    }
    let mut bytes = Vec::new();
    file.take(REGULAR_FILE_BYTES_MAX).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Returns the text of a file, or of stdin for `-`.
pub(crate) fn read_text(path: &str) -> anyhow::Result<String> {
    decode_text(&read(path)?).with_context(|| format!("read {}", display_name(path)))
}

/// Removes a file, if it exists.
pub(crate) fn remove_if_exists(path: &Path) -> anyhow::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(error).with_context(|| format!("remove {}", path.display()))
        }
        Ok(()) | Err(_) => Ok(()),
    }
}

pub(crate) fn decode_text(bytes: &[u8]) -> io::Result<String> {
    text::decode(bytes).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

/// Returns the name for messages.
pub(crate) fn display_name(path: &str) -> &str {
    if path == "-" { "stdin" } else { path }
}
