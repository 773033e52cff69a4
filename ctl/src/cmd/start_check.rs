//! Asks the installed `konsuld` whether the node of this host would start again. `can-restart`, `reboot` and `doctor` use this answer, and
//! package upgrades through `can-restart`.

use crate::{
    backup::archive::{
        daemon::{KonsuldRunner, storage_directories_of},
        unit_environment,
    },
    client::server::{ADMIN_SOCKET, ServerAddress},
    context::Context,
    host::{process::ids_in_status, program},
};
use anyhow::Context as _;
use nix::unistd::{Group, User, getgrouplist};
use rustix::{
    fs::{Gid, Uid},
    thread::{set_thread_groups, set_thread_res_gid, set_thread_res_uid},
};
use std::{
    ffi::CString,
    fs,
    os::unix::{fs::MetadataExt as _, net::UnixStream},
    path::{Path, PathBuf},
    process::{Command, Output},
};

const KONSULD_EXIT_BAD_CONFIG: i32 = 2;

/// The running daemon of this host.
pub(super) struct RunningDaemon {
    /// Its directory in /proc.
    proc_dir: PathBuf,
    arguments: Vec<String>,
    /// The variables of its next start.
    variables: Vec<(String, String)>,
    /// The content of /proc/PID/status.
    status: String,
    /// The `SupplementaryGroups=` of its next start; `None`: it is not the daemon of the unit.
    unit_groups: Option<String>,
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
        let edited = of_unit.as_ref().and_then(|_| unit_environment::read().ok());
        let is_kept = |name: &str| match name.starts_with("KONSUL_") {
            true => edited.is_none() || name == "KONSUL_NODE_NAME",
            false => name.ends_with("_DIRECTORY") || name.starts_with("SSL_CERT_"),
        };
        let variables = variables.split('\0').filter_map(|variable| variable.split_once('='));
        let kept = variables.filter(|(name, _)| is_kept(name)).map(|(name, value)| (name.to_owned(), value.to_owned()));
        Some(RunningDaemon {
            proc_dir: Path::new("/proc").join(&process),
            arguments: arguments.split_terminator('\0').skip(1).map(str::to_owned).collect(),
            variables: kept.chain(edited.iter().flatten().map(|(name, value)| (name.clone(), value.clone()))).collect(),
            status: read("status")?,
            unit_groups: of_unit.and_then(|_| program::unit_property("konsul.service", "SupplementaryGroups").ok()),
        })
    }

    /// Returns the reason why it would not start again.
    pub(super) fn mistake(&self) -> anyhow::Result<Option<String>> {
        let mut command = self.next_start();
        // Users belong to threads, and a child gets those of its parent.
        let check = || {
            self.switch_thread_user().context("switch to the user of konsuld")?;
            mistake_of(&mut command)
        };
        let mistake = std::thread::scope(|scope| scope.spawn(check).join()).expect("the check does not panic")?;
        Ok(mistake.or_else(|| self.other_data_dir()))
    }

    fn next_start(&self) -> Command {
        let mut command = KonsuldRunner::default().command(None);
        command.args(&self.arguments).env_clear().envs(self.variables.iter().cloned());
        // A relative path may be in a directory that was deleted.
        if let Some(dir) = fs::read_link(self.proc_dir.join("cwd")).ok().filter(|dir| dir.exists()) {
            command.current_dir(dir);
        }
        command
    }

    /// Returns a mistake if the daemon has no open file in the data directory of its next start. It always holds a lock in its own one.
    fn other_data_dir(&self) -> Option<String> {
        let dir = storage_directories_of(self.next_start()).into_iter().next()?;
        let seen_by_daemon = match dir.strip_prefix("/") {
            Ok(relative) => self.proc_dir.join("root").join(relative),
            Err(_) => self.proc_dir.join("cwd").join(&dir),
        };
        // The kernel resolves an absolute link in the root of this process, and not in that of the daemon.
        let files: Vec<FileId> = [&seen_by_daemon, &dir].into_iter().flat_map(|dir| file_ids(dir)).collect();
        let open: Vec<FileId> = file_ids(&self.proc_dir.join("fd")).collect();
        (!open.is_empty() && !open.iter().any(|file| files.contains(file))).then(|| {
            format!("storage.data_dir is {}, which is not the directory that the node uses now", dir.display())
        })
    }

    fn switch_thread_user(&self) -> anyhow::Result<()> {
        let first = |name| ids_in_status(&self.status, name).first().copied().context("the kernel does not report it");
        if rustix::process::geteuid().is_root() && first("Uid:")? != 0 {
            let (gid, uid) = (Gid::from_raw(first("Gid:")?), Uid::from_raw(first("Uid:")?));
            set_thread_groups(&self.next_groups(uid, gid)?.into_iter().map(Gid::from_raw).collect::<Vec<_>>())?;
            set_thread_res_gid(gid, gid, gid)?;
            set_thread_res_uid(uid, uid, uid)?;
        }
        Ok(())
    }

    /// Returns the groups of the next start. systemd looks them up again, and the user may have joined one, such as `ssl-cert`.
    fn next_groups(&self, uid: Uid, gid: Gid) -> anyhow::Result<Vec<u32>> {
        let Some((of_unit, user)) = self.unit_groups.as_ref().zip(User::from_uid(uid.as_raw().into())?) else {
            return Ok(ids_in_status(&self.status, "Groups:"));
        };
        let of_user = getgrouplist(&CString::new(user.name)?, gid.as_raw().into())?;
        let id_of = |name: &str| match Group::from_name(name)? {
            Some(group) => Ok(group.gid.as_raw()),
            None => name.parse().ok().with_context(|| format!("the unit names the unknown group {name}")),
        };
        of_user.into_iter().map(|group| Ok(group.as_raw())).chain(of_unit.split_whitespace().map(id_of)).collect()
    }
}

/// The device and the inode of a file.
type FileId = (u64, u64);

fn file_id(path: impl AsRef<Path>) -> Option<FileId> {
    fs::metadata(path).ok().map(|file| (file.dev(), file.ino()))
}

/// Returns the ids of a directory and of its entries.
fn file_ids(dir: &Path) -> impl Iterator<Item = FileId> + use<> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    file_id(dir).into_iter().chain(entries.filter_map(|entry| file_id(entry.path())))
}

/// Returns the id of the daemon that has opened this socket itself.
fn listening_daemon(socket: &Path) -> Option<String> {
    let stream = UnixStream::connect(socket).ok()?;
    stream.set_nonblocking(true).ok()?;
    let process = tokio::net::UnixStream::from_std(stream).ok()?.peer_cred().ok()?.pid()?;
    // A daemon in a container has other programs and files.
    let has_our_files = file_id(format!("/proc/{process}/root"))? == file_id("/")?;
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
