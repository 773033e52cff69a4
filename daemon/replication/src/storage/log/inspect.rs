//! Reads the log of a node that does not run, or only the identity of the node.

use super::lmdb;
use super::segments;
use super::summary::LogSummary;
use crate::storage::identity::Identity;
use crate::storage::open_error::{OpenError, file_error};
use konsul_log::Directory;
use std::fs::File;
use std::io::ErrorKind;
use std::path::Path;

/// Returns an error if this directory may hold a log that this process cannot read. Such a log must not be taken for none.
pub(in crate::storage) fn check_readable(path: &Path) -> Result<(), OpenError> {
    for part in [path.to_owned(), segments::segments_dir(path), path.join(lmdb::DATA_FILE)] {
        match File::open(&part) {
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(file_error("open", &part)(error)),
            Ok(_) | Err(_) => {}
        }
    }
    Ok(())
}

/// Whether this directory holds a log.
pub(in crate::storage) fn exists(path: &Path) -> bool {
    segments::exists(path) || lmdb::exists(path)
}

/// Reads every record of the log below this directory. No process may write to it meanwhile.
pub(in crate::storage) fn inspect(path: &Path) -> Result<LogSummary, OpenError> {
    if segments::exists(path) {
        return Ok(segments::open(&segments::segments_dir(path), 0, None)?.summary);
    }
    let Some((reader, opened)) = lmdb::open(path, None)? else { return Ok(LogSummary::default()) };
    reader.close();
    Ok(opened)
}

/// Reads the identity of the node, also while the node runs. Damage is not reported here, but when the storage is opened.
pub(in crate::storage) fn peek_identity(path: &Path) -> Option<Identity> {
    if segments::exists(path) {
        let state = konsul_log::peek_state(&Directory::open(segments::segments_dir(path)).ok()?).ok()??;
        return segments::identity_of(&state).ok().flatten();
    }
    lmdb::peek_identity(path)
}
