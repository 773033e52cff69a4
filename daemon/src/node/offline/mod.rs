//! Works on the files of a stopped node. The result is JSON on standard output, and the exit code names the outcome. This module
//! starts no node; `survey`, `restore` and `rejoin` ask the nodes of other hosts.
//!
//! konsulctl runs the daemon's program for this, because only the daemon can read a state: an archive is verified by restoring it,
//! not by a second implementation of the format.

mod apply_units;
mod archive;
mod data;
mod discarded_writes;
mod man_pages;
mod owner;
mod rejoin;
mod rename;
mod restore;
mod safety_copy;
mod survey;
mod units;

use crate::config::{Args, Config, OfflineCommand};
use crate::metrics::Metrics;
use konsul_api::epoch;
use konsul_replication::storage::{self, InspectError, OfflineNodeSummary, OpenError, Storage, StorageConfig};
use konsul_replication::telemetry::{self, chain};
use konsul_replication::watch::Watches;
use serde::Serialize;
use std::error::Error;
use std::fmt::Display;
use std::io::{self, Write as _};
use std::path::Path;
use std::process::ExitCode;
use tokio::runtime::{Builder, Runtime};

/// The operation failed, but the files are not at fault.
const EXIT_FAILED: u8 = 1;
/// The configuration is invalid.
const EXIT_BAD_CONFIG: u8 = 2;
/// A condition is not met. Nothing was changed.
const EXIT_PRECONDITION: u8 = 3;
/// The files are damaged.
const EXIT_DAMAGED: u8 = 4;
/// A newer version wrote the files.
const EXIT_NEWER_FORMAT: u8 = 5;

type CommandResult<T> = Result<T, CommandError>;

/// The exit code and the message of a command that has failed.
#[derive(Debug)]
struct CommandError {
    exit_code: u8,
    message: String,
}

impl CommandError {
    fn failed(message: String) -> CommandError {
        CommandError { exit_code: EXIT_FAILED, message }
    }

    fn damaged(message: String) -> CommandError {
        CommandError { exit_code: EXIT_DAMAGED, message }
    }

    fn precondition(message: String) -> CommandError {
        CommandError { exit_code: EXIT_PRECONDITION, message }
    }

    /// Like [`CommandError::precondition`], and says that nothing was changed.
    fn refused(why: impl Display) -> CommandError {
        CommandError::precondition(format!("{why}; nothing was changed"))
    }
}

/// Runs an offline command.
pub fn run(work: &OfflineCommand, args: &Args) -> ExitCode {
    match work {
        OfflineCommand::Data(work) => data::run(work, args),
        OfflineCommand::Archive(work) => archive::run(work),
        OfflineCommand::Units { dir } => units::run(dir, args),
        OfflineCommand::ApplyUnits => apply_units::run(args),
        OfflineCommand::Manual { dir } => man_pages::run(dir),
    }
}

fn print_result<T: Serialize>(result: CommandResult<T>) -> ExitCode {
    match result {
        Ok(response) => {
            let text = serde_json::to_string_pretty(&response).expect("answers have string keys only");
            match writeln!(io::stdout(), "{text}") {
                Ok(()) => ExitCode::SUCCESS,
                Err(_) => ExitCode::from(EXIT_FAILED),
            }
        }
        Err(error) => print_error(error),
    }
}

fn print_error(CommandError { exit_code, message }: CommandError) -> ExitCode {
    telemetry::print_before_logging(&message);
    ExitCode::from(exit_code)
}

/// Inspects the data of the node in this data directory.
fn inspect_node(dir: &Path) -> CommandResult<OfflineNodeSummary> {
    storage::inspect_node(dir).map_err(|error| {
        let exit_code = match &error {
            InspectError::NoNodeData { .. } | InspectError::Open { source: OpenError::DataDirInUse { .. }, .. } => {
                EXIT_PRECONDITION
            }
            InspectError::Open { .. } => EXIT_FAILED,
        };
        CommandError { exit_code, message: chain(&error) }
    })
}

/// Returns the epoch for a recovery that continues this one.
fn epoch_after(before: u32) -> CommandResult<u32> {
    epoch::next_after_recovery(before, rand::random()).ok_or_else(|| {
        CommandError::precondition(format!("no epoch follows {before}; restore a backup into a new cluster"))
    })
}

/// Opens the storage of the configured node, to change it.
fn open_storage(config: &Config) -> Result<Storage, OpenError> {
    open_storage_at(config, &config.storage())
}

fn open_storage_at(config: &Config, storage: &StorageConfig) -> Result<Storage, OpenError> {
    let metrics = Metrics::new(&config.node.name, &config.http.datacenter);
    Storage::open(storage, Watches::new(), &metrics.storage)
}

/// Returns a runtime for requests to other hosts. It starts no thread before the first request, so the user can still be switched.
fn network_runtime() -> CommandResult<Runtime> {
    Builder::new_current_thread().enable_all().build().map_err(|error| command_failure("start the runtime", &error))
}

fn command_failure(what: impl Display, error: &(dyn Error + 'static)) -> CommandError {
    CommandError::failed(format!("{what}: {}", chain(error)))
}
