//! Ties a state outside the data directory to that directory. Such a state stays when an operator empties or exchanges the data, and would
//! then be used with the log of another node.

use super::generation::disown_state;
use crate::durable;
use crate::telemetry::chain;
use std::fs;
use std::io;
use std::path::Path;

/// A file with the same random text in both directories.
const ID_FILE: &str = "state-id";

/// Discards a state that was written for other data. Earlier versions write no ids, and their state is kept if the log has a member.
pub(super) fn disown_foreign_state(data_dir: &Path, state_dir: &Path, is_member: bool) -> io::Result<()> {
    if state_dir.starts_with(data_dir) {
        return Ok(());
    }
    let of_data = read_id(data_dir)?;
    let of_state = read_id(state_dir)?;
    if of_data.is_some() && of_data == of_state {
        return Ok(());
    }
    if of_state.is_some() {
        tracing::warn!(state_dir = %state_dir.display(), "the state belongs to another data directory, and is discarded");
    }
    if of_data != of_state || !is_member {
        disown_state(state_dir)?;
    }
    let id = of_data.unwrap_or_else(|| uuid::Uuid::new_v4().to_string().into_bytes());
    // A node has to start on a full disk. A missing id only costs a rebuild of the state.
    if let Err(error) = write_id(state_dir, &id).and_then(|()| write_id(data_dir, &id)) {
        tracing::warn!(error = chain(&error), "cannot record to which data directory the state belongs");
    }
    Ok(())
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
