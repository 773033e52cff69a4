//! Gives the agent of Consul the services and checks that have changed since the switch.

use super::{
    registrations::{
        Registration, RegistrationCopier, RegistrationId, Registrations, konsul_definitions, maintenance_request,
    },
    service_files::{self, CONVERTED_SERVICES_PATH},
};
use crate::{
    client::Client,
    format::json::{array_field, unknown_fields_message},
    import::transfer::{self, OmissionReport},
    migration::{
        consul::{
            configuration::{self, ConfigSource},
            definitions,
            stored::StoredRegistrations,
        },
        host::installation::ConsulInstallation,
    },
};
use konsul_api::migration::{CheckState, HostDefinitions};
use serde_json::Value;
use std::collections::BTreeSet;

/// The registrations that Consul has, and those that it has to have after `back`. An unchanged one is equal in both.
struct WriteBackPlan {
    existing: Registrations,
    wanted: Registrations,
    report: OmissionReport,
}

impl WriteBackPlan {
    async fn read(installation: &ConsulInstallation, konsul: &Client) -> anyhow::Result<Self> {
        let service = &installation.service;
        let documents = service.read_config_sources();
        let mut plan =
            Self::plan(&documents, StoredRegistrations::read(&service.data_dir)?, &konsul_definitions(konsul).await?);
        if service_files::has_manual_edits(&documents)? {
            plan.report.record_not_copied(
                &format!("the changes in {CONVERTED_SERVICES_PATH}"),
                "Consul uses its own files, which differ",
            );
        }
        Ok(plan)
    }

    fn plan(documents: &[ConfigSource], stored: StoredRegistrations, rows: &HostDefinitions) -> Self {
        let existing = Registrations::from_consul(stored);
        let mut plan = Self { existing, wanted: Registrations::from_konsul(rows), report: OmissionReport::default() };
        plan.omit_file_definitions(documents, rows);
        plan.keep_consul_only_data();
        let runs_scripts = configuration::is_setting_enabled(documents, "enable_script_checks");
        for row in &rows.checks {
            plan.adapt_changed_check(&row.check, runs_scripts);
        }
        plan
    }

    /// Gives a new or changed check its status and a token, or omits it if Consul would refuse it.
    fn adapt_changed_check(&mut self, state: &CheckState, runs_scripts: bool) {
        let subject = RegistrationId::Check(state.id.clone());
        let Some(mut check) = self.wanted.by_id.get(&subject).cloned() else { return };
        if self.existing.by_id.get(&subject).is_some_and(|existing| existing.body == check.body) {
            return;
        }
        let is_forbidden_script = check.body.get("ScriptArgs").is_some() && !runs_scripts;
        if check.body.get("OSService").is_some() || is_forbidden_script {
            self.report.record_not_copied(&subject.to_string(), "this Consul does not accept a check of this type");
            self.wanted.by_id.remove(&subject);
            return;
        }
        if check.token.is_none()
            && let Some(service) = self.wanted.by_id.get(&check.owning_service_id())
        {
            check.token.clone_from(&service.token);
        }
        check.body["Status"] = state.status.as_str().into();
        self.wanted.by_id.insert(subject, check);
    }

    /// Omits what Consul's own files define, except for services whose tags clients may have changed.
    fn omit_file_definitions(&mut self, documents: &[ConfigSource], rows: &HostDefinitions) {
        let file_services = Registration::from_files(documents);
        let file_checks = definitions::definition_blocks(documents, ["checks", "check"]);
        let file_check_ids: BTreeSet<&str> = file_checks.into_iter().map(definitions::name).collect();
        let mut omitted = Vec::new();
        for row in &rows.services {
            let subject = RegistrationId::Service(row.service.id.clone());
            let Some(file_service) = file_services.get(subject.id()) else { continue };
            let may_override_tags = row.service.enable_tag_override;
            if !file_service.unknown_fields.is_empty() {
                // A new registration would lose those fields, so the service stays as its file defines it.
                let has_changed = !row.is_in_file
                    || (may_override_tags && array_field(&file_service.body, "Tags") != row.service.tags);
                if has_changed {
                    self.report.record_not_copied(
                        &format!("the changes of the {subject}"),
                        &unknown_fields_message(&file_service.unknown_fields),
                    );
                }
                omitted.push(subject);
            } else if row.is_in_file && !may_override_tags {
                omitted.push(subject);
            } else if let Some(wanted) = self.wanted.by_id.get_mut(&subject) {
                wanted.token.clone_from(&file_service.token);
            }
        }
        for row in &rows.checks {
            let is_defined_by_consul =
                file_services.contains_key(&row.check.service_id) || file_check_ids.contains(row.check.id.as_str());
            if row.is_in_file && is_defined_by_consul {
                omitted.push(RegistrationId::Check(row.check.id.clone()));
            }
        }
        for subject in omitted {
            self.wanted.by_id.remove(&subject);
            self.existing.by_id.remove(&subject);
        }
    }

