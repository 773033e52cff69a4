//! The settings that a cluster stores once for all of its servers: backups, notifications and the web proxy.
//!
//! Types that can contain secrets have no `Debug`.

use crate::archive::{BackupDestination, DEFAULT_DESTINATION};
use crate::text::hex;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use std::collections::BTreeMap;

/// The backup destination.
pub const BACKUP_TO: &str = "backup.to";
/// The URL of the object store.
pub const BACKUP_ENDPOINT: &str = "backup.endpoint";
/// The region of the bucket.
pub const BACKUP_REGION: &str = "backup.region";
/// The keys of the bucket, as `KEY_ID:SECRET`.
pub const BACKUP_CREDENTIALS: &str = "backup.credentials";
/// Further `AWS_` variables, as `NAME=VALUE` with spaces between them.
pub const BACKUP_S3_OPTIONS: &str = "backup.s3_options";
/// The public keys for which backups are encrypted, with commas between them, or [`NO_RECIPIENT`].
pub const BACKUP_RECIPIENT: &str = "backup.recipient";
/// The retention of archives.
pub const BACKUP_KEEP: &str = "backup.keep";
/// The retention of the archived log.
pub const BACKUP_LOG_KEEP: &str = "backup.log_keep";
/// Further options of the daily backup.
pub const BACKUP_SAVE_OPTIONS: &str = "backup.save_options";
/// Further options of the service that archives the log.
pub const BACKUP_LOG_OPTIONS: &str = "backup.log_options";
/// Further options of the weekly test.
pub const BACKUP_VERIFY_OPTIONS: &str = "backup.verify_options";
/// The receiver of notifications.
pub const NOTIFY_TO: &str = "notify.to";
/// The body that the webhook expects.
pub const NOTIFY_FORMAT: &str = "notify.format";
/// How long a problem must last before it is sent.
pub const NOTIFY_AFTER: &str = "notify.after";
/// The beginning of links to runbooks.
pub const NOTIFY_RUNBOOK_HOST: &str = "notify.runbook_host";
/// The web proxy.
pub const PROXY_URL: &str = "proxy.url";
/// The hosts that are reached without the proxy.
pub const PROXY_EXCEPT: &str = "proxy.except";

/// The names of all settings.
#[rustfmt::skip]
pub const NAMES: [&str; 17] = [
    BACKUP_TO, BACKUP_ENDPOINT, BACKUP_REGION, BACKUP_CREDENTIALS, BACKUP_S3_OPTIONS, BACKUP_RECIPIENT, BACKUP_KEEP, BACKUP_LOG_KEEP,
    BACKUP_SAVE_OPTIONS, BACKUP_LOG_OPTIONS, BACKUP_VERIFY_OPTIONS, NOTIFY_TO, NOTIFY_FORMAT, NOTIFY_AFTER, NOTIFY_RUNBOOK_HOST,
    PROXY_URL, PROXY_EXCEPT,
];
/// The settings that say how to reach a destination. A host with its own destination inherits none of them.
pub const DESTINATION_NAMES: [&str; 5] =
    [BACKUP_TO, BACKUP_ENDPOINT, BACKUP_REGION, BACKUP_CREDENTIALS, BACKUP_S3_OPTIONS];

/// The value of [`BACKUP_RECIPIENT`] with which an operator refuses encryption.
pub const NO_RECIPIENT: &str = "none";
/// The value of [`BACKUP_KEEP`] and [`BACKUP_LOG_KEEP`] that removes nothing.
pub const KEEP_ALL: &str = "all";
/// The largest value in bytes.
pub const VALUE_BYTES_MAX: usize = 4096;

/// Options that would redirect a job, or bypass another setting.
const RESERVED_OPTIONS: [&str; 5] = ["--to", "--newest", "--no-encryption", "--server", "--konsuld"];

/// Values by the names of their settings.
pub type SettingValues = BTreeMap<String, String>;

/// Returns whether this setting concerns backups.
pub fn is_about_backups(name: &str) -> bool {
    name.starts_with("backup.")
}

/// Returns whether this value is sealed in the state, and never shown.
pub fn is_secret(name: &str, value: &str) -> bool {
    match name {
        BACKUP_CREDENTIALS | BACKUP_S3_OPTIONS => true,
        NOTIFY_TO => !value.starts_with("mailto:"),
        PROXY_URL => value.contains('@'),
        _ => false,
    }
}

/// Returns why this is not the name of a setting. It quotes only a text that looks like a name, because another one may be a secret.
pub fn unknown_name_reason(name: &str) -> Option<String> {
    if NAMES.contains(&name) {
        return None;
    }
    let is_plain = name.len() <= 40 && name.bytes().all(|byte| byte.is_ascii_lowercase() || b"._-".contains(&byte));
    let quoted = if is_plain { format!("`{name}`") } else { "that".to_owned() };
    Some(format!("{quoted} is not a setting; the settings are {}", NAMES.join(", ")))
}

/// Returns why a setting cannot have this value, without quoting the value. The services of the voters check the rest when they try it.
pub fn invalid_reason(name: &str, value: &str) -> Option<String> {
    unknown_name_reason(name).or_else(|| Some(format!("{name} {}", value_fault(name, value)?)))
}

