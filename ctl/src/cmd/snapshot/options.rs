//! Options that several subcommands of `konsulctl snapshot` share.

use crate::backup::{
    archive::age::{DecryptionKey, IdentityFile, Recipients},
    destination::{log_retention::LogRetention, retention::RetentionPolicy},
    point_in_time::PointInTime,
    time_parser,
};
use clap::builder::{PathBufValueParser, TypedValueParser as _};
use std::path::PathBuf;

/// The recipients who can decrypt an archive.
#[derive(Debug, Clone, Default, clap::Args)]
pub(crate) struct RecipientsArgs {
    /// Encrypt for this recipient of `age` (age1…); may be repeated [default, except for a single FILE: the setting backup.recipient]
    #[arg(long = "recipient", value_name = "RECIPIENT")]
    recipients: Vec<String>,
    /// Encrypt for the recipients in this file; may be repeated
    #[arg(long = "recipients-file", value_name = "FILE")]
    files: Vec<PathBuf>,
    /// Do not encrypt, although the settings name recipients
    #[arg(long, conflicts_with_all = ["recipients", "files"])]
    no_encryption: bool,
}

impl RecipientsArgs {
    pub(super) fn options(&self) -> Recipients {
        Recipients { recipients: self.recipients.clone(), files: self.files.clone(), no_encryption: self.no_encryption }
    }
}

/// The key that decrypts an archive.
#[derive(Debug, Clone, Default, clap::Args)]
pub(crate) struct DecryptionKeyArgs {
    /// The identity file of `age` that decrypts the archive. After a change of the recipient, it has both keys, one on each line
    #[arg(long, value_name = "FILE", value_hint = clap::ValueHint::AnyPath, value_parser = PathBufValueParser::new().map(IdentityFile::new))]
    identity: Option<IdentityFile>,
}

impl DecryptionKeyArgs {
    pub(super) fn options(&self) -> DecryptionKey {
        DecryptionKey { key_file: self.identity.clone() }
    }
}

/// How many are kept of each kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::Args)]
pub(crate) struct RetentionArgs {
    /// Keep the newest N
    #[arg(long, value_name = "N", default_value_t = 0)]
    keep_last: usize,
    /// Keep the newest of each of the last N days with an archive
    #[arg(long, value_name = "N", default_value_t = 0)]
    keep_daily: usize,
    /// Keep the newest of each of the last N weeks with an archive
    #[arg(long, value_name = "N", default_value_t = 0)]
    keep_weekly: usize,
    /// Keep the newest of each of the last N months with an archive
    #[arg(long, value_name = "N", default_value_t = 0)]
    keep_monthly: usize,
}

impl RetentionArgs {
    pub(super) fn options(&self) -> RetentionPolicy {
        RetentionPolicy {
            keep_last: self.keep_last,
            keep_daily: self.keep_daily,
            keep_weekly: self.keep_weekly,
            keep_monthly: self.keep_monthly,
        }
    }
}

/// How much of the log stays in a directory. In a bucket, all of it stays that an archive needs.
#[derive(Debug, Clone, Copy, Default, clap::Args)]
pub(crate) struct LogRetentionArgs {
    /// In a directory, remove older log segments, except those after the newest archive
    #[arg(long, value_name = "DAYS")]
    keep_days: Option<u64>,
    /// In a directory, remove the oldest log segments beyond this size, except those after the newest archive
    #[arg(long, value_name = "MIB")]
    keep_mib: Option<u64>,
}

impl LogRetentionArgs {
    pub(super) fn options(&self) -> LogRetention {
        LogRetention { keep_days: self.keep_days, keep_mib: self.keep_mib }
    }
}

/// The point in time to restore.
#[derive(Debug, Clone, Default, clap::Args)]
pub(crate) struct PointInTimeArgs {
    /// The state at this time, from an archive and the log after it: "2026-12-20 14:02 UTC", "14:02" in local time, "10m ago"
    #[arg(long = "at", value_name = "TIME", conflicts_with = "to_index", value_parser = time_parser::parse_given)]
    to_time: Option<time_parser::GivenTime>,
    /// The state after this log entry
    #[arg(long = "at-index", value_name = "INDEX")]
    to_index: Option<u64>,
    /// Id of the cluster, if the destination contains archives of several [default: this node's cluster]
    #[arg(long, value_name = "ID")]
    of_cluster: Option<String>,
    /// The recovery epoch to use, if the history has forked after a split brain
    #[arg(long, value_name = "EPOCH")]
    of_epoch: Option<u32>,
}

impl PointInTimeArgs {
    pub(super) fn options(&self) -> PointInTime {
        PointInTime {
            to_time: self.to_time,
            to_index: self.to_index,
            cluster_id: self.of_cluster.clone(),
            epoch: self.of_epoch,
        }
    }
}
