//! Converts the services and checks in Consul's files into one file for Konsul: continuously before the switch, and at each reload after it.

use crate::{
    client::{ApiRequest, Client},
    format::json::{array_field, str_field},
    import::transfer,
    migration::{
        consul::{
            configuration::{self, ConfigSource},
            definitions,
        },
        effect_traits::Marker,
        host::{
            config::{konsul_toml::KonsulToml, validation},
            consul_placeholder,
            installation::ConsulInstallation,
            system::{self, ReadableBy},
        },
    },
};
use anyhow::{Context as _, bail, ensure};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::{Value, json};
use std::{
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
    fs::{self, Permissions},
    os::unix::fs::{PermissionsExt as _, chown},
    path::Path,
};
use tokio::{io::AsyncWriteExt as _, net::UnixListener};

pub(crate) const CONVERTED_SERVICES_PATH: &str = "/etc/konsul/services.d/from-consul.json";
/// The daemon connects to this socket at each request for a reload.
pub(crate) const RELOAD_SOCKET_PATH: &str = "/run/konsul/migrate.sock";
const LAST_CONVERSION_FILE: &str = "service-files.json";
const DEFINITION_LIST_FIELDS: [&str; 2] = ["services", "checks"];

/// The result of a conversion. The next one recognizes the operator's changes by it.
#[derive(Debug, Default, Serialize, Deserialize)]
struct ConversionRecord {
    written: Value,
    /// The other settings of Consul, by name.
    settings: BTreeMap<String, Vec<Value>>,
    /// The parts of definitions that stay behind.
    omitted: BTreeSet<String>,
}

impl ConversionRecord {
    fn from_config_sources(written: Value, documents: &[ConfigSource]) -> Self {
        let mut settings = BTreeMap::<_, Vec<_>>::new();
        for (name, value) in documents.iter().flat_map(|document| document.settings.iter().flatten()) {
            settings.entry(name.to_lowercase()).or_default().push(value.to_json());
        }
        settings.retain(|name, _| !["service", "check"].contains(&name.trim_end_matches('s')));
        Self { written, settings, omitted: definitions::services_file_losses(documents).collect() }
    }

    fn load_last() -> Option<Self> {
        read_json(&system::state_path(LAST_CONVERSION_FILE))
    }

    fn save_as_last(&self) -> anyhow::Result<()> {
        system::write_file_durably(
            &system::state_path(LAST_CONVERSION_FILE),
            serde_json::to_vec(self)?,
            ReadableBy::Root,
        )
    }

    fn write_services_file(&self) -> anyhow::Result<()> {
        system::write_file_durably(
            Path::new(CONVERTED_SERVICES_PATH),
            format!("{:#}\n", self.written),
            ReadableBy::Konsul,
        )?;
        self.save_as_last()
    }

    /// Returns whether the file has neither this content nor that of the last conversion.
    fn would_overwrite_edits(&self, last: Option<&Self>) -> bool {
        let path = Path::new(CONVERTED_SERVICES_PATH);
        if !path.exists() {
            return false;
        }
        let Some(content) = read_json::<Value>(path) else { return true };
        let is_unedited = content == self.written || last.is_some_and(|last| content == last.written);
        !is_unedited
    }

    fn changed_settings<'c>(&'c self, last: &'c Self) -> BTreeSet<&'c String> {
        let names = self.settings.keys().chain(last.settings.keys());
        names.filter(|name| self.settings.get(*name) != last.settings.get(*name)).collect()
    }
}

fn read_json<T: DeserializeOwned>(path: &Path) -> Option<T> {
    serde_json::from_slice(&fs::read(path).ok()?).ok()
}

fn config_read_errors(documents: &[ConfigSource]) -> Vec<String> {
    let mut errors = Vec::new();
    for ConfigSource { origin, settings } in documents {
        if let Err(error) = settings {
            errors.push(format!("read {origin}: {error}"));
        }
    }
    errors
}

fn id(definition: &Value) -> &str {
    let ids = ["id", "check_id", "checkid", "name"].map(|field| str_field(definition, field));
    ids.into_iter().find(|id| !id.is_empty()).unwrap_or_default()
}

/// Returns the reason why the daemon would refuse a file with this content.
fn daemon_rejection_reason(content: &Value) -> anyhow::Result<Option<String>> {
    let mut config = KonsulToml::default();
    // The name of the host need not be valid.
    config.set("node.name", "draft", "this check");
    Ok(validation::config_errors(config, &content.to_string())?
        .map(|why| why.replace("konsuld: services.json:1: ", "")))
}

