//! Converts between the settings that the cluster stores and the variables of `backup.conf`.

use super::{
    BackupConf, ENV_ARCHIVE_KEEP, ENV_ARCHIVE_OPTIONS, ENV_BACKUP_KEEP, ENV_BACKUP_OPTIONS, ENV_BACKUP_OWN_COPY,
    ENV_BACKUP_TO, ENV_NOTIFY_AFTER, ENV_NOTIFY_FORMAT, ENV_NOTIFY_RUNBOOK_HOST, ENV_NOTIFY_TO, ENV_VERIFY_OPTIONS,
    proxy_variable_position, s3_config_key,
};
use anyhow::{Context as _, ensure};
use konsul_api::settings::{self, HostSettings, KEEP_ALL, SettingValues};
use object_store::aws::AmazonS3ConfigKey;
use std::{collections::BTreeMap, fs};

/// The settings whose value is that of one variable.
const VARIABLE_BY_SETTING: [(&str, &str); 12] = [
    (settings::BACKUP_TO, ENV_BACKUP_TO),
    (settings::BACKUP_ENDPOINT, "AWS_ENDPOINT_URL"),
    (settings::BACKUP_REGION, "AWS_REGION"),
    (settings::BACKUP_KEEP, ENV_BACKUP_KEEP),
    (settings::BACKUP_LOG_KEEP, ENV_ARCHIVE_KEEP),
    (settings::BACKUP_SAVE_OPTIONS, ENV_BACKUP_OPTIONS),
    (settings::BACKUP_LOG_OPTIONS, ENV_ARCHIVE_OPTIONS),
    (settings::BACKUP_VERIFY_OPTIONS, ENV_VERIFY_OPTIONS),
    (settings::NOTIFY_TO, ENV_NOTIFY_TO),
    (settings::NOTIFY_FORMAT, ENV_NOTIFY_FORMAT),
    (settings::NOTIFY_AFTER, ENV_NOTIFY_AFTER),
    (settings::NOTIFY_RUNBOOK_HOST, ENV_NOTIFY_RUNBOOK_HOST),
];
const ENV_KEY_ID: &str = "AWS_ACCESS_KEY_ID";
const ENV_SECRET_KEY: &str = "AWS_SECRET_ACCESS_KEY";
/// An empty value of these variables keeps everything.
const RETENTION_VARIABLES: [&str; 2] = [ENV_BACKUP_KEEP, ENV_ARCHIVE_KEEP];

/// Returns whether a stored setting replaces this variable. The others describe one host, such as `SSL_CERT_FILE` or its role at AWS.
pub(crate) fn is_cluster_variable(name: &str) -> bool {
    name == ENV_BACKUP_OWN_COPY
        || VARIABLE_BY_SETTING.iter().any(|(_, variable)| *variable == name)
        || proxy_variable_position(name).is_some()
        || ["AWS_PROXY_URL", "AWS_PROXY_EXCLUDES"].contains(&name)
        || s3_config_key(name).is_some_and(|key| !is_about_host_role(key))
}

fn is_about_host_role(key: AmazonS3ConfigKey) -> bool {
    let name = key.as_ref();
    ["metadata", "imds", "container", "web_identity", "role", "sts"].iter().any(|part| name.contains(part))
}