fn value_fault(name: &str, value: &str) -> Option<&'static str> {
    let is_url = |text: &str| text.starts_with("https://") || text.starts_with("http://");
    let (is_valid, fault) = match name {
        _ if value.trim().is_empty() => (false, "is empty; `konsulctl settings unset` removes a setting"),
        _ if value.len() > VALUE_BYTES_MAX => (false, "is longer than 4096 bytes"),
        _ if value.contains(char::is_control) => (false, "contains a line break or another control character"),
        _ if value.contains("AGE-SECRET-KEY-") => {
            (false, "contains a private key; name its public part, which `age-keygen -y` prints")
        }
        BACKUP_TO => (
            value.starts_with('/') || value.strip_prefix("s3://").is_some_and(|rest| !rest.contains(['@', ':'])),
            "is neither an absolute path nor an address like s3://bucket/prefix",
        ),
        BACKUP_ENDPOINT => (
            is_url(value) && !value.contains([' ', '@']),
            "is not a URL like https://s3.example.net, without a password",
        ),
        BACKUP_CREDENTIALS => (
            value.split_once(':').is_some_and(|(id, secret)| !id.is_empty() && !secret.is_empty()),
            "must have the form KEY_ID:SECRET",
        ),
        BACKUP_S3_OPTIONS => (
            value.split_whitespace().all(|word| word.starts_with("AWS_") && word.contains('=')),
            "must have the form AWS_NAME=VALUE, with spaces between several variables",
        ),
        BACKUP_RECIPIENT => (
            value == NO_RECIPIENT || (!recipients(value).is_empty() && recipients(value).into_iter().all(is_recipient)),
            "must be public keys of age (age1…) or SSH with commas between them, or `none`",
        ),
        BACKUP_SAVE_OPTIONS if value.contains("--recipient") => (false, "cannot name recipients; set backup.recipient"),
        BACKUP_KEEP | BACKUP_LOG_KEEP | BACKUP_SAVE_OPTIONS | BACKUP_LOG_OPTIONS | BACKUP_VERIFY_OPTIONS => (
            !value.replace(['"', '\'', '\\'], "").split([' ', '=']).any(|word| RESERVED_OPTIONS.contains(&word)),
            "cannot contain --to, --newest, --no-encryption, --server or --konsuld",
        ),
        NOTIFY_TO => (is_url(value) || value.starts_with("mailto:"), "must begin with https://, http:// or mailto:"),
        NOTIFY_FORMAT => (["json", "chat", "teams", "text"].contains(&value), "is not json, chat, teams or text"),
        _ => return None,
    };
    if is_valid { None } else { Some(fault) }
}

fn is_recipient(key: &str) -> bool {
    (key.starts_with("age1") || key.starts_with("ssh-")) && !key.contains(['\'', '\\'])
}

/// Returns the keys in a value of [`BACKUP_RECIPIENT`].
pub fn recipients(value: &str) -> Vec<&str> {
    value.split(',').map(str::trim).filter(|key| !key.is_empty() && *key != NO_RECIPIENT).collect()
}

/// Returns the short hash by which reports name a set of recipients, or an empty text without any.
pub fn recipients_hash(mut keys: Vec<&str>) -> String {
    keys.sort_unstable();
    keys.dedup();
    if keys.is_empty() { String::new() } else { hex(&Sha256::digest(keys.join("\n"))[..4]) }
}

/// Describes the destination that [`BACKUP_TO`] and [`BACKUP_RECIPIENT`] name, as the backup services report it.
pub fn destination(to: &str, recipient: Option<&str>) -> BackupDestination {
    BackupDestination {
        location: normalized_destination(to),
        encryption: recipients_hash(recipients(recipient.unwrap_or_default())),
    }
}

/// Returns the usual spelling of a destination.
pub fn normalized_destination(to: &str) -> String {
    match to.strip_prefix("s3://") {
        Some(rest) => match rest.split_once('/').map(|(bucket, prefix)| (bucket, prefix.trim_matches('/'))) {
            Some((bucket, "")) => format!("s3://{bucket}"),
            Some((bucket, prefix)) => format!("s3://{bucket}/{prefix}"),
            None => to.to_owned(),
        },
        None => std::path::Path::new(to).components().collect::<std::path::PathBuf>().display().to_string(),
    }
}

/// Returns whether an operator has to decide on encryption for this destination.
pub fn needs_recipient(to: &str) -> bool {
    normalized_destination(to) != DEFAULT_DESTINATION
}

/// Where the services take their settings from.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum SettingsSource {
    /// The cluster stores them.
    #[default]
    Cluster,
    /// Each server has them in `backup.conf`, because the upgrade from 1.1.0 is not finalized.
    Files,
}

/// `GET /v1/cluster/settings`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterSettings {
    /// Where the services take their settings from.
    pub source: SettingsSource,
    /// The settings that are set: first those of all servers, then those of single hosts.
    pub settings: Vec<ShownSetting>,
}

