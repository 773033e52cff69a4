//! `konsulctl notify`.

use crate::{
    backup_conf::{BackupConf, CONF_PATH, ENV_NOTIFY_TO, FileAccess},
    context::Context,
    exit::{Exit, precondition_error},
    notification::{self, settings::Settings},
    output::journal,
};
use konsul_api::text::escape_multiline;

/// `konsulctl notify`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
konsul-notify.service runs this command on every server. It sends a notification when a problem begins, when it is \
resolved, and when the cluster has no leader; see `konsul.service(8)`. These settings are in \
/etc/konsul/backup.conf:
  KONSUL_NOTIFY_TO            address of a webhook, or mailto:NAME@HOST
  KONSUL_NOTIFY_FORMAT        json, chat ({\"text\": \"…\"}), teams or text [default: json]
  KONSUL_NOTIFY_AFTER         how long a problem must last; a failed backup is sent after at most 30s [default: 5m]
  KONSUL_NOTIFY_RUNBOOK_HOST  a node that browsers reach, for links to runbooks [default: http://localhost:8500]

Examples:
  sudo konsulctl notify --test")]
pub(crate) struct NotifyArgs {
    /// Let the service send a test message, and print the receiver's response
    #[arg(long)]
    test: bool,
}

pub(crate) async fn run(args: &NotifyArgs, context: &Context) -> anyhow::Result<Exit> {
    journal::connect("notify");
    let conf = BackupConf::read();
    let Some(settings) = Settings::from_conf(&conf)? else {
        let why = format!("{ENV_NOTIFY_TO} is not set in {CONF_PATH}");
        if !args.test {
            context.output.note(&format!("Nothing to do: {why}"));
            return Ok(Exit::Done);
        }
        return Err(precondition_error(match (conf.file_access, conf.mistakes.first()) {
            (FileAccess::Denied, _) => format!("only root may read {CONF_PATH}; run this with sudo"),
            (FileAccess::Missing | FileAccess::Readable, Some(mistake)) => format!("{why}; {mistake}"),
            (FileAccess::Missing | FileAccess::Readable, None) => why,
        }));
    };
    if args.test {
        let response = notification::send_test_message(&settings, context).await?;
        context.output.print_line(escape_multiline(response.as_bytes()))?;
        return Ok(Exit::Done);
    }
    match notification::serve(&settings, &conf, context).await? {}
}
