//! Switches to the user who owns the data directory.
//!
//! Operators often run offline commands as root, but the service does not run as root and cannot open files that root creates. The
//! process therefore switches to the owner at the beginning, instead of changing the owner of the files at the end. So an
//! interruption leaves no files of root behind, and root does not follow symbolic links that the owner created.

use super::{CommandError, CommandResult, command_failure};
use rustix::fs::{Gid, Uid};
use rustix::thread::{set_thread_groups, set_thread_res_gid, set_thread_res_uid};
use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, lchown};
use std::path::Path;

/// Switches this process to the owner of `data_dir`, if it runs as root and the directory belongs to another user. Files that only
/// root can read have to be open before. `state_dir` may be on a file system that is empty after a boot, so it is created for the
/// owner. If an error is returned, the process still runs as root.
///
/// Must be called before other threads are started, because they inherit the user.
pub(super) fn switch_to_dir_owner(data_dir: &Path, state_dir: Option<&Path>) -> CommandResult<()> {
    let inspect_failure = |error: &io::Error| command_failure(format!("look at {}", data_dir.display()), error);
    let (uid, gid) = match fs::metadata(data_dir) {
        Ok(metadata) => (metadata.uid(), metadata.gid()),
        // The directory will be created by the current user, who then owns it.
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(inspect_failure(&error)),
    };
    if !rustix::process::geteuid().is_root() || uid == 0 {
        return Ok(());
    }
    if let Some(dir) = state_dir {
        create_dir_owned_by(dir, uid, gid)
            .map_err(|error| command_failure(format!("make {}", dir.display()), &error))?;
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

/// Creates the directory and its missing parents, with this owner.
fn create_dir_owned_by(dir: &Path, uid: u32, gid: u32) -> io::Result<()> {
    if dir.exists() {
        return Ok(());
    }
    if let Some(parent) = dir.parent().filter(|parent| !parent.as_os_str().is_empty()) {
        create_dir_owned_by(parent, uid, gid)?;
    }
    DirBuilder::new().mode(0o700).create(dir)?;
    lchown(dir, Some(uid), Some(gid))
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