/// Returns the variables that stand for these settings.
pub(super) fn to_variables(stored: &HostSettings) -> BTreeMap<String, String> {
    let value = |name: &str| stored.values.get(name).map(String::as_str);
    let mut variables = BTreeMap::new();
    let mut set = |name: &str, value: &str| drop(variables.insert(name.to_owned(), value.to_owned()));
    let s3_options = value(settings::BACKUP_S3_OPTIONS).unwrap_or_default();
    for (name, value) in s3_options.split_whitespace().filter_map(|word| word.split_once('=')) {
        set(name, value);
    }
    for (setting, variable) in VARIABLE_BY_SETTING {
        match value(setting) {
            Some(KEEP_ALL) if RETENTION_VARIABLES.contains(&variable) => set(variable, ""),
            Some(value) => set(variable, value),
            None => {}
        }
    }
    let recipients = settings::recipients(value(settings::BACKUP_RECIPIENT).unwrap_or_default());
    if !recipients.is_empty() {
        let options = value(settings::BACKUP_SAVE_OPTIONS).unwrap_or_default();
        set(ENV_BACKUP_OPTIONS, &format!("--recipient '{}' {options}", recipients.join("' --recipient '")));
    }
    if let Some((key_id, secret)) = value(settings::BACKUP_CREDENTIALS).and_then(|keys| keys.split_once(':')) {
        set(ENV_KEY_ID, key_id);
        set(ENV_SECRET_KEY, secret);
    }
    if stored.own_copy {
        set(ENV_BACKUP_OWN_COPY, "yes");
    }
    variables
}

/// Replaces the names of variables in a message by those of their settings.
pub(super) fn with_setting_names(text: &str) -> String {
    VARIABLE_BY_SETTING.iter().fold(text.to_owned(), |text, (setting, variable)| text.replace(variable, setting))
}

impl BackupConf {
    /// Returns the settings that have the same effect as these variables.
    pub(crate) fn to_settings(&self) -> anyhow::Result<SettingValues> {
        let mut rest: BTreeMap<&str, &str> = self.cluster_variables().collect();
        let mut values = SettingValues::new();
        let mut set = |name: &str, value: &str| {
            if !value.is_empty() {
                values.insert(name.to_owned(), value.to_owned());
            }
        };
        rest.remove(ENV_BACKUP_OPTIONS);
        let (recipients, options) = split_recipients(self.options(ENV_BACKUP_OPTIONS))?;
        set(settings::BACKUP_RECIPIENT, &recipients.join(","));
        set(settings::BACKUP_SAVE_OPTIONS, &options.join(" "));
        for (setting, variable) in VARIABLE_BY_SETTING {
            match rest.remove(variable) {
                Some("") if RETENTION_VARIABLES.contains(&variable) => set(setting, KEEP_ALL),
                Some(to) if variable == ENV_BACKUP_TO => set(setting, &settings::normalized_destination(to)),
                Some(value) => set(setting, value),
                None => {}
            }
        }
        if let Some(key_id) = rest.remove(ENV_KEY_ID) {
            set(settings::BACKUP_CREDENTIALS, &format!("{key_id}:{}", rest.remove(ENV_SECRET_KEY).unwrap_or_default()));
        }
        let [for_http, for_https, no_proxy] = &self.proxy_values;
        let mut urls = vec![for_https.as_str(), for_http, rest.remove("AWS_PROXY_URL").unwrap_or_default()];
        urls.retain(|url| !url.is_empty());
        urls.dedup();
        ensure!(urls.len() <= 1, "it names several web proxies, but the cluster stores one");
        set(settings::PROXY_URL, urls.first().unwrap_or(&""));
        set(settings::PROXY_EXCEPT, rest.remove("AWS_PROXY_EXCLUDES").unwrap_or(no_proxy));
        let others = rest.iter().filter(|(name, _)| name.starts_with("AWS_"));
        set(
            settings::BACKUP_S3_OPTIONS,
            &others.map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>().join(" "),
        );
        Ok(values)
    }
}

