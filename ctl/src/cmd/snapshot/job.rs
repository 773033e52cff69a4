//! `konsulctl snapshot job`: what the backup units run. It makes the command line of a job from the cluster's settings.

use super::{SnapshotCommand, run_command, settings::UnitCommand, show};
use crate::{
    backup_conf::{BackupConf, ENV_BACKUP_KEEP, SettingsUser},
    client::Client,
    cluster::host_settings::SettingsClient,
    context::Context,
    exit::{Exit, usage_error},
};
use anyhow::Context as _;
use konsul_api::{cluster::ClusterStatus, settings::HostSettings};
use std::{env, os::unix::process::CommandExt as _, process::Command};

/// A job of the backup units.
#[derive(Debug, Clone, Copy, clap::ValueEnum)]
pub(crate) enum Job {
    /// The daily backup, and the removal of old archives
    Saved,
    /// The weekly test
    Verified,
    /// The archived log
    Log,
}

pub(super) async fn run(job: Job, context: &Context) -> anyhow::Result<Exit> {
    let client = SettingsClient::for_service(context)?;
    let commands = match job {
        Job::Log => return Box::pin(archive_log(&client, context)).await,
        Job::Saved => [UnitCommand::SAVE, UnitCommand::PRUNE].as_slice(),
        Job::Verified => [UnitCommand::VERIFY].as_slice(),
    };
    let status: ClusterStatus = context.client.get("/v1/cluster/status").await?;
    if status.members.is_empty() {
        return show::print_skip_reason(&format!("{} is not in a cluster yet", status.node.name), context);
    }
    BackupConf::adopt(client.fetch().await?.settings, SettingsUser::Service);
    let keeps_all = BackupConf::read().value(ENV_BACKUP_KEEP) == Some("");
    for command in commands.iter().filter(|command| !(keeps_all && **command == UnitCommand::PRUNE)) {
        let exit = run_unit_command(command, context).await?;
        if exit != Exit::Done {
            return Ok(exit);
        }
    }
    Ok(Exit::Done)
}

async fn run_unit_command(command: &UnitCommand, context: &Context) -> anyhow::Result<Exit> {
    let conf = BackupConf::read();
    let (global, command): (_, SnapshotCommand) =
        command.parse(&conf).map_err(|why| usage_error(conf.with_setting_names(&why)))?;
    let client = Client::new(context.client.servers().to_vec(), global.timeout);
    Box::pin(run_command(command, &Context::new(client, context.output))).await
}

/// Archives the log until its settings change, and then starts again. The node keeps the entries that were not archived yet.
async fn archive_log(client: &SettingsClient, context: &Context) -> anyhow::Result<Exit> {
    let settings = client.poll().await.settings;
    BackupConf::adopt(settings.clone(), SettingsUser::Service);
    let in_use = without_notifications(settings);
    let changed = async { while without_notifications(client.poll().await.settings) == in_use {} };
    tokio::select! {
        exit = run_unit_command(&UnitCommand::FOLLOW, context) => return exit,
        () = changed => {}
    }
    context.output.note("The settings have changed; starting again");
    let mut arguments = env::args_os();
    let program = arguments.next().context("this program has no name")?;
    Err(Command::new(program).args(arguments).exec()).context("start again")
}

fn without_notifications(mut settings: HostSettings) -> HostSettings {
    settings.values.retain(|name, _| !name.starts_with("notify."));
    settings
}
