//! Works on the files of a stopped node. The result is JSON on standard output, and the exit code names the outcome. This module
//! starts no node; `survey`, `restore` and `rejoin` ask the nodes of other hosts.
//!
//! konsulctl runs the daemon's program for this, because only the daemon can read a state: an archive is verified by restoring it,
//! not by a second implementation of the format.

mod added_sockets;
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
use crate::storage::{self, InspectError, OfflineNodeSummary, OpenError, Storage, StorageConfig};
use crate::telemetry::{self, chain};
use crate::watch::Watches;
use konsul_api::epoch;
use serde::Serialize;
use std::error::Error;
use std::io::{self, Write as _};
use std::path::Path;
use std::process::ExitCode;
use tokio::runtime::{Builder, Runtime};

/// The operation failed, but the files are not at fault.
const EXIT_FAILED: u8 = 1;
/// A condition is not met. Nothing was changed.
const EXIT_PRECONDITION: u8 = 3;
/// The files are damaged.
const EXIT_DAMAGED: u8 = 4;
/// A newer version wrote the files.
const EXIT_NEWER_FORMAT: u8 = 5;

/// The result, or an exit code with its message.
type CommandResult<T> = Result<T, (u8, String)>;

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

fn print_result<T: Serialize>(found: CommandResult<T>) -> ExitCode {
    match found {
        Ok(response) => {
            let text = serde_json::to_string_pretty(&response).expect("answers have string keys only");
            match writeln!(io::stdout(), "{text}") {
                Ok(()) => ExitCode::SUCCESS,
                Err(_) => ExitCode::from(EXIT_FAILED),
            }
        }
        Err((code, why)) => {
            telemetry::print_before_logging(&why);
            ExitCode::from(code)
        }
    }
}

/// Inspects the data of the node in this data directory.
fn inspect_node(dir: &Path) -> CommandResult<OfflineNodeSummary> {
    storage::inspect_node(dir).map_err(|error| {
        let code = match &error {
            InspectError::NoNodeData { .. } | InspectError::Open { source: OpenError::DataDirInUse { .. }, .. } => {
                EXIT_PRECONDITION
            }
            InspectError::Open { .. } => EXIT_FAILED,
        };
        (code, chain(&error))
    })
}

/// Returns the epoch for a recovery that continues this one.
fn epoch_after(before: u32) -> CommandResult<u32> {
    let why = || (EXIT_PRECONDITION, format!("no epoch follows {before}; restore a backup into a new cluster"));
    epoch::next_after_recovery(before, rand::random()).ok_or_else(why)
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
    Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| command_failure("start the runtime".to_owned(), &error))
}

fn command_failure(what: String, error: &(dyn Error + 'static)) -> (u8, String) {
    (EXIT_FAILED, format!("{what}: {}", chain(error)))
}
