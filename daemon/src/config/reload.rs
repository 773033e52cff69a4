//! Reads the configuration again, and separates the keys that may change while the node runs from those that need a restart.

use super::{Args, Config, ConfigError, DEFAULT_CONFIG_PATH, MergedLayers, Problem, Settings};
use super::{keys, print, read_layers, shared};
use crate::problems::SharedSetting;
use konsul_api::settings::{PROXY_EXCEPT, PROXY_URL, SettingValues};
use std::path::Path;

/// The configuration in force, and its sources.
#[derive(Debug, Clone)]
pub struct LoadedConfig {
    config: Config,
    args: Args,
    settings: Settings,
    warnings: Vec<Problem>,
}

/// The result of reading the configuration again. It is not in force yet.
#[derive(Debug)]
pub struct ReloadPlan {
    /// The new configuration. Keys that cannot change while the node runs have their previous values.
    pub new_config: LoadedConfig,
    /// Keys that change now.
    pub changed_keys: Vec<&'static str>,
    /// Keys that were changed, but keep their previous values until a restart.
    pub keys_needing_restart: Vec<&'static str>,
}

impl LoadedConfig {
    /// Reads the file, the environment of the process and the flags.
    pub fn load(args: &Args) -> Result<LoadedConfig, ConfigError> {
        let mut layers = read_layers(args)?;
        layers.preserve_member_name(None);
        LoadedConfig::from_layers(args, layers)
    }

    fn from_layers(args: &Args, layers: MergedLayers) -> Result<LoadedConfig, ConfigError> {
        let config = layers.build().map_err(|problems| ConfigError::Invalid { problems })?;
        Ok(LoadedConfig { config, args: args.clone(), settings: layers.settings, warnings: layers.warnings })
    }

    /// Returns ignored settings and settings that may have an unexpected effect. They do not prevent a start.
    pub fn warnings(&self) -> &[Problem] {
        &self.warnings
    }

    /// Returns the configuration in the form of the file, each value with its source.
    pub fn render(&self) -> String {
        print::render(&self.settings)
    }

    /// Returns the configuration in force.
    pub fn config(&self) -> &Config {
        &self.config
    }

    /// Returns the settings in force that should be equal on all voters.
    pub(crate) fn shared_settings(&self) -> Vec<SharedSetting> {
        shared::shared_settings(&self.settings)
    }

    /// Returns the section `[proxy]` in the form of the stored settings that replace it.
    pub fn web_proxy(&self) -> SettingValues {
        let url = self.settings.get(&keys::PROXY_URL).unwrap_or_default();
        let except = self.settings.get(&keys::PROXY_NO_PROXY).join(",");
        let values = [(PROXY_URL.to_owned(), url), (PROXY_EXCEPT.to_owned(), except)];
        values.into_iter().filter(|(_, value)| !value.is_empty()).collect()
    }

    /// Returns the path of the file, which need not exist.
    pub fn path(&self) -> &Path {
        self.args.config.as_deref().unwrap_or_else(|| Path::new(DEFAULT_CONFIG_PATH))
    }