/// A setting without its secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShownSetting {
    /// The name of the setting.
    pub name: String,
    /// The value; `null`: it is a secret.
    pub value: Option<String>,
    /// Whether the value is a secret.
    pub secret: bool,
    /// The only server to which it applies; absent: all servers.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub host: String,
}

/// `PUT /v1/cluster/settings`.
#[derive(Clone, Default, Serialize)]
pub struct SettingsChange {
    /// The only server to which the change applies; empty: all servers.
    pub host: String,
    /// The new values.
    pub set: SettingValues,
    /// The settings to remove.
    pub unset: Vec<String>,
    /// Whether the servers only try the change.
    pub dry_run: bool,
}

/// The response to a change or an import.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SettingsChanged {
    /// The names of the settings that have changed, or would change in a dry run.
    pub changed: Vec<String>,
    /// The servers that have tried the change.
    pub tried: Vec<String>,
    /// What they have tried.
    pub tasks: Vec<TrialTask>,
    /// The servers that could not try it, because they are down. They use it when they return.
    pub down: Vec<String>,
}

/// What the cluster asks of a service on a server.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TrialTask {
    /// Write, list, read and delete a file in the backup destination.
    #[default]
    UseDestination,
    /// Check the settings of notifications without sending a message.
    CheckNotifications,
    /// Send a test message.
    SendMessage,
    /// Return the settings in the files of the host.
    ReadFiles,
}

impl TrialTask {
    /// Returns whether `konsul-notify.service` does it. Otherwise `konsul-settings.service` does.
    pub fn is_for_notifier(self) -> bool {
        matches!(self, Self::CheckNotifications | Self::SendMessage)
    }
}

/// The settings that apply to one server, with their secrets.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HostSettings {
    /// Where the services take their settings from.
    pub source: SettingsSource,
    /// The values.
    pub values: SettingValues,
    /// Whether this server has a destination of its own.
    pub own_copy: bool,
    /// The names of the secrets that this server cannot open.
    pub unreadable: Vec<String>,
    /// The fingerprints of the files that were imported.
    pub imported_files: Vec<String>,
}

/// `GET /v1/internal/settings/host`.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct HostSettingsResponse {
    /// The settings in force.
    pub settings: HostSettings,
    /// The change that this server has to try.
    pub trial: Option<TrialRequest>,
}

/// A change that waits for the services of a server.
#[derive(Clone, Serialize, Deserialize)]
pub struct TrialRequest {
    /// Identifies the trial.
    pub id: u64,
    /// The tasks that this server has not finished yet.
    pub tasks: Vec<TrialTask>,
    /// The settings to try.
    pub settings: HostSettings,
}

/// `PUT /v1/internal/settings/host`: the progress of a service with its task.
#[derive(Clone, Default, Serialize)]
pub struct TrialAnswer {
    /// The id of the trial.
    pub id: u64,
    /// Whether `konsul-notify.service` answers.
    pub notifier: bool,
    /// Whether the task has ended. Otherwise it has begun.
    pub done: bool,
    /// Why the task has failed; empty: it has not.
    pub error: String,
    /// For [`TrialTask::ReadFiles`]: the settings in the files.
    pub values: SettingValues,
    /// For that task: whether the files give this server a destination of its own.
    pub own_copy: bool,
    /// For that task: the fingerprint of `backup.conf`.
    pub fingerprint: String,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wrong_value_is_refused_without_being_quoted() {
        for (name, value) in [
            (BACKUP_TO, "xyzzy/backups"),
            (BACKUP_TO, "s3://id:xyzzy@bucket"),
            (BACKUP_ENDPOINT, "https://id:xyzzy@s3.example.net"),
            (BACKUP_CREDENTIALS, "xyzzy"),
            (BACKUP_RECIPIENT, "AGE-SECRET-KEY-1xyzzy"),
            (BACKUP_RECIPIENT, "age1a,xyzzy"),
            (BACKUP_RECIPIENT, ","),
            (BACKUP_SAVE_OPTIONS, "--to=/xyzzy"),
            (BACKUP_LOG_OPTIONS, "'--no-encryption'"),
            (BACKUP_KEEP, " "),
            (NOTIFY_TO, "hooks.example.net/xyzzy"),
            (NOTIFY_AFTER, "5m\nxyzzy"),
            (NOTIFY_AFTER, &"x".repeat(VALUE_BYTES_MAX + 1)),
            ("https://example.net/xyzzy", "a"),
        ] {
            let reason = invalid_reason(name, value).unwrap_or_else(|| panic!("{name}={value} was accepted"));
            assert!(!reason.contains("xyzzy"), "{reason}");
        }
        assert_eq!(invalid_reason(BACKUP_RECIPIENT, "age1a, ssh-ed25519 AAAA"), None);
    }

    #[test]
    fn all_spellings_of_a_destination_have_one_name() {
        for (spelling, usual) in [("s3://b/", "s3://b"), ("s3://b//a/", "s3://b/a"), ("/mnt//a/./", "/mnt/a")] {
            assert_eq!(normalized_destination(spelling), usual);
        }
    }
}
