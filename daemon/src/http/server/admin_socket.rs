//! Creates the admin socket if the service manager has not: a socket in the file system, for root and one group.

use crate::checks::may_descend_from_check;
use crate::http::protocol::client::{Client, ProcessCredentials};
use nix::unistd::Group;
use std::fs::{self, Permissions};
use std::io;
use std::net::Ipv4Addr;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileTypeExt, PermissionsExt, chown};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};

/// Members of this group may administer the node.
const ADMIN_GROUP: &str = "konsul";

/// The reasons why the socket cannot be created.
#[derive(Debug, thiserror::Error)]
pub enum AdminSocketError {
    #[error("another process listens on {path}; set another `http.admin_socket` for this node")]
    InUse { path: PathBuf },
    #[error("{path} exists and is not a socket; move it away, or set another `http.admin_socket`")]
    NotASocket { path: PathBuf },
    #[error("{op} {path}")]
    FileOperation {
        op: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
}

/// Listens at `path`. Replaces a socket that an earlier process has left behind.
pub fn bind(path: &Path) -> Result<UnixListener, AdminSocketError> {
    let failed = |op| move |source| AdminSocketError::FileOperation { op, path: path.to_owned(), source };
    match fs::symlink_metadata(path) {
        Ok(metadata) if !metadata.file_type().is_socket() => {
            return Err(AdminSocketError::NotASocket { path: path.to_owned() });
        }
        Ok(_) if with_short_path(path, |path| UnixStream::connect(path)).is_ok() => {
            return Err(AdminSocketError::InUse { path: path.to_owned() });
        }
        // No process listens on this socket, so the rename below replaces it.
        Ok(_) => {}
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(failed("look at")(error)),
    }
    // Created under a temporary name and then renamed, so that the socket never has a wrong owner or mode at its final path.
    let mut temporary = path.as_os_str().to_owned();
    temporary.push(format!(".{}", std::process::id()));
    let temporary = PathBuf::from(temporary);
    drop(fs::remove_file(&temporary));
    let listener = with_short_path(&temporary, |path| UnixListener::bind(path)).map_err(failed("listen on"))?;
    let placed = restrict_access(&temporary).and_then(|()| fs::rename(&temporary, path));
    if let Err(source) = placed {
        drop(fs::remove_file(&temporary));
        return Err(failed("make")(source));
    }
    listener.set_nonblocking(true).map_err(failed("make non-blocking"))?;
    Ok(listener)
}

/// Returns the client for a process that has connected. The program of a check has the user of this node, and so access to the socket, but it
/// is not an administrator. It is served like a client of the HTTP port, because `konsulctl` prefers this socket.
pub(super) fn client_for_process(process: ProcessCredentials) -> Client {
    if may_descend_from_check(process.uid, process.pid) {
        Client::PlainTcp((Ipv4Addr::LOCALHOST, 0).into())
    } else {
        Client::AdminSocket(process)
    }
}

/// Calls `with` with a path to the same file that fits into the address of a socket, which has space for 107 bytes.
fn with_short_path<T>(path: &Path, with: impl FnOnce(&Path) -> io::Result<T>) -> io::Result<T> {
    match (path.parent(), path.file_name()) {
        (Some(dir), Some(name)) if path.as_os_str().len() > 107 => {
            let dir = fs::File::open(dir)?;
            with(&Path::new("/proc/self/fd").join(dir.as_raw_fd().to_string()).join(name))
        }
        _ => with(path),
    }
}

/// Restricts access to this process's user, and to the group if it exists and this process may assign files to it.
fn restrict_access(path: &Path) -> io::Result<()> {
    let group = Group::from_name(ADMIN_GROUP).ok().flatten().map(|group| group.gid.as_raw());
    let mode = if let Some(group) = group
        && chown(path, None, Some(group)).is_ok()
    {
        0o660
    } else {
        0o600
    };
    fs::set_permissions(path, Permissions::from_mode(mode))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stale_socket_is_replaced_and_a_socket_in_use_is_not() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("admin.sock");
        drop(bind(&path).unwrap());
        assert!(path.exists(), "left behind");
        let listener = bind(&path).unwrap();
        UnixStream::connect(&path).unwrap();
        assert!(matches!(bind(&path), Err(AdminSocketError::InUse { .. })));
        drop(listener);
        let mode = fs::metadata(&path).unwrap().permissions().mode() & 0o777;
        assert!(mode == 0o600 || mode == 0o660, "{mode:o}");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1, "nothing is left beside it");
    }

    #[test]
    fn the_admin_socket_path_may_exceed_the_length_limit_of_a_socket_address() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("d".repeat(120)).join("admin.sock");
        fs::create_dir(path.parent().unwrap()).unwrap();
        let _listener = bind(&path).unwrap();
        with_short_path(&path, |path| UnixStream::connect(path)).unwrap();
        assert!(matches!(bind(&path), Err(AdminSocketError::InUse { .. })));
    }

    #[test]
    fn a_file_that_is_not_a_socket_is_kept() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("admin.sock");
        fs::write(&path, "mine").unwrap();
        assert!(matches!(bind(&path), Err(AdminSocketError::NotASocket { .. })));
        assert_eq!(fs::read_to_string(&path).unwrap(), "mine");
    }
}