/// Returns the content that the daemon accepts, and the mistakes. A refused definition keeps the form that it has in `previous`.
/// `rejection_reason` validates a whole file, so the refused definitions are found by adding one definition at a time.
fn split_accepted_and_rejected(
    mut wanted: Value,
    previous: &Value,
    rejection_reason: impl Fn(&Value) -> anyhow::Result<Option<String>>,
) -> anyhow::Result<(Value, Vec<String>)> {
    for list in DEFINITION_LIST_FIELDS {
        wanted[list] = last_of_each_id(array_field(&wanted, list));
    }
    let mut mistakes = Vec::new();
    if rejection_reason(&wanted)?.is_none() {
        return Ok((wanted, mistakes));
    }
    let mut accepted = json!({ "services": [], "checks": [] });
    for list in DEFINITION_LIST_FIELDS {
        for definition in array_field(&wanted, list) {
            let previous_form =
                array_field(previous, list).iter().find(|old| id(old) == id(definition) && *old != definition);
            for candidate in std::iter::once(definition).chain(previous_form) {
                let mut draft = accepted.clone();
                draft[list] = array_field(&accepted, list).iter().chain([candidate]).cloned().collect();
                if let Some(why) = rejection_reason(&draft)? {
                    mistakes.push(format!(
                        "{} {} in Consul's files: {why}",
                        list.trim_end_matches('s'),
                        id(definition)
                    ));
                } else {
                    accepted = draft;
                    break;
                }
            }
        }
    }
    Ok((accepted, mistakes))
}

/// As in Consul, the last definition of an id applies.
fn last_of_each_id(definitions: &[Value]) -> Value {
    let mut kept: Vec<Value> = Vec::new();
    for definition in definitions {
        kept.retain(|earlier| id(earlier) != id(definition));
        kept.push(definition.clone());
    }
    kept.into()
}

async fn split_by_daemon_validation(wanted: Value, previous: Value) -> anyhow::Result<(Value, Vec<String>)> {
    tokio::task::spawn_blocking(move || split_accepted_and_rejected(wanted, &previous, daemon_rejection_reason)).await?
}

/// Follows Consul's files before the switch.
#[derive(Debug, Default)]
pub(crate) struct ServiceFileSync {
    /// The definitions and the settings at the last copy.
    last_copied: Option<Value>,
    /// The definitions that Konsul refuses, with the reasons.
    pub(crate) rejected_definitions: Vec<String>,
}

impl ServiceFileSync {
    /// Gives Konsul the definitions that Consul's files have now.
    pub(crate) async fn copy(&mut self, host: &ConsulInstallation, konsul: &Client) -> anyhow::Result<()> {
        let documents = host.service.read_config_sources();
        if let Some(why) = config_read_errors(&documents).pop() {
            bail!(why);
        }
        let mut conversion =
            ConversionRecord::from_config_sources(definitions::services_file_content(&documents), &documents);
        let current = Some(json!(conversion));
        if self.last_copied == current {
            return Ok(());
        }
        let (accepted, rejected) = split_by_daemon_validation(conversion.written, Value::Null).await?;
        conversion.written = accepted;
        self.rejected_definitions = rejected;
        // Consul is in charge, so its files apply. `back` has named the edits as a loss.
        if conversion.would_overwrite_edits(ConversionRecord::load_last().as_ref()) {
            fs::rename(CONVERTED_SERVICES_PATH, format!("{CONVERTED_SERVICES_PATH}.edited"))
                .with_context(|| format!("rename {CONVERTED_SERVICES_PATH}"))?;
        }
        conversion.write_services_file()?;
        if let Some(reason) = transfer::write_or_rejection_reason(&ApiRequest::put("/v1/agent/reload"), konsul).await? {
            self.rejected_definitions.push(format!("the definitions in {CONVERTED_SERVICES_PATH}: {reason}"));
        }
        self.last_copied = current;
        Ok(())
    }
}

/// Returns whether Konsul's file has edits that Consul's files lack. Fails if Consul could not start with those.
pub(crate) fn has_manual_edits(documents: &[ConfigSource]) -> anyhow::Result<bool> {
    if let Some(why) = config_read_errors(documents).pop() {
        bail!(why);
    }
    Ok(ConversionRecord::from_config_sources(definitions::services_file_content(documents), documents)
        .would_overwrite_edits(ConversionRecord::load_last().as_ref()))
}

/// Version 0.4.0 did not record its conversions. Its file counts as unedited if it still agrees with Consul's files.
pub(crate) fn adopt_legacy_file(host: &ConsulInstallation) -> anyhow::Result<()> {
    let documents = host.service.read_config_sources();
    let unedited = read_json::<Value>(Path::new(CONVERTED_SERVICES_PATH))
        .filter(|found| *found == definitions::services_file_content(&documents));
    let conversion = ConversionRecord::from_config_sources(unedited.unwrap_or_default(), &documents);
    if ConversionRecord::load_last().is_none() { conversion.save_as_last() } else { Ok(()) }
}

