//! `konsulctl snapshot follow`.

use super::{
    options::{LogRetentionArgs, RecipientsArgs},
    settings,
};
use crate::{
    backup::{
        destination::location::BackupLocation,
        follow::{self, LogArchiverOptions},
    },
    cmd::konsuld::KonsuldArgs,
    context::Context,
    exit::Exit,
    format::duration,
};
use std::time::Duration;

/// `konsulctl snapshot follow`.
#[derive(Debug, Clone, clap::Args)]
#[command(args_override_self = true)]
pub(crate) struct FollowArgs {
    /// Destination of the log and the backups: a directory or `s3://bucket/prefix`
    #[arg(long, value_name = "WHERE")]
    to: BackupLocation,
    /// For a service on every node: act only while the answering node leads or acts for the leader, and report failures to the cluster
    #[arg(long, hide = true)]
    scheduled: bool,
    /// Interval at which the log is written, at most 1m. If all hosts are lost, newer writes are lost
    #[arg(long, value_name = "DURATION", default_value = "6s", value_parser = duration::parse)]
    every: Duration,
    /// Write the current log, and exit
    #[arg(long)]
    once: bool,
    #[command(flatten)]
    log_retention: LogRetentionArgs,
    #[command(flatten)]
    recipients: RecipientsArgs,
    #[command(flatten)]
    konsuld: KonsuldArgs,
}

impl FollowArgs {
    fn options(&self) -> LogArchiverOptions {
        LogArchiverOptions {
            destination: self.to.clone(),
            scheduled: self.scheduled,
            segment_interval: self.every,
            once: self.once,
            log_limits: self.log_retention.options(),
            recipients: self.recipients.options(),
            konsuld: self.konsuld.runner(),
            check_settings: settings::check,
        }
    }
}

pub(super) async fn run(args: &FollowArgs, context: &Context) -> anyhow::Result<Exit> {
    Box::pin(follow::run(&args.options(), context)).await
}
