//! The change that an upgrade makes on each node, and its rollback.

use super::{
    nodes::{Node, NodeQueryRunner},
    ssh_runner,
};
use crate::{
    exit::{precondition_error, usage_error},
    format::checksum::Checksum,
    output::Output,
    precondition,
};
use anyhow::Context as _;
use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

/// Exit codes of `install.sh`.
const EXIT_OLD_BINARY_RUNNING: i32 = 90;
const EXIT_NOT_RUNNING: i32 = 91;
/// The script that runs on the host. Its standard input is the package.
const INSTALL_SCRIPT: &str = include_str!("install.sh");

/// Packages, or commands in their place.
#[derive(Debug, clap::Args)]
pub(crate) struct InstallArgs {
    /// The new .deb, which is installed over ssh; the nodes are also queried over ssh
    #[arg(long, value_name = "FILE", requires = "old_package", conflicts_with_all = ["upgrade", "rollback"])]
    package: Option<PathBuf>,
    /// The .deb of the current version, for a rollback
    #[arg(long, value_name = "FILE", requires = "package")]
    old_package: Option<PathBuf>,
    /// Instead of packages: a shell command that installs and starts the new version on one node; $NODE is the name of the node, $HOST its
    /// host
    #[arg(long, value_name = "COMMAND", requires = "rollback")]
    upgrade: Option<String>,
    /// Shell command that installs and starts the old version on one node
    #[arg(long, value_name = "COMMAND", requires = "upgrade")]
    rollback: Option<String>,
}

/// The change that is made on each node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum InstallMethod {
    Packages { new: PathBuf, old: PathBuf },
    ShellCommands { upgrade: String, rollback: String },
}

/// The binary that a node gets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TargetBinary {
    New,
    Old,
}

impl InstallMethod {
    pub(super) fn from_args(programs: InstallArgs) -> anyhow::Result<Self> {
        match programs {
            InstallArgs { package: Some(new), old_package: Some(old), .. } => {
                for file in [&new, &old] {
                    if !file.is_file() {
                        let file = file.display();
                        return Err(precondition_error(format!(
                            "the file {file} does not exist; build it with scripts/package, or correct its path"
                        )));
                    }
                }
                Ok(Self::Packages { new, old })
            }
            InstallArgs { upgrade: Some(upgrade), rollback: Some(rollback), .. } => {
                Ok(Self::ShellCommands { upgrade, rollback })
            }
            InstallArgs { .. } => {
                let text = "specify the new and the old version with --package and --old-package, or with --upgrade \
                            and --rollback";
                Err(usage_error(text))
            }
        }
    }

    /// Returns one line of text by which a later run recognizes the same upgrade.
    pub(super) fn id(&self) -> anyhow::Result<String> {
        Ok(match self {
            Self::Packages { new, .. } => format!("package {} {}", name(new)?, Checksum::of_file(new)?.into_hex()),
            Self::ShellCommands { upgrade, .. } => upgrade.replace('\n', " "),
        })
    }

    /// Installs a binary on a node and starts it, or returns an error that describes the problem.
    pub(super) async fn install(
        &self,
        binary: TargetBinary,
        node: &Node,
        nodes: &NodeQueryRunner,
        output: Output,
    ) -> anyhow::Result<()> {
        let mut command = match self {
            Self::Packages { new, old } => {
                let hosts = nodes.ssh.as_ref().context("packages are installed over ssh")?;
                // For a rollback, the service is always restarted: the package restarts only an active service, and the new binary may
                // have ended.
                let (file, restart) = if binary == TargetBinary::New { (new, "keep") } else { (old, "restart") };
                let mut command =
                    hosts.root_command(&node.host, &["sh", "-c", INSTALL_SCRIPT, "sh", name(file)?, restart]);
                command.stdin(fs::File::open(file).with_context(|| format!("read {}", file.display()))?);
                command
            }
            Self::ShellCommands { upgrade, rollback } => {
                let mut command = Command::new("bash");
                command.arg("-c").arg(if binary == TargetBinary::New { upgrade } else { rollback });
                command.env("NODE", &node.name).env("HOST", &node.host);
                command
            }
        };
        output.redirect_child_output(&mut command)?;
        match ssh_runner::run_for_status(command).await?.code() {
            Some(0) => Ok(()),
            Some(EXIT_OLD_BINARY_RUNNING) => {
                anyhow::bail!("the old version is still running after the installation; see the output above")
            }
            Some(EXIT_NOT_RUNNING) => {
                anyhow::bail!("the installed version does not become ready; see `journalctl --unit konsul` on the host")
            }
            Some(_) | None => anyhow::bail!("the installation failed"),
        }
    }
}

fn name(file: &Path) -> anyhow::Result<&str> {
    let name = file.file_name().and_then(|name| name.to_str());
    name.with_context(|| format!("{} is not the name of a package", file.display()))
}

/// Returns the version in a package.
pub(super) async fn package_version(file: &Path) -> anyhow::Result<String> {
    precondition::require_program("dpkg-deb", "dpkg", "reads the packages")?;
    let mut command = Command::new("dpkg-deb");
    command.arg("--field").arg(file).arg("Version");
    let result = ssh_runner::run_for_output(command).await?;
    if !result.status.success() {
        return Err(precondition_error(format!("{} is not a readable package", file.display())));
    }
    Ok(String::from_utf8_lossy(&result.stdout).trim().to_owned())
}