/// Converts Consul's files after the switch, and writes Konsul's file of services unless it is unchanged or may have edits. Returns
/// the mistakes in Consul's files, and the changes that have no effect.
async fn reload(host: &ConsulInstallation) -> anyhow::Result<Vec<String>> {
    let documents = host.service.read_config_sources();
    let mut mistakes = config_read_errors(&documents);
    let are_all_readable = mistakes.is_empty();
    let is_config_removed = are_all_readable && configuration::effective_setting(&documents, "data_dir").is_none();
    ensure!(
        !is_config_removed,
        "the configuration of Consul was removed, so its services stay as they are; run `sudo konsulctl migrate finish`"
    );
    let last = ConversionRecord::load_last().unwrap_or_default();
    let mut wanted = definitions::services_file_content(&documents);
    // A definition that is missing may be in the file that cannot be read.
    if !are_all_readable {
        for list in DEFINITION_LIST_FIELDS {
            wanted[list] = array_field(&last.written, list).iter().chain(array_field(&wanted, list)).cloned().collect();
        }
    }
    let (written, refusals) = split_by_daemon_validation(wanted, last.written.clone()).await?;
    mistakes.extend(refusals);
    let mut conversion = ConversionRecord::from_config_sources(written, &documents);
    if !are_all_readable {
        conversion.settings.clone_from(&last.settings);
        conversion.omitted.extend(last.omitted.clone());
    }
    mistakes.extend(&conversion.omitted - &last.omitted);
    for name in conversion.changed_settings(&last) {
        mistakes.push(format!(
            "the change of `{name}` in Consul's files has no effect; Konsul's settings are in /etc/konsul"
        ));
    }
    if conversion.written == last.written {
        conversion.save_as_last()?;
    } else if conversion.would_overwrite_edits(Some(&last)) {
        mistakes.push(format!(
            "{CONVERTED_SERVICES_PATH} may have edits, so the changes in Consul's files have no effect; move the edits there, delete \
             from-consul.json, and reload again"
        ));
    } else {
        conversion.write_services_file()?;
    }
    Ok(mistakes)
}

/// Listens for the daemon's requests to convert Consul's files again. Each connection is one request. The response is a JSON list of
/// mistakes, which is empty if the files are not in use.
pub(crate) async fn serve_reloads(host: &ConsulInstallation) -> anyhow::Result<Infallible> {
    system::remove_file_durably(Path::new(RELOAD_SOCKET_PATH))?;
    let listener = UnixListener::bind(RELOAD_SOCKET_PATH).with_context(|| format!("listen at {RELOAD_SOCKET_PATH}"))?;
    chown(RELOAD_SOCKET_PATH, None, Some(system::konsul_group()?.gid.as_raw()))
        .and_then(|()| fs::set_permissions(RELOAD_SOCKET_PATH, Permissions::from_mode(0o660)))
        .with_context(|| format!("set the permissions of {RELOAD_SOCKET_PATH}"))?;
    loop {
        let (mut stream, _) = listener.accept().await.with_context(|| format!("accept at {RELOAD_SOCKET_PATH}"))?;
        let uses_consul_files =
            host.has_marker(Marker::RegistrationsHandedOver) && !consul_placeholder::is_placeholder_permanent(host);
        let mistakes = if uses_consul_files { reload(host).await } else { Ok(Vec::new()) };
        let mistakes = mistakes.unwrap_or_else(|error| vec![format!("{error:#}")]);
        // The daemon reports a response that it does not get.
        stream.write_all(json!(mistakes).to_string().as_bytes()).await.ok();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refused_definition_keeps_its_previous_version_while_other_definitions_are_updated() {
        let service = |name: &str, port: i32| json!({ "name": name, "port": port });
        let previous = json!({ "services": [service("a", 1), service("deleted", 1)] });
        let wanted = json!({ "services": [service("a", -1), service("b", 1), service("b", 2), service("c", -1)] });
        let refusal = |content: &Value| Ok(content.to_string().contains("-1").then(|| "port".to_owned()));
        let (kept, mistakes) = split_accepted_and_rejected(wanted, &previous, refusal).unwrap();
        assert_eq!(kept, json!({ "services": [service("a", 1), service("b", 2)], "checks": [] }));
        assert_eq!(mistakes, ["service a in Consul's files: port", "service c in Consul's files: port"]);
    }
}