    /// Keeps what only Consul knows: tokens, unknown fields, and the registrations that Konsul has refused at the switch.
    fn keep_consul_only_data(&mut self) {
        for (subject, in_consul) in &self.existing.by_id {
            let has_unknown_fields = !in_consul.unknown_fields.is_empty();
            if let Some(wanted) = self.wanted.by_id.get_mut(subject) {
                wanted.token.clone_from(&in_consul.token);
                if has_unknown_fields {
                    if differs_in_supported_fields(in_consul, wanted) {
                        self.report.record_not_copied(
                            &format!("the changes of the {subject}"),
                            &unknown_fields_message(&in_consul.unknown_fields),
                        );
                    }
                    *wanted = in_consul.clone();
                }
            } else if self.was_refused_at_switch(subject, in_consul) {
                self.wanted.by_id.insert(subject.clone(), in_consul.clone());
            }
            if in_consul.is_unsupported_service()
                && let Some(reason) = self.existing.maintenance_reasons.get(subject.id())
            {
                self.wanted.maintenance_reasons.insert(subject.id().to_owned(), reason.clone());
            }
        }
    }

    /// Returns whether Konsul lacks this registration because it could not come along, and not because a client has removed it.
    fn was_refused_at_switch(&self, subject: &RegistrationId, known: &Registration) -> bool {
        if let RegistrationId::Service(_) = subject {
            return known.is_unsupported_service();
        }
        // A check was refused together with its service, or for fields of its own. If a client has removed the service since, the check
        // counts as removed too.
        let service_id = known.owning_service_id();
        let service = self.existing.by_id.get(&service_id);
        if service.is_some_and(Registration::is_unsupported_service) {
            return true;
        }
        let is_service_removed = service.is_some() && !self.wanted.by_id.contains_key(&service_id);
        !known.unknown_fields.is_empty() && !is_service_removed
    }
}

fn differs_in_supported_fields(in_consul: &Registration, in_konsul: &Registration) -> bool {
    let mut fields = in_consul.body.as_object().cloned().unwrap_or_default();
    fields.retain(|name, _| !in_consul.unknown_fields.contains(name));
    in_konsul.body.as_object() != Some(&fields)
}

/// Returns what [`copy_to_consul`] is known to leave behind.
pub(crate) async fn predict_losses(installation: &ConsulInstallation, konsul: &Client) -> anyhow::Result<Vec<String>> {
    Ok(WriteBackPlan::read(installation, konsul).await?.report.left)
}

/// Gives Consul the services and checks that differ in Konsul. Returns what stays behind.
pub(crate) async fn copy_to_consul(
    installation: &ConsulInstallation,
    konsul: &Client,
    consul: &Client,
) -> anyhow::Result<Vec<String>> {
    let WriteBackPlan { existing, mut wanted, mut report } = WriteBackPlan::read(installation, konsul).await?;
    let mut copier = RegistrationCopier::default();
    let deleted = deleted_tokens(&existing, consul).await?;
    for (subject, known) in &existing.by_id {
        // With a deleted token, the agent can neither update nor remove the entry in the catalog, so it is registered again first.
        if known.token.as_deref().is_some_and(|token| deleted.contains(token)) {
            let would_lose_fields = wanted.by_id.contains_key(subject) && !known.unknown_fields.is_empty();
            if would_lose_fields {
                report.record_not_copied(
                    &format!("a valid token for the {subject}"),
                    &unknown_fields_message(&known.unknown_fields),
                );
            } else if let Some(reason) =
                transfer::write_or_rejection_reason(&subject.register_request(&known.body)?, consul).await?
            {
                report.record_not_copied(&subject.to_string(), &reason);
            }
        }
        // The copier skips a body that counts as sent. With tag override, the catalog may have other tags than the data directory.
        let must_resend = known.body["EnableTagOverride"] == true && known.unknown_fields.is_empty();
        if !must_resend {
            copier.sent_bodies.insert(subject.clone(), known.body.clone());
        }
    }
    // The agent caches tokens, so it may still accept a deleted one.
    for registration in wanted.by_id.values_mut() {
        if registration.token.as_deref().is_some_and(|token| deleted.contains(token)) {
            registration.token = None;
        }
    }
    report.left.extend(copier.apply(&wanted, &existing, consul).await?);
    // This changes nothing, but the agent responds only when it has written its state to the catalog.
    consul.send_expecting_success(&maintenance_request("", &wanted)).await?.bytes().await?;
    Ok(report.left)
}

