//! The settings of notifications. The address of a webhook is a secret: it is never
//! printed, and no option has it, because every user of the host can read command lines.

use crate::{
    backup_conf::{
        BackupConf, ENV_NOTIFY_AFTER as AFTER, ENV_NOTIFY_FORMAT as FORMAT, ENV_NOTIFY_RUNBOOK_HOST as RUNBOOK_HOST,
        ENV_NOTIFY_TO as TO,
    },
    exit::usage_error,
    format::duration,
};
use hyper::Uri;
use konsul_api::text::hex;
use konsul_net::WebProxy;
use sha2::{Digest as _, Sha256};
use std::time::Duration;

/// As most alerts for the same problems.
const DEFAULT_ALERT_DELAY: Duration = Duration::from_secs(300);
/// As in the alerts.
const DEFAULT_RUNBOOK_HOST: &str = "http://localhost:8500";

/// The body that a webhook expects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WebhookFormat {
    Json,
    Chat,
    Teams,
    Text,
}

/// The receiver of the messages. It has no `Debug`, because the address of a webhook is a secret.
pub(super) enum Receiver {
    Webhook(Uri),
    Mail(String),
}

pub(crate) struct Settings {
    pub(super) receiver: Receiver,
    pub(super) proxy: WebProxy,
    pub(super) format: WebhookFormat,
    pub(super) alert_delay: Duration,
    /// The beginning of links to runbooks.
    pub(super) runbook_host: String,
    /// Lets two processes compare their settings.
    pub(super) checksum: String,
}

impl Settings {
    /// Returns `None` if there is no receiver.
    pub(crate) fn from_conf(conf: &BackupConf) -> anyhow::Result<Option<Self>> {
        let value = |name: &str| conf.value(name).filter(|value| !value.is_empty());
        let format = match value(FORMAT) {
            None | Some("json") => WebhookFormat::Json,
            Some("chat") => WebhookFormat::Chat,
            Some("teams") => WebhookFormat::Teams,
            Some("text") => WebhookFormat::Text,
            Some(other) => return Err(usage_error(format!("{FORMAT}={other} is not json, chat, teams or text"))),
        };
        let alert_delay = match value(AFTER) {
            Some(text) => duration::parse(text).map_err(|error| usage_error(format!("{AFTER}: {error}")))?,
            None => DEFAULT_ALERT_DELAY,
        };
        let runbook_host = value(RUNBOOK_HOST).unwrap_or(DEFAULT_RUNBOOK_HOST).trim_end_matches('/');
        // People copy the address of the web page from their browser.
        let runbook_host = runbook_host.strip_suffix("/ui").unwrap_or(runbook_host).to_owned();
        if !runbook_host.parse::<Uri>().is_ok_and(|uri| matches!(uri.scheme_str(), Some("http" | "https"))) {
            return Err(usage_error(format!(
                "{RUNBOOK_HOST}={runbook_host} is not an address such as https://n1:8501"
            )));
        }
        let Some(to) = value(TO) else { return Ok(None) };
        let compared = format!("{to} {format:?} {alert_delay:?} {runbook_host} {}", conf.proxy_text());
        let checksum = hex(&Sha256::digest(compared));
        Ok(Some(Self {
            receiver: Receiver::parse(to)?,
            proxy: conf.web_proxy()?,
            format,
            alert_delay,
            runbook_host,
            checksum,
        }))
    }
}

impl Receiver {
    pub(crate) fn parse(text: &str) -> anyhow::Result<Self> {
        let wrong = |why: &str| usage_error(format!("{TO} {why}"));
        if let Some(to) = text.strip_prefix("mailto:") {
            // sendmail would take the parts that a mailto: link may also have, such as ?subject=, for the name of the mailbox.
            let is_odd = |c: char| c.is_control() || c.is_whitespace() || matches!(c, '?' | '%');
            let is_address = to.contains('@') && !to.contains(is_odd);
            return if is_address {
                Ok(Self::Mail(to.to_owned()))
            } else {
                Err(wrong("needs a plain address after mailto:, without ? and %"))
            };
        }
        let beginning = "must begin with https://, http:// or mailto:";
        let why_invalid = if text.contains("://") { "is not a valid address" } else { beginning };
        let uri: Uri = text.parse().map_err(|_| wrong(why_invalid))?;
        if !matches!(uri.scheme_str(), Some("http" | "https")) || uri.host().is_none_or(str::is_empty) {
            return Err(wrong(beginning));
        }
        if uri.authority().is_some_and(|authority| authority.as_str().contains('@')) {
            return Err(wrong("contains a user name, which is not supported"));
        }
        Ok(Self::Webhook(uri))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_settings(file: &str) -> Result<Option<Settings>, String> {
        Settings::from_conf(&BackupConf::parse(file.as_bytes())).map_err(|error| error.to_string())
    }

    #[test]
    fn settings_are_read_as_systemd_reads_them() {
        assert!(parse_settings("#KONSUL_NOTIFY_TO=https://x\n").expect("settings").is_none());
        let file = "KONSUL_BACKUP_TO=/b\nKONSUL_NOTIFY_TO=\"https://hooks.example.net/s/abc?d=e\"\nKONSUL_NOTIFY_FORMAT=chat\n";
        let settings = parse_settings(file).expect("settings").expect("a receiver");
        let Receiver::Webhook(uri) = settings.receiver else { panic!("a webhook") };
        assert_eq!(
            (uri.to_string().as_str(), settings.format),
            ("https://hooks.example.net/s/abc?d=e", WebhookFormat::Chat)
        );
        assert_eq!(settings.alert_delay, DEFAULT_ALERT_DELAY);
        let mail =
            parse_settings("KONSUL_NOTIFY_TO=mailto:ops@example.net\nKONSUL_NOTIFY_AFTER=90s").expect("settings");
        let mail = mail.expect("a receiver");
        assert!(matches!(mail.receiver, Receiver::Mail(to) if to == "ops@example.net"));
        assert_eq!(mail.alert_delay, Duration::from_secs(90));
    }

    #[test]
    fn errors_do_not_reveal_the_receiver_address() {
        for to in [
            "ftp://h/secret",
            "https://u:secret@h/",
            "https:// secret",
            "mailto:secret",
            "mailto:secret@h?subject=a",
            "/secret",
            "https://",
        ] {
            let error =
                parse_settings(&format!("KONSUL_NOTIFY_TO={to}")).err().unwrap_or_else(|| panic!("{to} was accepted"));
            assert!(error.starts_with("KONSUL_NOTIFY_TO ") && !error.contains("secret"), "{error}");
        }
        for to in ["127.0.0.1:9000/x", "hooks.example.net", "hooks.example.net/x"] {
            let error = parse_settings(&format!("KONSUL_NOTIFY_TO={to}")).err();
            assert_eq!(error.as_deref(), Some("KONSUL_NOTIFY_TO must begin with https://, http:// or mailto:"), "{to}");
        }
        assert!(parse_settings("KONSUL_NOTIFY_TO=https://h\nKONSUL_NOTIFY_FORMAT=xml").is_err());
        assert!(parse_settings("KONSUL_NOTIFY_TO=https://h\nKONSUL_NOTIFY_AFTER=5").is_err());
        assert!(parse_settings("KONSUL_NOTIFY_TO=https://h\nKONSUL_NOTIFY_RUNBOOK_HOST=n1:8501").is_err());
        let copied = parse_settings("KONSUL_NOTIFY_TO=https://h\nKONSUL_NOTIFY_RUNBOOK_HOST=https://n1:8501/ui/");
        assert_eq!(copied.unwrap().unwrap().runbook_host, "https://n1:8501");
    }
}
