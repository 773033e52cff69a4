//! Finds out whether the node of this host would start. `can-restart`, `reboot` and `doctor` use this answer, and package upgrades through
//! `can-restart`. Only systemd knows the user, variables, credentials and sandbox of the next start, so it starts a copy of the unit.
//!
//! This check is frozen. A case that it cannot imitate is reported as not checked, by [`describe_unchecked`], and is not added
//! to the imitation.

use crate::{
    backup::archive::daemon::KonsuldRunner,
    client::server::{ADMIN_SOCKET, ServerAddress},
    context::Context,
    file::private_dir_in,
    host::{ports, process::ids_in_status, program},
};
use anyhow::{Context as _, bail, ensure};
use rustix::{
    fs::{Gid, Uid},
    process::geteuid,
    thread::{LinkNameSpaceType, move_into_link_name_space, set_thread_groups, set_thread_res_gid, set_thread_res_uid},
};
use std::{
    fs,
    io::{self, Write as _},
    os::{
        fd::AsFd as _,
        unix::{fs::MetadataExt as _, net::UnixStream, process::CommandExt as _},
    },
    path::{Path, PathBuf},
    process::{Child, Command, Output, Stdio},
};

const UNIT: &str = "konsul.service";
const DROP_IN_DIRECTORY: &str = "/etc/systemd/system/konsul.service.d";
/// Makes `konsuld` check its start instead of running a node. Unlike a flag, it passes through any command line and wrapper of the unit.
const CHECK_VARIABLE: &str = "KONSULD_START_CHECK";
/// Lists the addresses on which the running node listens. `konsuld` then tries to open each other address of its configuration.
const ADDRESSES_VARIABLE: &str = "KONSULD_OPEN_ADDRESSES";
const KONSULD_EXIT_BAD_CONFIG: i32 = 2;
/// The settings that the copy omits, because they would run other commands, touch the files of the running node, or hide a failure.
const OMITTED_SETTINGS: &str = "ExecReload ExecStop ExecStopPost Sockets PIDFile BusName RuntimeDirectory StateDirectory \
    CacheDirectory LogsDirectory ConfigurationDirectory WatchdogSec RemainAfterExit Restart RestartForceExitStatus \
    SuccessExitStatus FailureAction StartLimitAction";
/// These commands could disturb the running node, so the copy only tests whether they can be executed.
const OTHER_COMMANDS: [&str; 3] = ["ExecCondition", "ExecStartPre", "ExecStartPost"];
const TEST_PROGRAM: &str = "/usr/bin/test";
/// The settings for the writable directories that systemd provides, with their parents.
const DIRECTORY_SETTINGS: [(&str, &str); 4] = [
    ("StateDirectory", "/var/lib"),
    ("RuntimeDirectory", "/run"),
    ("CacheDirectory", "/var/cache"),
    ("LogsDirectory", "/var/log"),
];

/// The way in which the running node would start again.
#[derive(Debug, Clone, Copy)]
pub(super) enum NextStart {
    /// Other programs keep their ports, so a new address has to be free.
    Restart,
    /// systemd opens all addresses.
    Boot,
}

/// Checks whether the running node would start again. The inner `Option` has the reason why it would not. The outer one is `None` if this
/// client cannot inspect the node, because it runs on another host or lacks the permission.
pub(super) fn check_restart(next: NextStart, context: &Context) -> Option<anyhow::Result<Option<String>>> {
    if !is_node_of_unit(context) {
        return check_like_process(&listening_daemon(context)?);
    }
    let addresses = match next {
        NextStart::Restart => open_addresses(&Path::new("/proc").join(unit_property("MainPID")?)),
        NextStart::Boot => String::new(),
    };
    Some(check_in_unit(&format!("{CHECK_VARIABLE}=restart {ADDRESSES_VARIABLE}={addresses}")))
}

fn open_addresses(process: &Path) -> String {
    ports::listening_addresses(process).iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
}

