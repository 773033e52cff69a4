//! `konsulctl notify`.

use crate::{
    backup_conf::{BackupConf, ENV_NOTIFY_TO, FileAccess, SettingsUser},
    cluster::host_settings,
    context::Context,
    exit::{Exit, precondition_error},
    notification::{self, service, settings::Settings},
    output::journal,
};
use konsul_api::text::escape_multiline;
use std::env;

/// `konsulctl notify`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
konsul-notify.service runs this command on every server. It sends a notification when a problem begins, when it is \
resolved, and when the cluster has no leader; see `konsul.service(8)`. A message that the receiver does not \
accept is kept and repeated, and `konsulctl status` reports it. `konsulctl settings set --help` describes the \
settings that begin with `notify.`.

Examples:
  sudo konsulctl settings set notify.to=- notify.format=chat
  sudo konsulctl notify --test")]
pub(crate) struct NotifyArgs {
    /// Let the service send a test message, and print the receiver's response
    #[arg(long)]
    test: bool,
    /// For the unit: follow the settings of the cluster, and try new ones
    #[arg(long, hide = true, conflicts_with = "test")]
    scheduled: bool,
}

pub(crate) async fn run(args: &NotifyArgs, context: &Context) -> anyhow::Result<Exit> {
    journal::connect("notify");
    if args.scheduled {
        match Box::pin(service::run(context)).await? {}
    }
    if env::var_os(ENV_NOTIFY_TO).is_none() {
        // The copy of the service applies if the server is stopped or does not answer.
        BackupConf::adopt(service::last_known_settings(), SettingsUser::Command);
        host_settings::load(SettingsUser::Command, context).await.unwrap_or(());
    }
    let conf = BackupConf::read();
    let Some(settings) = Settings::from_conf(&conf)? else {
        let why = "no receiver is set; see notify.to in `konsulctl settings set --help`";
        if !args.test {
            context.output.note(&format!("Nothing to do: {why}"));
            return Ok(Exit::Done);
        }
        return Err(precondition_error(match (conf.file_access, conf.mistakes.first()) {
            (FileAccess::Denied, _) => "only root may read the settings; run this with sudo".to_owned(),
            (FileAccess::Missing | FileAccess::Readable, Some(mistake)) => format!("{why}; {mistake}"),
            (FileAccess::Missing | FileAccess::Readable, None) => why.to_owned(),
        }));
    };
    if args.test {
        let response = notification::send_test_message(&settings, context).await?;
        context.output.print_line(escape_multiline(response.as_bytes()))?;
        return Ok(Exit::Done);
    }
    match notification::serve(&settings, context).await? {}
}