    /// Reads everything again, and returns the keys whose values are not in force. An invalid configuration has none.
    pub fn unapplied_keys(&self) -> Vec<&'static str> {
        let Ok(mut layers) = read_layers(&self.args) else { return Vec::new() };
        layers.preserve_member_name(Some(&self.config.node.name));
        if layers.build().is_err() {
            return Vec::new();
        }
        self.settings.differing_keys(&layers.settings).into_iter().map(|key| key.path).collect()
    }

    /// Reads everything again. Two configurations must be valid: the new one as it is written, and the one that is in force until
    /// the restart, in which some keys have their previous values.
    pub fn reread(&self) -> Result<ReloadPlan, ConfigError> {
        let mut layers = read_layers(&self.args)?;
        layers.preserve_member_name(Some(&self.config.node.name));
        self.plan_reload(layers)
    }

    /// Sorts the changed keys into those that apply now and those that need a restart, which keep their present values. The settings are
    /// validated twice: as they were written, and as the mix of old and new values that will be in force.
    fn plan_reload(&self, mut layers: MergedLayers) -> Result<ReloadPlan, ConfigError> {
        layers.build().map_err(|problems| ConfigError::Invalid { problems })?;
        let mut changed_keys = Vec::new();
        let mut keys_needing_restart = Vec::new();
        for key in self.settings.differing_keys(&layers.settings) {
            // Adding or removing the certificate files changes how the node connects to others, which needs a restart.
            let is_added_or_removed = self.settings.value(key).is_none() || layers.settings.value(key).is_none();
            let changes_transport = key.path.starts_with("tls.") && is_added_or_removed;
            if key.is_reloadable && !changes_transport {
                changed_keys.push(key.path);
            } else {
                keys_needing_restart.push(key.path);
                layers.settings.copy_value_from(key, &self.settings);
            }
        }
        debug_assert!(
            self.settings.differing_keys(&layers.settings).iter().all(|key| changed_keys.contains(&key.path)),
            "a reload changes no key that it does not apply"
        );
        let config = layers.build().map_err(|problems| ConfigError::Invalid {
            problems: problems
                .into_iter()
                .map(|problem| Problem::with_pending_restart_note(problem, &keys_needing_restart))
                .collect(),
        })?;
        let new_config =
            LoadedConfig { config, args: self.args.clone(), settings: layers.settings, warnings: layers.warnings };
        Ok(ReloadPlan { new_config, changed_keys, keys_needing_restart })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{UnparsedLayers, merge_layers};
    use clap::Parser;

    fn read(text: &str) -> (Args, MergedLayers) {
        let args = Args::try_parse_from(["konsuld"]).unwrap();
        let file = Some((Path::new("/etc/konsul/konsul.toml"), text));
        let (env_variables, credentials) = (Vec::new(), Vec::new());
        let found =
            merge_layers(UnparsedLayers { file, env_variables, credentials, args: &args, host_name: "host-7".into() });
        (args, found)
    }

    fn load(text: &str) -> LoadedConfig {
        let (args, layers) = read(text);
        LoadedConfig::from_layers(&args, layers).unwrap()
    }

    #[test]
    fn a_reload_applies_reloadable_keys_and_reports_the_others_as_pending() {
        let before = load("[log]\nlevel = \"info\"\n[http]\nvalue_bytes_max = \"1KiB\"\n");
        let text = "[log]\nlevel = \"debug\"\n[http]\nvalue_bytes_max = \"2KiB\"\ndatacenter = \"dc2\"\n[raft]\ntiming = \"wan\"\n";
        let again = before.plan_reload(read(text).1).unwrap();
        assert_eq!(again.changed_keys, ["http.value_bytes_max", "log.level"]);
        assert_eq!(again.keys_needing_restart, ["raft.timing", "http.datacenter"]);
        let config = again.new_config.config();
        assert_eq!((config.log.filter.to_string().as_str(), config.http.limits.value_bytes_max), ("debug", 2048));
        assert_eq!(config.http.datacenter, "dc1");
        assert_eq!(config.raft, before.config().raft);
        // The key is still pending at the next reload, until its change is reverted.
        let third = again.new_config.plan_reload(read(text).1).unwrap();
        assert_eq!((third.changed_keys, third.keys_needing_restart.len()), (vec![], 2));
        let back = again.new_config.plan_reload(read("[log]\nlevel = \"debug\"\n").1).unwrap();
        assert_eq!((back.changed_keys, back.keys_needing_restart.len()), (vec!["http.value_bytes_max"], 0));
    }

    #[test]
    fn a_reload_that_conflicts_with_a_restart_only_key_is_refused_and_names_that_key() {
        let before = load("");
        let text =
            "[raft]\ninflight_bytes_max = \"1GiB\"\n[http]\nvalue_bytes_max = \"64MiB\"\ntxn_bytes_max = \"64MiB\"\n";
        assert_eq!(before.plan_reload(read(text).1).unwrap().changed_keys.len(), 2, "64 MiB fit what is in force");
        let small = load("[raft]\ninflight_bytes_max = \"1MiB\"\n");
        let error = small.plan_reload(read(text).1).unwrap_err().to_string();
        assert!(error.contains("`http.value_bytes_max` is 64MiB"), "{error}");
        assert!(error.contains("as long as raft.inflight_bytes_max does not change, until a restart"), "{error}");
    }

    #[test]
    fn optional_keys_are_set_and_removed_without_a_restart() {
        let text = "[http]\nbuffer_bytes_max = \"256MiB\"\ndefault_token_file = \"/t\"\n";
        for (before, after) in [("", text), (text, "")] {
            let again = load(before).plan_reload(read(after).1).unwrap();
            assert_eq!(again.changed_keys, ["http.buffer_bytes_max", "http.default_token_file"]);
        }
    }

    #[test]
    fn a_reload_replaces_certificate_files_but_cannot_add_them() {
        let files =
            |n: u8| format!("[tls]\ncert_file = \"/t/{n}.pem\"\nkey_file = \"/t/{n}.key\"\nca_file = \"/t/ca.pem\"\n");
        let exchanged = load(&files(1)).plan_reload(read(&files(2)).1).unwrap();
        assert_eq!(exchanged.changed_keys, ["tls.cert_file", "tls.key_file"]);
        let introduced = load("").plan_reload(read(&files(1)).1).unwrap();
        assert_eq!(introduced.keys_needing_restart, ["tls.cert_file", "tls.key_file", "tls.ca_file"]);
        assert_eq!(introduced.new_config.config().tls.files, None);
    }
}