/// Returns what [`check_restart`] cannot know, although the start depends on it.
pub(super) fn describe_unchecked(context: &Context) -> Option<String> {
    if !is_node_of_unit(context) {
        let text = "whether the node would start again was not checked; that needs sudo on its host, and no other server address";
        return if listening_daemon(context).is_some() { None } else { Some(text.to_owned()) };
    }
    if is_edited_since_reload() {
        return Some(format!(
            "{UNIT} has changed on disk, but a restart uses its old settings; run `systemctl daemon-reload`, and ask again"
        ));
    }
    let mut omitted = OTHER_COMMANDS.into_iter().chain(["StandardOutput", "StandardError"]);
    let setting = omitted.find(|setting| may_fail_start(setting))?;
    Some(format!("the check has left out the unit's {setting}=, which may change the outcome of the start"))
}

/// Returns whether this setting of the unit has a command whose failure counts, or a file that has to be opened.
fn may_fail_start(setting: &str) -> bool {
    let value = unit_property(setting).unwrap_or_default();
    value.contains("ignore_errors=no") || ["file", "append", "truncate"].contains(&value.as_str())
}

fn is_node_of_unit(context: &Context) -> bool {
    context.client.servers() == [ServerAddress::Unix(ADMIN_SOCKET.into())]
        && unit_property("MainPID").is_some_and(|process| process != "0")
}

/// Returns why a node would not start with this configuration file, or else with that of the service.
pub(super) fn check_start(config: Option<&Path>) -> anyhow::Result<Option<String>> {
    if config.is_none() && unit_property("LoadState").is_some_and(|state| state == "loaded") {
        return check_in_unit(&format!("{CHECK_VARIABLE}=start"));
    }
    // A node also starts with mistakes in its service files.
    mistake_of(KonsuldRunner::default().service_command(config).env("KONSUL_AGENT_SERVICES_DIR", "/nonexistent"))
}

/// Returns `None` without systemd, and for a user who cannot add units.
fn unit_property(name: &str) -> Option<String> {
    if geteuid().is_root() { program::unit_property(UNIT, name).ok() } else { None }
}

/// Removes files as soon as it is dropped, or this process ends. A signal would skip the destructors of temporary files.
struct FileRemover(Child);

