//! Derives the configuration with which the checks of a restarted Consul begin with the status that they have in Konsul.
//!
//! Consul starts a check as critical, and first runs it at a random time within its interval. Only a definition in its configuration can
//! name another status. If an id is defined twice, a service takes the status from the last definition, and a top-level check from the
//! first. Both override the data directory.

use super::{
    configuration::ConfigSource,
    definitions::{definition_blocks, is_in_container, name},
    stored::{StoredCheck, StoredRegistrations},
};
use crate::format::hcl::{self, Fields, Value, field_text};
use konsul_api::migration::HostDefinitions;
use std::collections::{BTreeMap, BTreeSet};

const STATUS_CRITICAL: &str = "critical";

#[derive(Debug, Default)]
pub(crate) struct InitialStatusConfig {
    /// Top-level checks, for a file that Consul reads first.
    pub(crate) checks: Vec<Value>,
    /// Whole services, for a file that Consul reads last.
    pub(crate) services: Vec<Value>,
    /// The ids of the checks that are taken from the data directory. Consul deletes their files.
    pub(crate) data_dir_check_ids: BTreeSet<String>,
    /// The ids of the checks that begin as critical, although no check of their service is critical in Konsul.
    pub(crate) check_ids_losing_status: BTreeSet<String>,
}

struct InitialStatusBuilder<'k> {
    konsul_definitions: &'k HostDefinitions,
    status_by_check_id: BTreeMap<&'k str, &'k str>,
    /// The ids of the checks in Consul's files.
    check_ids_in_files: BTreeSet<String>,
    config: InitialStatusConfig,
}

/// Returns a field that Consul accepts with and without its underscores.
fn field_in_any_spelling<'m>(fields: &'m Fields, name: &str) -> Option<&'m str> {
    field_text(fields, name).or_else(|| field_text(fields, &name.replace('_', ""))).filter(|text| !text.is_empty())
}

/// Returns the blocks of this name.
fn blocks_mut<'m>(fields: &'m mut Fields, name: &str) -> Vec<&'m mut Fields> {
    let values = fields.iter_mut().filter(|(field_name, _)| field_name.eq_ignore_ascii_case(name));
    values.flat_map(|(_, value)| value.objects_mut()).filter(|block| !block.is_empty()).collect()
}

impl InitialStatusConfig {
    /// Repeats the definitions of Consul's files and data directory, each check with the status that it has in Konsul.
    pub(crate) fn derive(
        documents: &[ConfigSource],
        stored: &StoredRegistrations,
        konsul_definitions: &HostDefinitions,
    ) -> anyhow::Result<Self> {
        let status_by_check_id =
            konsul_definitions.checks.iter().map(|row| (row.check.id.as_str(), row.check.status.as_str())).collect();
        let mut builder = InitialStatusBuilder {
            konsul_definitions,
            status_by_check_id,
            check_ids_in_files: BTreeSet::new(),
            config: Self::default(),
        };
        // The empty id stands for the host itself.
        let mut service_ids: BTreeSet<&str> = stored.services.keys().map(String::as_str).chain([""]).collect();
        // One document at a time, so that the definitions keep the order of their files.
        for document in documents.chunks(1) {
            for service in definition_blocks(document, ["services", "service"]) {
                if !service.is_empty() {
                    service_ids.insert(name(service));
                    builder.add_service(service);
                }
            }
            for check in definition_blocks(document, ["checks", "check"]) {
                if !check.is_empty() {
                    builder.add_top_level_check(check);
                }
            }
        }
        for (id, row) in &stored.checks {
            // Consul does not start if its configuration has a check without its service.
            if service_ids.contains(row.check.service_id.as_str()) && !builder.check_ids_in_files.contains(id) {
                builder.add_stored_check(id, row)?;
            }
        }
        Ok(builder.config)
    }
}

