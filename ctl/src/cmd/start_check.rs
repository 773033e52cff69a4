//! Asks the installed `konsuld` whether the node of this host would start again. `can-restart`, `reboot` and `doctor` use this answer, and
//! package upgrades through `can-restart`.

use crate::{
    backup::archive::{daemon::KonsuldRunner, unit_environment},
    client::server::{ADMIN_SOCKET, ServerAddress},
    context::Context,
    host::program,
};
use anyhow::Context as _;
use rustix::{
    fs::{Gid, Uid},
    thread::{set_thread_groups, set_thread_res_gid, set_thread_res_uid},
};
use std::{
    fs,
    os::unix::{fs::MetadataExt as _, net::UnixStream},
    path::Path,
    process::{Command, Output},
};

const KONSULD_EXIT_BAD_CONFIG: i32 = 2;

/// The running daemon of this host.
pub(super) struct RunningDaemon {
    /// Has its arguments and directory, and the variables of its next start.
    command: Command,
    /// The content of /proc/PID/status.
    status: String,
}

impl RunningDaemon {
    /// Returns `None` if the client does not use an admin socket, or if this user may not inspect the process behind it.
    pub(super) fn find(context: &Context) -> Option<RunningDaemon> {
        let [ServerAddress::Unix(socket)] = context.client.servers() else { return None };
        let of_unit = (*socket == Path::new(ADMIN_SOCKET)).then(|| program::unit_property("konsul.service", "MainPID"));
        let of_unit = of_unit.and_then(Result::ok).filter(|process| process != "0");
        let process = of_unit.clone().or_else(|| listening_daemon(socket))?;
        let read = |file| fs::read_to_string(format!("/proc/{process}/{file}")).ok();
        let (arguments, variables) = (read("cmdline")?, read("environ")?);
        // The unit may have been edited since the start. The name cannot change, and may come from elsewhere, such as `DefaultEnvironment=`.
        let edited = of_unit.and_then(|_| unit_environment::read().ok());
        let is_kept = |name: &str| match name.starts_with("KONSUL_") {
            true => edited.is_none() || name == "KONSUL_NODE_NAME",
            false => name.ends_with("_DIRECTORY") || name.starts_with("SSL_CERT_"),
        };
        let variables = variables.split('\0').filter_map(|variable| variable.split_once('='));
        let mut command = KonsuldRunner::default().command(None);
        command.args(arguments.split_terminator('\0').skip(1)).env_clear();
        command.envs(variables.filter(|(name, _)| is_kept(name))).envs(edited.iter().flatten());
        // A relative path may be in a directory that was deleted.
        if let Some(dir) = fs::read_link(format!("/proc/{process}/cwd")).ok().filter(|dir| dir.exists()) {
            command.current_dir(dir);
        }
        Some(RunningDaemon { command, status: read("status")? })
    }

    /// Returns the reason why it would not start again.
    pub(super) fn mistake(mut self) -> anyhow::Result<Option<String>> {
        // Users belong to threads, and a child gets those of its parent.
        let check = || {
            self.switch_thread_user().context("switch to the user of konsuld")?;
            mistake_of(&mut self.command)
        };
        std::thread::scope(|scope| scope.spawn(check).join()).expect("the check does not panic")
    }

    fn switch_thread_user(&self) -> anyhow::Result<()> {
        let ids = |name: &str| -> anyhow::Result<Vec<u32>> {
            let line = self.status.lines().find_map(|line| line.strip_prefix(name)).unwrap_or_default();
            Ok(line.split_whitespace().map(str::parse).collect::<Result<_, _>>()?)
        };
        let first = |name| ids(name)?.first().copied().context("the kernel does not report it");
        if rustix::process::geteuid().is_root() && first("Uid:")? != 0 {
            set_thread_groups(&ids("Groups:")?.into_iter().map(Gid::from_raw).collect::<Vec<_>>())?;
            let (gid, uid) = (Gid::from_raw(first("Gid:")?), Uid::from_raw(first("Uid:")?));
            set_thread_res_gid(gid, gid, gid)?;
            set_thread_res_uid(uid, uid, uid)?;
        }
        Ok(())
    }
}

/// Returns the id of the daemon that has opened this socket itself.
fn listening_daemon(socket: &Path) -> Option<String> {
    let stream = UnixStream::connect(socket).ok()?;
    stream.set_nonblocking(true).ok()?;
    let process = tokio::net::UnixStream::from_std(stream).ok()?.peer_cred().ok()?.pid()?;
    let identity = |dir: &str| fs::metadata(dir).ok().map(|it| (it.dev(), it.ino()));
    // A daemon in a container has other programs and files.
    let has_our_files = identity(&format!("/proc/{process}/root"))? == identity("/")?;
    (has_our_files && fs::read_to_string(format!("/proc/{process}/comm")).ok()? == "konsuld\n")
        .then(|| process.to_string())
}

/// Returns the reason why this command of `konsuld` would not start a node.
pub(super) fn mistake_of(command: &mut Command) -> anyhow::Result<Option<String>> {
    // A node also starts with mistakes in its service files.
    command.arg("--check-config").env("KONSUL_AGENT_SERVICES_DIR", "/nonexistent");
    let Output { status, stderr, .. } = command.output().context("run konsuld --check-config")?;
    let text = String::from_utf8_lossy(&stderr).trim().to_owned();
    let is_wrong = status.code() == Some(KONSULD_EXIT_BAD_CONFIG);
    anyhow::ensure!(status.success() || is_wrong, "konsuld --check-config has failed ({status}): {text}");
    Ok(is_wrong.then_some(text))
}
