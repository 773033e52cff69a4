//! Switches to the user who owns the data directory.
//!
//! Operators often run offline commands as root, but the service does not run as root and cannot open files that root creates. The
//! process therefore switches to the owner at the beginning, instead of changing the owner of the files at the end. So an
//! interruption leaves no files of root behind, and root does not follow symbolic links that the owner created.

use super::{CommandError, CommandResult, command_failure};
use crate::node::data_dir::ensure_own_data_dir;
use rustix::fs::{Gid, Uid};
use rustix::thread::{set_thread_groups, set_thread_res_gid, set_thread_res_uid};
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// Switches this process to the owner of `data_dir`, if it runs as root and the directory belongs to another user. Files that only
/// root can read have to be open before. Other users cannot switch, and are refused. If an error is returned, the process still
/// runs as the same user.
///
/// Must be called before other threads are started, because they inherit the user.
pub(super) fn switch_to_dir_owner(data_dir: &Path) -> CommandResult<()> {
    let inspect_failure = |error: &io::Error| command_failure(format!("look at {}", data_dir.display()), error);
    let (uid, gid) = match fs::metadata(data_dir) {
        Ok(metadata) => (metadata.uid(), metadata.gid()),
        // The directory will be created by the current user, who then owns it.
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(inspect_failure(&error)),
    };
    if !rustix::process::geteuid().is_root() || uid == 0 {
        return ensure_own_data_dir(data_dir).map_err(CommandError::refused);
    }
    let dir = data_dir.display();
    become_user(uid, gid).map_err(|error| {
        CommandError::precondition(format!(
            "{dir} belongs to user {uid}, and this process cannot switch to this user ({error}): run the command \
                 as that user"
        ))
    })?;
    if let Err(error) = fs::read_dir(data_dir) {
        become_root_again().map_err(|error| inspect_failure(&error))?;
        return Err(CommandError::precondition(format!(
            "user {uid}, the owner of {dir}, cannot open it ({error}), so the service could not use it"
        )));
    }
    Ok(())
}

fn become_user(uid: u32, gid: u32) -> io::Result<()> {
    // The user is changed last, because the process may not change its groups afterwards.
    set_thread_groups(&[])?;
    set_thread_res_gid(None, Gid::from_raw(gid), None)?;
    set_thread_res_uid(None, Uid::from_raw(uid), None)?;
    Ok(())
}

fn become_root_again() -> io::Result<()> {
    set_thread_res_uid(None, Uid::ROOT, None)?;
    set_thread_res_gid(None, Gid::ROOT, None)?;
    Ok(())
}