impl InitialStatusBuilder<'_> {
    fn add_top_level_check(&mut self, check: &Fields) {
        let service_id = field_in_any_spelling(check, "service_id").unwrap_or_default();
        let mut repeated = check.clone();
        self.set_status(&mut repeated, name(check), service_id);
        self.config.checks.push(Value::Object(repeated));
    }

    /// Adds a check of the data directory with its status in Konsul. A critical check is skipped, because Consul starts it as critical
    /// anyway. A check with unknown fields cannot be added, so it may lose its status.
    fn add_stored_check(&mut self, id: &str, row: &StoredCheck) -> anyhow::Result<()> {
        let status = self.status_by_check_id.get(id).copied();
        if status == Some(STATUS_CRITICAL) {
            return Ok(());
        }
        if let Some(definition) = status.and_then(|status| row.definition(status)) {
            self.config.checks.push(Value::Object(hcl::parse(&definition.to_string())?));
            self.config.data_dir_check_ids.insert(id.to_owned());
        } else if !row.unknown_fields().is_empty() {
            self.record_lost_status(id, &row.check.service_id);
        }
        Ok(())
    }

    /// Repeats a service, and sets the status of each of its checks. A check without an id is found by the id that Consul generates.
    fn add_service(&mut self, service: &Fields) {
        // The order in which checks without an id are numbered. Konsul lacks those in containers.
        let check_fields = ["checks", "check"];
        let service_id = name(service);
        let mut repeated = service.clone();
        let mut check_count = 0;
        for field in check_fields {
            check_count += blocks_mut(&mut repeated, field).iter().filter(|check| !is_in_container(check)).count();
        }
        let mut number = 0;
        for field in check_fields {
            for check in blocks_mut(&mut repeated, field) {
                if is_in_container(check) {
                    self.record_lost_status(&format!("service:{service_id}"), service_id);
                    continue;
                }
                number += 1;
                let check_id =
                    match field_in_any_spelling(check, "id").or_else(|| field_in_any_spelling(check, "check_id")) {
                        Some(given_id) => given_id.to_owned(),
                        None if check_count == 1 => format!("service:{service_id}"),
                        None => format!("service:{service_id}:{number}"),
                    };
                self.set_status(check, &check_id, service_id);
            }
        }
        self.config.services.push(Value::Object(repeated));
    }

    fn set_status(&mut self, check: &mut Fields, id: &str, service_id: &str) {
        self.check_ids_in_files.insert(id.to_owned());
        let Some(status) = self.status_by_check_id.get(id) else { return self.record_lost_status(id, service_id) };
        check.retain(|(name, _)| !name.eq_ignore_ascii_case("status"));
        check.push(("status".to_owned(), Value::Text((*status).to_owned())));
    }

    fn record_lost_status(&mut self, id: &str, service_id: &str) {
        let exists =
            service_id.is_empty() || self.konsul_definitions.services.iter().any(|row| row.service.id == service_id);
        let mut checks_of_service =
            self.konsul_definitions.checks.iter().filter(|row| row.check.service_id == service_id);
        if exists && checks_of_service.all(|row| row.check.status != STATUS_CRITICAL) {
            self.config.check_ids_losing_status.insert(id.to_owned());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{from_value, json};

    fn derive_initial_status(
        text: &str,
        stored: &StoredRegistrations,
        statuses: &[(&str, &str)],
    ) -> InitialStatusConfig {
        let check = |(id, status): &(&str, &str)| json!({ "Check": { "CheckID": id, "Status": status, "ServiceID": "a" }, "IsInFile": false });
        let konsul = json!({ "Services": [], "Checks": statuses.iter().map(check).collect::<Vec<_>>() });
        let documents = [ConfigSource { origin: String::new(), settings: hcl::parse(text) }];
        InitialStatusConfig::derive(&documents, stored, &from_value(konsul).unwrap()).unwrap()
    }

    #[test]
    fn the_restart_config_copies_whole_definitions_and_sets_the_initial_status_of_each_check() {
        let service = |first: &str, second: &str| {
            format!(
                r#"name = "a" token = "s" novel = [{{ b = 1 }}, {{}}] check {{ tcp = "h:1" {second} }} checks = [{{ ttl = "1s" {first} }}]"#
            )
        };
        let text = format!(
            r#"service {{ {} }} check {{ name = "disk" }} check {{ id = "new" }}"#,
            service("", r#"Status = "passing""#)
        );
        let statuses = [("service:a:1", "passing"), ("service:a:2", "critical"), ("disk", "warning")];
        let found = derive_initial_status(&text, &StoredRegistrations::default(), &statuses);
        let expected = service(r#"status = "passing""#, r#"status = "critical""#);
        assert_eq!(found.services, [Value::Object(hcl::parse(&expected).unwrap())]);
        assert_eq!(found.checks[0].to_json(), json!({ "name": "disk", "status": "warning" }));
        assert_eq!(json!(found.check_ids_losing_status), json!(["new"]));
    }

    #[test]
    fn an_api_registered_check_is_redefined_with_its_token_or_reported_as_losing_its_status() {
        let mut stored = StoredRegistrations::default();
        for (id, service, novel) in
            [("up", "", 0), ("down", "", 0), ("gone", "", 0), ("orphan", "x", 0), ("novel", "", 1)]
        {
            let job =
                json!({ "ScriptArgs": ["x"], "Interval": 30_000_000_000_u64, "TLSSkipVerify": true, "Novel": novel });
            let row =
                json!({ "Check": { "CheckID": id, "Name": "n", "ServiceID": service }, "ChkType": job, "Token": "s" });
            stored.checks.insert(id.to_owned(), from_value(row).unwrap());
        }
        let found = derive_initial_status(
            "",
            &stored,
            &[("up", "passing"), ("down", "critical"), ("orphan", "passing"), ("novel", "passing")],
        );
        let expected = json!({ "id": "up", "name": "n", "notes": "", "service_id": "", "token": "s", "status": "passing",
            "args": ["x"], "interval": "30s", "tls_skip_verify": true });
        assert_eq!(found.checks.iter().map(Value::to_json).collect::<Vec<_>>(), [expected]);
        assert_eq!(json!([found.data_dir_check_ids, found.check_ids_losing_status]), json!([["up"], ["novel"]]));
    }
}