impl FileRemover {
    fn start(paths: &[&Path]) -> io::Result<FileRemover> {
        let mut command = Command::new("sh");
        command.args(["-c", r#"trap '' HUP INT TERM; read -r _; rm -rf -- "$@""#, "sh"]).args(paths).process_group(0);
        command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().map(FileRemover)
    }
}

impl Drop for FileRemover {
    fn drop(&mut self) {
        // Waiting closes its input. After a failure, the destructors of the files remain.
        drop(self.0.wait());
    }
}

/// Runs konsuld with these variables in a temporary copy of its unit. Returns why the check has failed, or `None` if it has passed.
fn check_in_unit(variables: &str) -> anyhow::Result<Option<String>> {
    let unit_files = program::run("systemctl", &["cat", UNIT])?;
    if let Some(reason) = load_error()? {
        return Ok(Some(reason));
    }
    let dir = private_dir_in("/run".as_ref())?;
    let output = dir.path().join("output");
    fs::File::create_new(&output).context("create a file in /run")?;
    // systemd loads a new unit without a reload, and forgets it when it has ended.
    let copy = tempfile::Builder::new().prefix("konsul-check-").suffix(".service").tempfile_in("/run/systemd/system");
    let mut copy = copy.context("create a copy of the unit")?;
    let _remover = FileRemover::start(&[dir.path(), copy.path()]).context("run sh")?;
    let text = copy_of_unit(&unit_files, variables, &unit_directories(), &output);
    copy.write_all(text.as_bytes()).context("write a copy of the unit")?;
    let name = copy.path().file_name().unwrap_or_default().to_string_lossy();
    let started = program::run("systemctl", &["start", &name]);
    let printed = String::from_utf8_lossy(&fs::read(&output)?).trim().to_owned();
    match started {
        Ok(_) if printed.is_empty() => {
            bail!("systemd has not run konsuld; see the conditions in `systemctl cat konsul`")
        }
        Ok(_) => Ok(None),
        // systemd has failed before it ran konsuld, for example because a credential is missing.
        Err(error) if printed.is_empty() => match failure_in_journal(&name) {
            Some(reason) => Ok(Some(reason)),
            None => Err(error),
        },
        Err(_) => Ok(Some(printed)),
    }
}

/// Returns why the copy with this name has failed, in terms of the real unit.
fn failure_in_journal(copy_name: &str) -> Option<String> {
    // Without the sync, the newest lines may be missing. If it fails, the older lines are still worth reading.
    drop(program::run("journalctl", &["--sync"]));
    let journal = program::run("journalctl", &["--quiet", "--output=cat", "--unit", copy_name]).unwrap_or_default();
    if journal.is_empty() {
        return None;
    }
    if journal.contains("Control process exited, code=exited, status=1/") {
        let settings = OTHER_COMMANDS.join("=, ");
        return Some(format!("a program in {settings}= of {UNIT} is not executable, or not in its ExecPaths="));
    }
    Some(journal.replace(copy_name, UNIT).trim().to_owned())
}

/// Returns why systemd cannot load the unit, or one that it requires. The check of the copy cannot show that, because the copy has no
/// dependencies and may have several `ExecStart=`.
fn load_error() -> anyhow::Result<Option<String>> {
    let required = program::unit_property(UNIT, "Requires,Requisite,BindsTo")?;
    // Quoted names are skipped. They belong to mounts and devices with escapes, and those units always load.
    for unit in required.split_whitespace().filter(|unit| !unit.starts_with('"')).chain([UNIT]) {
        let state = program::unit_property(unit, "LoadState")?;
        if state != "loaded" {
            return Ok(Some(format!("the load state of {unit} is {state}; `systemctl status {unit}` has the reason")));
        }
    }
    Ok(None)
}

/// Returns whether a restart would use other settings than `systemctl cat` prints. Newer versions also set `NeedDaemonReload`
/// when another unit was enabled. Then the newest file is still the one that the generator has written at the last reload.
fn is_edited_since_reload() -> bool {
    let files = program::run("systemctl", &["cat", UNIT]).unwrap_or_default();
    let paths = files.lines().filter_map(|line| line.strip_prefix("# ")).filter(|path| path.starts_with('/'));
    // `systemctl cat` omits a new drop-in, which changes the time of its directory.
    let paths = paths.chain([DROP_IN_DIRECTORY]);
    let newest = paths.max_by_key(|path| fs::metadata(path).and_then(|file| file.modified()).ok());
    newest.is_some_and(|path| !path.starts_with("/run/systemd/generator"))
        && unit_property("NeedDaemonReload").is_some_and(|needs| needs == "yes")
}

fn unit_directories() -> Vec<String> {
    let mut directories = Vec::new();
    for (setting, parent) in DIRECTORY_SETTINGS {
        let names = unit_property(setting).unwrap_or_default();
        directories.extend(names.split_whitespace().map(|name| format!("{parent}/{name}")));
    }
    directories
}

/// Returns a setting that fails if the program of this command cannot be executed. Prefixes such as `-` and `+` keep their effect.
fn test_of_program(command: &str) -> Option<String> {
    let Some(first_word) = command.split_whitespace().next() else { return Some("ExecStartPre=".to_owned()) };
    let program_start = first_word.find(|char| !"@-:+!".contains(char))?;
    let (prefixes, program) = first_word.split_at(program_start);
    if !program.starts_with('/') {
        return None;
    }
    Some(format!("ExecStartPre={}{TEST_PROGRAM} -x {program}", prefixes.replace('@', "")))
}

/// Returns a unit that starts `konsuld` as these files do, for the check only. It has no dependencies, so it affects no other unit.
fn copy_of_unit(files: &str, variables: &str, directories: &[String], output: &Path) -> String {
    let kept = lines_for_copy(&expand_unit_name(&logical_lines(files)));
    // konsul.toml cannot use `%d`, so it names the credentials by the path that they have in the real unit. The directories are writable
    // as with `StateDirectory=`, but keep their owner.
    let writable: String = directories.iter().map(|dir| format!("ReadWritePaths=-{dir}\n")).collect();
    format!(
        "{}\n[Unit]\nDescription=Konsul's check of its next start\nDefaultDependencies=no\nCollectMode=inactive-or-failed\n\
         [Service]\nType=oneshot\nEnvironment={variables} KONSULD_UNIT_DIRECTORIES={}\n{writable}\
         BindReadOnlyPaths=-%d:/run/credentials/{UNIT}\nExecPaths=-{TEST_PROGRAM}\n\
         StandardOutput=append:{}\nStandardError=inherit\nLogLevelMax=notice\n",
        kept.join("\n"),
        directories.join(":"),
        output.display()
    )
}

/// Removes the comments, and joins each line that ends with a backslash to the next one.
fn logical_lines(files: &str) -> String {
    let lines = files.lines().map(str::trim).filter(|line| !line.starts_with(['#', ';']));
    lines.collect::<Vec<_>>().join("\n").replace("\\\n", " ")
}

/// Replaces the specifiers for the name of the unit, because the copy has another name. `%%` is an escaped percent sign.
fn expand_unit_name(text: &str) -> String {
    let parts = text.split("%%").map(|part| part.replace("%n", UNIT).replace("%N", "konsul").replace("%p", "konsul"));
    parts.collect::<Vec<_>>().join("%%")
}

/// Returns the lines that the copy keeps, with a test in place of each other command.
fn lines_for_copy(text: &str) -> Vec<String> {
    let mut section = "";
    let mut kept = Vec::new();
    for line in text.lines() {
        let Some((key, value)) = line.split_once('=') else {
            if line.starts_with('[') {
                section = line;
            }
            kept.push(line.to_owned());
            continue;
        };
        let key = key.trim();
        if OTHER_COMMANDS.contains(&key) {
            kept.extend(test_of_program(value));
        } else if is_copied_setting(section, key) {
            kept.push(line.to_owned());
        }
    }
    kept
}

fn is_copied_setting(section: &str, key: &str) -> bool {
    if section == "[Service]" {
        !OMITTED_SETTINGS.split(' ').any(|omitted| omitted == key)
    } else {
        key.starts_with("Condition") || key.starts_with("Assert")
    }
}

/// Returns the directory in /proc of the process that listens on this client's Unix socket. Returns `None` unless that process is `konsuld`
/// and has the same root directory as this one.
fn listening_daemon(context: &Context) -> Option<PathBuf> {
    let [ServerAddress::Unix(socket)] = context.client.servers() else { return None };
    let stream = UnixStream::connect(socket).ok()?;
    stream.set_nonblocking(true).ok()?;
    let process = tokio::net::UnixStream::from_std(stream).ok()?.peer_cred().ok()?.pid()?;
    let dir = PathBuf::from(format!("/proc/{process}"));
    // A daemon in a container has other programs and files.
    let has_our_files = file_id(dir.join("root"))? == file_id("/")?;
    (has_our_files && fs::read_to_string(dir.join("comm")).ok()? == "konsuld\n").then_some(dir)
}

fn file_id(path: impl AsRef<Path>) -> Option<(u64, u64)> {
    fs::metadata(path).ok().map(|file| (file.dev(), file.ino()))
}

/// Runs the start check with the arguments, variables, network and user of the running process, for a node without the unit. `process` is
/// its directory in /proc. The result is that of [`check_restart`].
fn check_like_process(process: &Path) -> Option<anyhow::Result<Option<String>>> {
    let read = |file| fs::read(process.join(file)).ok().map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
    let mut command = KonsuldRunner::default().command(None);
    command.args(read("cmdline")?.split_terminator('\0').skip(1)).env_clear();
    command.envs(read("environ")?.split('\0').filter_map(|it| it.split_once('='))).env(CHECK_VARIABLE, "restart");
    command.env(ADDRESSES_VARIABLE, open_addresses(process));
    // A relative path may be in a directory that was deleted.
    if let Some(dir) = fs::read_link(process.join("cwd")).ok().filter(|dir| dir.exists()) {
        command.current_dir(dir);
    }
    let status = read("status")?;
    // A separate thread switches its network and user. The child inherits both, and the other threads keep theirs.
    let check = || {
        switch_thread_network(&process.join("ns/net")).context("enter the network namespace of konsuld")?;
        switch_thread_user(&status).context("switch to the user of konsuld")?;
        mistake_of(&mut command)
    };
    Some(std::thread::scope(|scope| scope.spawn(check).join()).expect("the check does not panic"))
}

fn switch_thread_network(namespace: &Path) -> anyhow::Result<()> {
    if file_id(namespace) != file_id("/proc/self/ns/net") {
        move_into_link_name_space(fs::File::open(namespace)?.as_fd(), Some(LinkNameSpaceType::Network))?;
    }
    Ok(())
}

/// Gives this thread the user and groups in `status`, the text of /proc/PID/status. Does nothing unless this process is root and that user
/// is not.
fn switch_thread_user(status: &str) -> anyhow::Result<()> {
    let first = |name| ids_in_status(status, name).first().copied().context("the kernel does not report it");
    if geteuid().is_root() && first("Uid:")? != 0 {
        let gid = Gid::from_raw(first("Gid:")?);
        let uid = Uid::from_raw(first("Uid:")?);
        set_thread_groups(&ids_in_status(status, "Groups:").into_iter().map(Gid::from_raw).collect::<Vec<_>>())?;
        set_thread_res_gid(gid, gid, gid)?;
        set_thread_res_uid(uid, uid, uid)?;
    }
    Ok(())
}

/// Returns the reason why this command of `konsuld` would not start a node.
fn mistake_of(command: &mut Command) -> anyhow::Result<Option<String>> {
    let Output { status, stderr, .. } = command.arg("--check-config").output().context("run konsuld --check-config")?;
    let text = String::from_utf8_lossy(&stderr).trim().to_owned();
    let is_wrong = status.code() == Some(KONSULD_EXIT_BAD_CONFIG);
    ensure!(status.success() || is_wrong, "konsuld --check-config has failed ({status}): {text}");
    Ok(is_wrong.then_some(text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_copy_of_a_unit_has_its_conditions_and_settings_but_no_dependency_and_no_other_command() {
        let files = "# /a\n[Unit]\nWants=b\nConditionHost=c\n[Service]\nExecStop = /d \\\n# e\n  User=f\nExecStart=/g \\\n  h\n\n\
                     EnvironmentFile=/%N/%%n\nStateDirectory=i\n[Install]\nWantedBy=j\n";
        let copy = copy_of_unit(files, "A=b", &[], Path::new("/out"));
        let kept =
            "[Unit]\nConditionHost=c\n[Service]\nExecStart=/g  h\n\nEnvironmentFile=/konsul/%%n\n[Install]\n[Unit]\n";
        assert!(copy.starts_with(kept), "{copy}");
    }

    #[test]
    fn files_are_removed_when_the_input_of_the_remover_closes() {
        let dir = tempfile::tempdir().expect("directory");
        let file = dir.path().join("a file");
        fs::write(&file, "").expect("a file");
        drop(FileRemover::start(&[&file]).expect("sh"));
        assert!(!file.exists() && dir.path().exists());
    }

    #[test]
    fn other_commands_are_only_tested_for_their_program() {
        for (command, expected) in [
            ("/bin/rm -r /a", Some("ExecStartPre=/usr/bin/test -x /bin/rm")),
            (" -@+/bin/sh name -c x", Some("ExecStartPre=-+/usr/bin/test -x /bin/sh")),
            ("", Some("ExecStartPre=")),
            ("rm /a", None),
            ("\"/a b\"", None),
        ] {
            assert_eq!(test_of_program(command).as_deref(), expected);
        }
    }
}
