//! Ties a state outside the data directory to that directory. Such a state stays when an operator empties or exchanges the data, and would
//! then be used with the log of another node.

use super::generation::disown_state;
use super::recovery::StorageConfig;
use crate::durable;
use std::fs;
use std::io;
use std::path::Path;

/// A file with the same random text in both directories.
const ID_FILE: &str = "state-id";

/// Discards a state that was written for other data. One without an id is from an earlier version, and is kept if the log has a member.
pub(super) fn disown_foreign_state(config: &StorageConfig, is_member: bool) -> io::Result<()> {
    if config.state_dir.starts_with(&config.data_dir) {
        return Ok(());
    }
    let id = match read_id(&config.data_dir)? {
        Some(id) => id,
        None => {
            let id = uuid::Uuid::new_v4().to_string().into_bytes();
            write_id(&config.data_dir, &id)?;
            id
        }
    };
    match read_id(&config.state_dir)? {
        Some(of_state) if of_state == id => return Ok(()),
        Some(_) => {
            tracing::warn!(state_dir = %config.state_dir.display(), "the state belongs to another data directory, and is discarded");
            disown_state(&config.state_dir)?;
        }
        None if is_member => {}
        None => disown_state(&config.state_dir)?,
    }
    write_id(&config.state_dir, &id)
}

fn read_id(dir: &Path) -> io::Result<Option<Vec<u8>>> {
    match fs::read(dir.join(ID_FILE)) {
        Ok(id) => Ok(Some(id)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

fn write_id(dir: &Path, id: &[u8]) -> io::Result<()> {
    durable::write(&dir.join(ID_FILE), id).map_err(io::Error::other)
}