async fn deleted_tokens<'r>(existing: &'r Registrations, consul: &Client) -> anyhow::Result<BTreeSet<&'r str>> {
    let tokens: BTreeSet<&str> =
        existing.by_id.values().filter_map(|registration| registration.token.as_deref()).collect();
    let mut deleted = BTreeSet::new();
    for token in tokens.into_iter().filter(|token| !token.is_empty()) {
        let lookup = consul.recreate().with_token(Some(token.parse()?)).get::<Value>("/v1/acl/token/self").await;
        if lookup.is_err_and(|error| matches!(error.status(), Some(403 | 404))) {
            deleted.insert(token);
        }
    }
    Ok(deleted)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{from_value, json};

    #[test]
    fn a_service_returns_without_its_locality_which_an_older_consul_would_refuse() {
        let service = json!({ "ID": "web", "Service": "web", "Locality": { "Region": "eu" } });
        let rows =
            from_value(json!({ "Services": [{ "Service": service, "IsInFile": false }], "Checks": [] })).unwrap();
        let plan = WriteBackPlan::plan(&[], StoredRegistrations::default(), &rows);
        let body = &plan.wanted.by_id[&RegistrationId::Service("web".to_owned())].body;
        assert_eq!((&body["Name"], body.get("Locality")), (&json!("web"), None));
    }

    #[test]
    fn write_back_sends_only_changed_registrations_and_keeps_tokens_and_unknown_fields() {
        let service = |id: &str, port: u16| json!({ "ID": id, "Service": "web", "Port": port, "Weights": { "Passing": 1, "Warning": 1 } });
        let check = |id: &str, interval: Value| {
            json!({ "Check": { "CheckID": id, "ServiceID": "same", "Status": "passing" }, "IsInFile": false,
                "ChkType": { "TCP": "h:1", "Interval": interval } })
        };
        let mut stored = StoredRegistrations::default();
        for (id, field) in
            [("same", "Novel"), ("moved", "ModifyIndex"), ("novel", "Novel"), ("gone", "Novel"), ("proxy", "Kind")]
        {
            let mut row = json!({ "Service": service(id, 1), "Token": id });
            row["Service"][field] = "x".into();
            stored.services.insert(id.to_owned(), from_value(row).unwrap());
        }
        stored.checks.insert("old".to_owned(), from_value(check("old", 1_000_000_000.into())).unwrap());
        let services = [("same", 1), ("moved", 2), ("novel", 2)]
            .map(|(id, port)| json!({ "Service": service(id, port), "IsInFile": false }));
        let checks = ["old", "new"].map(|id| check(id, "1s".into()));
        let rows = from_value(json!({ "Services": services, "Checks": checks })).unwrap();

        let WriteBackPlan { existing, wanted, report } = WriteBackPlan::plan(&[], stored, &rows);
        let written = wanted
            .by_id
            .iter()
            .filter(|(subject, it)| existing.by_id.get(subject).is_none_or(|old| old.body != it.body));
        let written: Value = written.map(|(subject, it)| json!([subject.id(), it.token, it.body["Status"]])).collect();
        assert_eq!(written, json!([["moved", "moved", null], ["new", "same", "passing"]]));
        let removed = existing.by_id.keys().filter(|subject| !wanted.by_id.contains_key(subject));
        assert_eq!(removed.map(RegistrationId::id).collect::<Vec<_>>(), ["gone"]);
        assert_eq!(
            report.left,
            [format!("the changes of the service novel: {}", unknown_fields_message(&["Novel".to_owned()]))]
        );
    }
}
