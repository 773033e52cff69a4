//! Saves, verifies and restores backups, and archives the log. A file counts as a backup only after its bytes were read back and compared.

pub(crate) mod archive;
pub(crate) mod destination;
pub(crate) mod follow;
pub(crate) mod job_assignment;
mod live_cluster;
mod log;
mod log_continuity;
mod log_health;
pub(crate) mod point_in_time;
pub(crate) mod predecessor;
pub(crate) mod recognition;
pub(crate) mod report;
pub(crate) mod restorable_period;
pub(crate) mod restore;
pub(crate) mod save;
pub(crate) mod settings_trial;
pub(crate) mod time_parser;
pub(crate) mod verify;
pub(crate) mod weekly_test;

use std::time::Duration;

/// Timeout of building or restoring an archive. For a large state, minutes pass before the first byte of the response.
const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(1800);

/// Returns the mistakes in the settings, or `None` if this user cannot read them. They contain options, so only the command line can judge
/// them.
pub(crate) type BackupConfValidator = fn() -> Option<Vec<String>>;