/// Separates the recipients, also those in files, from the other options of the daily backup.
fn split_recipients(words: Vec<String>) -> anyhow::Result<(Vec<String>, Vec<String>)> {
    let mut lines = String::new();
    let mut options = Vec::new();
    let mut words = words.into_iter();
    while let Some(word) = words.next() {
        let (name, attached) = word.split_once('=').map_or((word.as_str(), None), |(name, value)| (name, Some(value)));
        let mut value = || attached.map(str::to_owned).or_else(|| words.next()).unwrap_or_default();
        match name {
            "--recipient" => lines.push_str(&value()),
            "--recipients-file" => {
                let path = value();
                lines.push_str(&fs::read_to_string(&path).with_context(|| format!("read {path}"))?);
            }
            "--no-encryption" => lines.push_str(settings::NO_RECIPIENT),
            _ if word.contains(' ') => options.push(format!("'{word}'")),
            _ => options.push(word),
        }
        lines.push('\n');
    }
    Ok((recipients_in(&lines), options))
}

/// Returns the public keys in a file of recipients, without comments.
pub(crate) fn recipients_in(text: &str) -> Vec<String> {
    let keys = text
        .trim_start_matches('\u{feff}')
        .lines()
        .map(str::trim)
        .filter(|line| !line.is_empty() && !line.starts_with('#'));
    keys.map(|key| key.split_whitespace().take(2).collect::<Vec<_>>().join(" ")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = "KONSUL_BACKUP_TO=s3://b/k/\nAWS_REGION=eu\nAWS_ACCESS_KEY_ID=id\nAWS_SECRET_ACCESS_KEY=a:b\n\
        AWS_VIRTUAL_HOSTED_STYLE_REQUEST=true\nKONSUL_ARCHIVE_KEEP=\nSSL_CERT_FILE=/ca\nAWS_ROLE_ARN=r\nhttps_proxy=http://p:1\n\
        KONSUL_BACKUP_OPTIONS=--recipient=age1a --timeout 5m --recipient 'ssh-ed25519 AAAA ben'\n";

    #[test]
    fn an_imported_file_has_the_same_effect_and_leaves_out_what_describes_its_host() {
        let values = BackupConf::parse(FILE.as_bytes()).to_settings().unwrap();
        assert!(values.iter().all(|(name, value)| settings::invalid_reason(name, value).is_none()));
        assert_eq!(values[settings::PROXY_URL], "http://p:1");
        let variables = to_variables(&HostSettings { values, ..HostSettings::default() });
        let lines: Vec<String> = variables.iter().map(|(name, value)| format!("{name}={value}")).collect();
        let expected = [
            "AWS_ACCESS_KEY_ID=id",
            "AWS_REGION=eu",
            "AWS_SECRET_ACCESS_KEY=a:b",
            "AWS_VIRTUAL_HOSTED_STYLE_REQUEST=true",
            "KONSUL_ARCHIVE_KEEP=",
            "KONSUL_BACKUP_OPTIONS=--recipient 'age1a' --recipient 'ssh-ed25519 AAAA' --timeout 5m",
            "KONSUL_BACKUP_TO=s3://b/k",
        ];
        assert_eq!(lines, expected);
    }

    #[test]
    fn a_file_neither_overrides_nor_completes_stored_settings_and_is_reported_unless_it_was_imported() {
        let file = || BackupConf::parse(FILE.as_bytes());
        let mut stored = HostSettings::default();
        stored.values.insert(settings::BACKUP_TO.to_owned(), "/stored".to_owned());
        let conf = file().with_stored(&stored);
        let values = [ENV_BACKUP_TO, "AWS_REGION", "SSL_CERT_FILE"].map(|name| conf.value(name));
        assert_eq!(values, [Some("/stored"), None, Some("/ca")]);
        assert!(conf.web_proxy().unwrap() == konsul_net::WebProxy::default());
        assert!(matches!(conf.mistakes.as_slice(), [one] if one.contains("settings import")), "{:?}", conf.mistakes);
        stored.imported_files.push(file().fingerprint());
        assert_eq!(file().with_stored(&stored).mistakes, [""; 0]);
    }

    #[test]
    fn two_different_proxies_are_not_imported() {
        assert!(BackupConf::parse(b"HTTPS_PROXY=http://a:1\nAWS_PROXY_URL=http://b:1").to_settings().is_err());
    }
}
