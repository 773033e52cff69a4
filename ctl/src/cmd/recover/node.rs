//! The data of the node on this host, which the daemon's binary reads.

use crate::{
    backup::archive::daemon::{DEFAULT_CONFIG_PATH, run_json},
    cmd::konsuld::KonsuldArgs,
    exit::is_precondition_error,
    file::read_any_encoding,
    precondition,
};
use anyhow::Context as _;
use konsul_api::{
    archive::ArchivedMember,
    recover::{PreRecoverySurvey, RecoverPlan, RecoverResponse, RejoinResponse, StoppedNode},
};
use serde::de::DeserializeOwned;
use std::{
    io::{self, Write as _},
    path::{Path, PathBuf},
    process::Command,
};

/// The node on this host.
#[derive(Debug, clap::Args)]
pub(crate) struct LocalNodeArgs {
    /// The node's configuration file [default: that of konsuld]
    #[arg(long, value_name = "FILE")]
    pub(super) config: Option<PathBuf>,
    #[command(flatten)]
    konsuld: KonsuldArgs,
}

impl LocalNodeArgs {
    /// Checks the permissions of this user before the node is stopped.
    pub(super) fn check_readable(&self) -> anyhow::Result<()> {
        let config = self.config.as_deref().unwrap_or_else(|| Path::new(DEFAULT_CONFIG_PATH));
        precondition::require_readable(config, "use another file with --config")
    }

    /// Returns the remaining data of a node, in this directory or in that of the configuration.
    pub(super) fn inspect(&self, dir: Option<&Path>) -> anyhow::Result<StoppedNode> {
        run_json(self.data_command().arg("inspect").args(dir))
    }

    /// Returns the data of the node on this host, or `None` if the node may be running: its data cannot be read then.
    pub(super) fn inspect_if_stopped(&self) -> anyhow::Result<Option<StoppedNode>> {
        match self.inspect(None) {
            Ok(data) => Ok(Some(data)),
            Err(error) if is_precondition_error(&error) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Asks these members in the name of this node, which may be running.
    pub(super) fn survey_members(&self, members: &[ArchivedMember]) -> anyhow::Result<PreRecoverySurvey> {
        self.run_konsuld_data(&["survey"], &serde_json::to_vec(members)?)
    }

    /// Reads data directories, and saved responses of `recover inspect`.
    pub(super) fn inspect_sources(&self, sources: &[PathBuf]) -> anyhow::Result<Vec<StoppedNode>> {
        sources
            .iter()
            .map(|source| if source.is_dir() { self.inspect(Some(source)) } else { read_report(source) })
            .collect()
    }

    /// Copies the data, and makes this node the only voter.
    pub(super) fn recover(&self, plan: &RecoverPlan) -> anyhow::Result<RecoverResponse> {
        let last = plan.survivor.last;
        let [id, term, index] = [plan.survivor.node_id, last.term, last.index].map(|number| number.to_string());
        let args = ["recover", "--node-id", &id, "--term", &term, "--index", &index];
        run_json(self.data_command().args(args))
    }

    /// Asks the cluster of this token for admission. If it is granted, this node sets its data aside at its next start, and joins.
    pub(super) fn rejoin(&self, token: &str, allow_lost_writes: bool) -> anyhow::Result<RejoinResponse> {
        let work: &[&str] = if allow_lost_writes { &["rejoin", "--allow-lost-writes"] } else { &["rejoin"] };
        self.run_konsuld_data(work, token.as_bytes())
    }

    /// Runs `konsuld data WORK` with this standard input.
    fn run_konsuld_data<T: DeserializeOwned>(&self, work: &[&str], input: &[u8]) -> anyhow::Result<T> {
        let (reader, mut writer) = io::pipe()?;
        // A token or a list of members fits into the buffer of the pipe.
        writer.write_all(input)?;
        drop(writer);
        run_json(self.data_command().args(work).stdin(reader))
    }

    fn data_command(&self) -> Command {
        self.konsuld.runner().data_command(self.config.as_deref())
    }
}

/// Reads a saved response of `konsulctl recover inspect --json`.
fn read_report(file: &Path) -> anyhow::Result<StoppedNode> {
    let text = read_any_encoding(file).with_context(|| format!("read {}", file.display()))?;
    serde_json::from_str(&text)
        .with_context(|| format!("{} is not the output of `konsulctl recover inspect --json`", file.display()))
}
