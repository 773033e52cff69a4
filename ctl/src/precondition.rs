//! Preconditions that commands check before they change anything. Each failure ends with exit code 3 and names a remedy.

use crate::{
    context::Context,
    exit::{Exit, ExitError, precondition_error},
};
use konsul_api::cluster::ClusterStatus;
use nix::unistd::{User, geteuid};
use rustix::fs::{Access, access, statvfs};
use std::path::Path;

const MIB: u64 = 1 << 20;

/// Returns the name of the user that runs this program.
pub(crate) fn current_user_name() -> String {
    let uid = geteuid();
    match User::from_uid(uid) {
        Ok(Some(user)) => user.name,
        Ok(None) | Err(_) => format!("user {uid}"),
    }
}

/// Checks that the file can be read. `remedy` is the alternative to running this program as the file's owner.
pub(crate) fn require_readable(file: &Path, remedy: &str) -> anyhow::Result<()> {
    match access(file, Access::READ_OK) {
        Ok(()) => return Ok(()),
        Err(rustix::io::Errno::NOENT) => {
            return Err(precondition_error(format!("{} does not exist; {remedy}", file.display())));
        }
        Err(_) => {}
    }
    Err(precondition_error(format!(
        "{} cannot be read by {}; run this as its owner, or {remedy}",
        file.display(),
        current_user_name()
    )))
}

/// Checks that the directory is writable and has enough free space. `option` is the option that names the directory.
pub(crate) fn require_free_space(dir: &Path, mib: u64, option: &str) -> anyhow::Result<()> {
    let shown = dir.display();
    if !dir.is_dir() {
        return Err(precondition_error(format!(
            "{shown} is not a directory; create it, or use another one with {option}"
        )));
    }
    if access(dir, Access::WRITE_OK).is_err() {
        let user = current_user_name();
        return Err(precondition_error(format!(
            "{shown} cannot be written to by {user}; run this as its owner, or use another one with {option}"
        )));
    }
    let disk =
        statvfs(dir).map_err(|error| precondition_error(format!("the free space of {shown} is unknown: {error}")))?;
    let free = disk.f_bavail.saturating_mul(disk.f_frsize) / MIB;
    if free < mib {
        let text = format!(
            "{free} MiB are free in {shown}, {mib} are needed; free some space, or use another directory with {option}"
        );
        return Err(precondition_error(text));
    }
    Ok(())
}

/// Checks that the program is in `$PATH`. `package` is the package that contains it.
pub(crate) fn require_program(name: &str, package: &str, purpose: &str) -> anyhow::Result<()> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let is_there = std::env::split_paths(&path).any(|dir| access(dir.join(name), Access::EXEC_OK).is_ok());
    if is_there {
        Ok(())
    } else {
        Err(precondition_error(format!("no {name} ({purpose}); run: apt-get install {package}")))
    }
}

/// Checks that a server answers, and that its cluster has a leader.
pub(crate) async fn require_working_cluster(context: &Context) -> anyhow::Result<ClusterStatus> {
    let response = context.client.get("/v1/cluster/status").await;
    let status: ClusterStatus = response.map_err(|error| servers_unreachable_error(&error.to_string()))?;
    require_leader(&status)?;
    Ok(status)
}

pub(crate) fn servers_unreachable_error(why: &str) -> anyhow::Error {
    precondition_error(format!("no server answers: {why}; specify one with --server"))
}

pub(crate) fn require_leader(status: &ClusterStatus) -> anyhow::Result<()> {
    if status.cluster_id.is_empty() {
        let waits = status.node.waiting.as_deref().unwrap_or_default();
        return Err(precondition_error(format!("the server is not in a cluster: {waits}")));
    }
    if !status.has_quorum {
        let text = "the cluster has no leader, so it accepts no writes; see runbooks/no-leader.md";
        return Err(ExitError::with_code(Exit::Leaderless, text));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_unmet_precondition_names_its_remedy() {
        let dir = tempfile::tempdir().expect("directory");
        let text = |unmet: anyhow::Result<()>| unmet.expect_err("it is not met").to_string();
        let missing = dir.path().join("none");
        assert!(
            text(require_free_space(&missing, 0, "--to"))
                .ends_with("is not a directory; create it, or use another one with --to")
        );
        assert!(text(require_free_space(dir.path(), u64::MAX, "--to")).contains("MiB are free in"));
        require_free_space(dir.path(), 0, "--to").expect("there is room");
        assert!(text(require_readable(&missing, "name another")).ends_with("does not exist; name another"));
        assert!(text(require_program("no-such-program", "package", "does it")).ends_with("apt-get install package"));
        require_program("sh", "dash", "runs commands").expect("every host has it");
    }
}
