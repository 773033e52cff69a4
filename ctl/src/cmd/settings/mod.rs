//! `konsulctl settings`: the cluster's settings for backups, notifications and the web proxy.

mod values;

use super::snapshot;
use crate::{
    backup::settings_trial,
    client::ApiRequest,
    context::Context,
    exit::{Exit, ExitError},
    output::{self, journal},
};
use konsul_api::settings::{
    self, ClusterSettings, SettingsChange, SettingsChanged, SettingsSource, ShownSetting, TrialTask,
};
use std::time::Duration;
use tokio::signal::ctrl_c;

const PATH: &str = "/v1/cluster/settings";
/// An import waits for the servers twice, for up to 90 s each.
const TRIAL_TIMEOUT: Duration = Duration::from_secs(180);

const SET_HELP: &str = "\
Every voter first tries the new values with its own services: it writes to the backup destination, or sends a test \
message. If one of them fails, nothing is changed. A voter that is down is named, and uses the values when it returns. \
No restart is needed.

Settings:
  backup.to              s3://bucket/prefix, or a directory that the user konsul owns [default: /var/lib/konsul-backup]
  backup.endpoint        URL of the store, outside Amazon
  backup.region          region of the bucket [default: asked from the store]
  backup.credentials     secret: KEY_ID:SECRET [default: the role of the instance]
  backup.recipient       public keys of age or SSH, separated by commas; `none` refuses encryption. Needed with backup.to
  backup.keep            archives to keep, or `all` [default: --keep-last 7 --keep-weekly 5 --keep-monthly 12]
  backup.log_keep        log to keep in a directory, or `all` [default: --keep-days 30 --keep-mib 4096]
  backup.save_options    more options of the daily backup, such as --allow-missing-backups
  backup.log_options     more options for the archived log, such as --every 2s
  backup.verify_options  more options of the weekly test, such as --identity FILE
  backup.s3_options      secret: more variables for the store, such as AWS_VIRTUAL_HOSTED_STYLE_REQUEST=true
  notify.to              secret: the address of a webhook; or mailto:NAME@HOST
  notify.format          json, chat ({\"text\": \"…\"}), teams or text [default: json]
  notify.after           how long a problem must last; a failed backup is sent after at most 30s [default: 5m]
  notify.runbook_host    a node that browsers reach, for links to runbooks [default: http://localhost:8500]
  proxy.url              web proxy for buckets, webhooks and the keys for logins; a secret if it has a password
  proxy.except           domains, addresses and networks that are reached without it, separated by commas

A secret cannot be an argument. NAME=- asks for the value, or reads one line of standard input for each such argument. \
NAME=@FILE reads a file, which may have the format of ~/.aws/credentials. A value has at most 4096 bytes.

Examples:
  sudo konsulctl settings set backup.to=s3://backups/konsul backup.endpoint=https://s3.example.net \
backup.recipient=age1… backup.credentials=-
  sudo konsulctl settings set notify.to=- notify.format=chat
  sudo konsulctl settings set backup.credentials=@new-keys    # rotate the keys of the bucket
  sudo konsulctl settings set --host n4 backup.to=/mnt/backups    # a second site keeps its own backups

Exit codes: 0 changed or unchanged, 1 refused: nothing was changed, 2 wrong usage, 7 changed, but the first backup \
has failed, 10 no leader, 130 interrupted";

/// `konsulctl settings …`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum SettingsCommand {
    /// Show the settings, without their secrets
    #[command(after_help = "Examples:\n  sudo konsulctl settings show")]
    Show,
    /// Change settings, after every voter has tried them
    #[command(after_help = SET_HELP)]
    Set {
        /// A setting and its value; - asks for the value, and @FILE reads it
        #[arg(value_name = "NAME=VALUE", required = true)]
        assignments: Vec<String>,
        #[command(flatten)]
        scope: ScopeArgs,
    },
    /// Return settings to their defaults
    #[command(after_help = "Examples:\n  sudo konsulctl settings unset notify.to\n  \
                            sudo konsulctl settings unset --host n4 backup.to")]
    Unset {
        /// The name of a setting
        #[arg(value_name = "NAME", required = true, value_parser = settings::NAMES, hide_possible_values = true)]
        names: Vec<String>,
        #[command(flatten)]
        scope: ScopeArgs,
    },
    /// Store the settings that the servers have in /etc/konsul/backup.conf
    #[command(after_help = "`konsulctl upgrade finalize` does this by itself. The command also takes the keys in \
                            /etc/credstore/aws-credentials, and [proxy] in konsul.toml. It refuses if the voters differ, and keeps the settings \
                            that the files do not mention.\n\n\
                            Examples:\n  sudo konsulctl settings import")]
    Import,
    /// Try new settings whenever the cluster asks for it, as konsul-settings.service does
    #[command(hide = true, after_help = "Examples:\n  konsulctl settings serve")]
    Serve,
}

/// Where and whether a change takes effect.
#[derive(Debug, clap::Args)]
pub(crate) struct ScopeArgs {
    /// Only for this server, which then saves to a backup destination of its own, as in a second site
    #[arg(long, value_name = "NAME")]
    host: Option<String>,
    /// Let the servers try the change, and store nothing
    #[arg(long)]
    dry_run: bool,
}

impl ScopeArgs {
    fn to_change(&self) -> SettingsChange {
        SettingsChange {
            host: self.host.clone().unwrap_or_default(),
            dry_run: self.dry_run,
            ..SettingsChange::default()
        }
    }
}

pub(crate) async fn run(command: SettingsCommand, context: &Context) -> anyhow::Result<Exit> {
    match command {
        SettingsCommand::Show => context.send_and_print(&ApiRequest::get(PATH), describe_settings).await,
        SettingsCommand::Set { assignments, scope } => {
            let set = values::read(&assignments, context.output)?;
            Box::pin(change(&SettingsChange { set, ..scope.to_change() }, context)).await
        }
        SettingsCommand::Unset { names, scope } => {
            Box::pin(change(&SettingsChange { unset: names, ..scope.to_change() }, context)).await
        }
        SettingsCommand::Import => {
            let request = ApiRequest::post("/v1/cluster/settings/import").extend_timeout(TRIAL_TIMEOUT);
            context.send_and_print(&request, |result| describe_change(result, false)).await
        }
        SettingsCommand::Serve => {
            journal::connect("settings");
            Box::pin(settings_trial::serve(snapshot::find_mistakes, context)).await?;
            Ok(Exit::Done)
        }
    }
}

async fn change(change: &SettingsChange, context: &Context) -> anyhow::Result<Exit> {
    let request = ApiRequest::put(PATH).json(change)?.extend_timeout(TRIAL_TIMEOUT);
    let spinner = context.output.spinner("The servers try the change".to_owned());
    let result = tokio::select! {
        result = context.client.send_for_json::<SettingsChanged>(&request) => result.map_err(anyhow::Error::from),
        _ = ctrl_c() => Err(interrupted("the change is given up, unless it was just being stored; `konsulctl audit` would list it")),
    };
    spinner.finish_and_clear();
    let result = result?;
    context.output.print_result(&result, || describe_change(&result, change.dry_run))?;
    let needs_backup = [settings::BACKUP_TO, settings::BACKUP_ENDPOINT, settings::BACKUP_RECIPIENT];
    if !change.dry_run
        && change.host.is_empty()
        && result.changed.iter().any(|name| needs_backup.contains(&name.as_str()))
    {
        tokio::select! {
            saved = Box::pin(snapshot::save_first_backup(context)) => context.output.note(&saved?),
            _ = ctrl_c() => return Err(interrupted("the settings were changed, but the first backup was not saved")),
        }
    }
    Ok(Exit::Done)
}

fn interrupted(consequence: &str) -> anyhow::Error {
    ExitError::with_code(Exit::Interrupted, format!("interrupted: {consequence}"))
}

/// `n1, n2 and n3`.
fn enumerate(names: &[String]) -> String {
    match names {
        [first @ .., last] if !first.is_empty() => format!("{} and {last}", first.join(", ")),
        _ => names.concat(),
    }
}

fn describe_change(SettingsChanged { changed, tried, tasks, down }: &SettingsChanged, is_dry_run: bool) -> String {
    if changed.is_empty() {
        return "unchanged".to_owned();
    }
    let servers = enumerate(tried);
    let mut lines = Vec::new();
    if tasks.contains(&TrialTask::UseDestination) {
        lines.push(format!("{servers} can write to the backup destination."));
    }
    if tasks.contains(&TrialTask::SendMessage) {
        lines.push(format!("A test message was delivered from {servers}."));
    }
    if !down.is_empty() {
        lines.push(format!("Not tried on a server that is down: {}.", enumerate(down)));
    }
    lines.push(format!("{}: {}", if is_dry_run { "would change" } else { "changed" }, changed.join(", ")));
    lines.join("\n")
}

fn describe_settings(ClusterSettings { source, settings }: &ClusterSettings) -> String {
    if *source == SettingsSource::Files {
        return "Each server uses its /etc/konsul/backup.conf until `konsulctl upgrade finalize`, which imports it."
            .to_owned();
    }
    if settings.is_empty() {
        return "no settings: backups stay on the servers, and no notification is sent; see `konsulctl settings set --help`".to_owned();
    }
    let label = |setting: &ShownSetting| match setting.host.as_str() {
        "" => setting.name.clone(),
        host => format!("{} on {host}", setting.name),
    };
    let labels: Vec<String> = settings.iter().map(label).collect();
    let values = settings.iter().map(|setting| setting.value.clone().unwrap_or_else(|| "(secret)".to_owned()));
    output::format_fields(&labels.iter().map(String::as_str).zip(values).collect::<Vec<_>>())
}
