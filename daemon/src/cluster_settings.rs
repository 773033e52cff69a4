//! The record with the cluster's settings for backups, notifications and the web proxy.
//!
//! It is no key, because keys are exported and restored. A restore into a running cluster ignores it, and a restore on an empty host clears
//! it, so a copy of a cluster never writes to the bucket of the original, and never notifies its operators.
//!
//! Configuration files cannot override these settings. Their secrets are stored encrypted, and can be read only through a server's admin
//! socket. `http::routes::settings` lets the services of every voter test a change before it is stored.

use konsul_api::archive::BackupDestination;
use konsul_api::settings::{self, BACKUP_RECIPIENT, BACKUP_TO, DESTINATION_NAMES, SettingsSource};
use konsul_state::{StateError, VERSION_OF_SAFE_DEFAULTS, View, decode_versioned, encode_versioned, fields};

pub(crate) const RECORD_KEY: &[u8] = b"settings";
/// The record of a change that the servers are trying.
pub(crate) const TRIAL_RECORD_KEY: &[u8] = b"settings-trial";
const RECORD_VERSION: u8 = 1;
/// The host of a setting that applies to all servers.
pub(crate) const ALL_HOSTS: &str = "";

/// One setting. Exactly one of `value` and `sealed` is not empty.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct StoredSetting {
    pub(crate) host: String,
    pub(crate) name: String,
    pub(crate) value: String,
    pub(crate) sealed: Vec<u8>,
}

fields!(StoredSetting { host, name, value, sealed });

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct StoredSettings {
    /// Sorted by host and name.
    pub(crate) settings: Vec<StoredSetting>,
    /// The fingerprints of the files that were imported. A `backup.conf` with another one was changed in vain.
    pub(crate) imported_files: Vec<String>,
}

fields!(StoredSettings { settings, imported_files });

/// Returns where the services take their settings from.
pub(crate) fn source(view: &View) -> Result<SettingsSource, StateError> {
    let is_finalized = view.cluster_version()? >= VERSION_OF_SAFE_DEFAULTS;
    Ok(if is_finalized { SettingsSource::Cluster } else { SettingsSource::Files })
}

/// Returns whether the servers may send notifications. The cluster does not know what their files say.
pub(crate) fn may_have_receiver(view: &View) -> Result<bool, StateError> {
    Ok(source(view)? == SettingsSource::Files
        || StoredSettings::in_force(view)?.get(ALL_HOSTS, settings::NOTIFY_TO).is_some())
}

impl StoredSettings {
    /// Returns the settings in force. An import that no finalization has followed does not count.
    pub(crate) fn in_force(view: &View) -> Result<Self, StateError> {
        match (source(view)?, view.cluster_record(RECORD_KEY)?) {
            (SettingsSource::Cluster, Some((record, _))) if !record.is_empty() => {
                decode_versioned(RECORD_VERSION, "settings", record)
                    .map_err(|source| StateError::DamagedRecord { table: "records", source })
            }
            (SettingsSource::Cluster | SettingsSource::Files, _) => Ok(Self::default()),
        }
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        encode_versioned(RECORD_VERSION, self)
    }

    /// Returns the setting that was made for exactly this host.
    pub(crate) fn get(&self, host: &str, name: &str) -> Option<&StoredSetting> {
        self.settings.iter().find(|setting| setting.host == host && setting.name == name)
    }

    /// Returns whether the setting existed.
    pub(crate) fn remove(&mut self, host: &str, name: &str) -> bool {
        self.settings.extract_if(.., |setting| setting.host == host && setting.name == name).count() > 0
    }

    pub(crate) fn insert(&mut self, setting: StoredSetting) {
        self.remove(&setting.host, &setting.name);
        self.settings.push(setting);
        self.settings.sort_by(|a, b| (&a.host, &a.name).cmp(&(&b.host, &b.name)));
    }

    /// Returns whether this server saves to a destination of its own, as in a second site.
    pub(crate) fn has_own_copy(&self, host: &str) -> bool {
        host != ALL_HOSTS && self.get(host, BACKUP_TO).is_some()
    }

    /// Returns the setting that applies to this host: its own, or else that of all servers.
    pub(crate) fn effective(&self, host: &str, name: &str) -> Option<&StoredSetting> {
        let is_inherited = !(self.has_own_copy(host) && DESTINATION_NAMES.contains(&name));
        self.get(host, name).or_else(|| if is_inherited { self.get(ALL_HOSTS, name) } else { None })
    }

    /// Returns the value that applies to this host. That of a secret is empty.
    pub(crate) fn effective_value(&self, host: &str, name: &str) -> Option<&str> {
        self.effective(host, name).map(|setting| setting.value.as_str())
    }

    /// Returns the destination that an operator has chosen for the cluster.
    pub(crate) fn destination(&self) -> Option<BackupDestination> {
        let to = self.effective_value(ALL_HOSTS, BACKUP_TO)?;
        Some(settings::destination(to, self.effective_value(ALL_HOSTS, BACKUP_RECIPIENT)))
    }

    /// Returns the settings of destinations for which no operator has named a recipient or refused encryption.
    pub(crate) fn unconfirmed_plain_destinations(&self) -> impl Iterator<Item = &StoredSetting> {
        self.settings.iter().filter(|setting| {
            setting.name == BACKUP_TO
                && settings::needs_recipient(&setting.value)
                && self.effective(&setting.host, BACKUP_RECIPIENT).is_none()
        })
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use konsul_api::settings::BACKUP_ENDPOINT;

    /// Builds a record from rows of host, name and value.
    pub(crate) fn stored(rows: &[(&str, &str, &str)]) -> StoredSettings {
        let mut stored = StoredSettings::default();
        for (host, name, value) in rows {
            let [host, name, value] = [host, name, value].map(|text| (*text).to_owned());
            stored.insert(StoredSetting { host, name, value, sealed: Vec::new() });
        }
        stored
    }

    #[test]
    fn a_host_with_its_own_destination_inherits_the_recipient_but_not_the_store() {
        let stored = stored(&[
            ("", BACKUP_TO, "s3://a"),
            ("", BACKUP_ENDPOINT, "https://a"),
            ("", BACKUP_RECIPIENT, "age1a"),
            ("n4", BACKUP_TO, "s3://b"),
        ]);
        let values =
            |host| [BACKUP_TO, BACKUP_ENDPOINT, BACKUP_RECIPIENT].map(|name| stored.effective_value(host, name));
        assert_eq!(values("n1"), [Some("s3://a"), Some("https://a"), Some("age1a")]);
        assert_eq!(values("n4"), [Some("s3://b"), None, Some("age1a")]);
    }

    #[test]
    fn the_version_1_encoding_is_stable() {
        let record = StoredSettings { imported_files: vec!["f".to_owned()], ..stored(&[("h", "n", "v")]) };
        assert_eq!(record.encode(), b"\x01\x01\x01h\x01n\x01v\x00\x01\x01f");
    }
}
