//! Runs the daemon's binary for tasks that only it supports: reading an archive of the state, and restoring one as a test.
//!
//! Both binaries are in the same package and directory. Only the daemon knows the format.

use super::{age::ArchiveFile, unit_environment};
use crate::{
    exit::{Exit, ExitError, precondition_error},
    file::scratch_dir,
    output::Output,
};
use anyhow::Context as _;
use konsul_api::archive::ArchiveInfo;
use serde::de::DeserializeOwned;
use std::{
    env, io,
    path::{Path, PathBuf},
    process::{self, Command},
};

const KONSULD_BINARY: &str = "konsuld";
pub(crate) const DEFAULT_CONFIG_PATH: &str = "/etc/konsul/konsul.toml";

/// Where the daemon's binary is.
#[derive(Debug, Clone, Default)]
pub(crate) struct KonsuldRunner {
    pub(crate) binary_path: Option<PathBuf>,
}

impl KonsuldRunner {
    fn path(&self) -> PathBuf {
        if let Some(path) = &self.binary_path {
            return path.clone();
        }
        if let Ok(konsulctl) = env::current_exe() {
            let sibling = konsulctl.with_file_name(KONSULD_BINARY);
            if sibling.exists() {
                return sibling;
            }
        }
        PathBuf::from(KONSULD_BINARY)
    }

    /// Returns a command of the daemon's binary. `config` is the node's configuration file [default: that of konsuld].
    pub(crate) fn command(&self, config: Option<&Path>) -> Command {
        let mut command = Command::new(self.path());
        if let Some(config) = config {
            command.arg("--config").arg(config);
        }
        command
    }

    /// Returns the command `konsuld data`, with the variables of [`Self::service_command`].
    pub(crate) fn data_command(&self, config: Option<&Path>) -> Command {
        let mut command = self.service_command(config);
        command.arg("data");
        command
    }

    /// Returns a command with the variables of `konsul.service`, except those that the caller's environment sets. A configuration file
    /// other than the default one belongs to another node, so its command gets none of these variables.
    pub(crate) fn service_command(&self, config: Option<&Path>) -> Command {
        let mut command = self.command(config);
        if config.is_none_or(|config| config == Path::new(DEFAULT_CONFIG_PATH)) {
            match unit_environment::read() {
                Ok(variables) => {
                    command.envs(variables.into_iter().filter(|(name, _)| env::var_os(name).is_none()));
                }
                // systemd may refuse the query of a user other than root. A warning is enough, because a recovery fails by itself if it
                // lacks certificates.
                Err(error) => {
                    Output::new(false).warn(&format!("the variables of konsul.service are not used: {error:#}"))
                }
            }
        }
        command
    }

    /// Returns the data directory in the configuration of this host, if that can be read.
    pub(crate) fn data_dir(&self) -> Option<PathBuf> {
        let printed = self.command(None).arg("--print-config").output().ok()?;
        let config = String::from_utf8_lossy(&printed.stdout).parse::<toml::Table>().ok()?;
        Some(config.get("storage")?.get("data_dir")?.as_str()?.into())
    }

    /// Returns `node.name` of this host's service, if it is set and can be read.
    pub(crate) fn configured_node_name(&self) -> Option<String> {
        let printed = self.service_command(None).arg("--print-config").output().ok()?;
        let config = String::from_utf8_lossy(&printed.stdout).parse::<toml::Table>().ok()?;
        Some(config.get("node")?.get("name")?.as_str()?.to_owned())
    }

    /// Returns the command `konsuld archive WHAT FILE`.
    pub(crate) fn archive_command(&self, what: &str, archive: &ArchiveFile) -> anyhow::Result<Command> {
        let mut command = self.command(None);
        archive.add_path_argument(command.env("TMPDIR", scratch_dir()).args(["archive", what]))?;
        Ok(command)
    }

    /// Checks every byte of an archive and describes it.
    pub(crate) fn inspect(&self, archive: &ArchiveFile) -> anyhow::Result<ArchiveInfo> {
        run_json(&mut self.archive_command("inspect", archive)?)
    }
}

/// Runs the daemon's binary. Returns its response, or its error message and exit code.
pub(crate) fn run_json<T: DeserializeOwned>(command: &mut Command) -> anyhow::Result<T> {
    // It is in the same process group, so Ctrl-C ends both.
    let output = command.output().map_err(|error| start_error(command, &error))?;
    check_exit(command, &output)?;
    serde_json::from_slice(&output.stdout).with_context(|| unexpected_output_message(command))
}

pub(super) fn start_error(command: &Command, error: &io::Error) -> anyhow::Error {
    let program = command.get_program().display();
    precondition_error(format!(
        "run {program}: {error}; this command needs konsuld from the same package: specify it with --konsuld"
    ))
}

pub(super) fn unexpected_output_message(command: &Command) -> String {
    format!("{} printed unexpected output; is it the same version?", command.get_program().display())
}

/// Returns the error message and the exit code of the daemon's binary, if it has failed.
pub(super) fn check_exit(command: &Command, output: &process::Output) -> anyhow::Result<()> {
    if output.status.success() {
        return Ok(());
    }
    let program = command.get_program().display();
    let message = String::from_utf8_lossy(&output.stderr);
    let message = message.trim().trim_start_matches("konsuld: ").to_owned();
    let exit = match output.status.code() {
        Some(3) => Exit::UnmetPrecondition,
        Some(4) => Exit::DamagedArchive,
        Some(5) => Exit::ArchiveTooNew,
        Some(_) | None => Exit::Failed,
    };
    Err(ExitError::with_code(
        exit,
        if message.is_empty() { format!("{program} ended with {}", output.status) } else { message },
    ))
}
