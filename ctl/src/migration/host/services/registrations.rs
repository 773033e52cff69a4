//! Copies the services and checks of this host between its agent of Consul and Konsul.

use crate::{
    client::{ApiRequest, Client, ClientError, path::Path as ApiPath},
    format::{
        hcl,
        json::{select_fields, str_field, without_empty_fields},
    },
    import::transfer::{self, OmissionReport},
    migration::{
        consul::{
            configuration::ConfigSource,
            definitions,
            stored::{SERVICE_FIELDS, StoredRegistrations, TtlReport, UNSUPPORTED_FIELDS, check_definition_fields},
        },
        host::installation::ConsulInstallation,
    },
};
use konsul_api::migration::{CheckState, HostDefinitions};
use serde_json::{Value, json};
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

/// A service or a check, by its id. Services sort first, because checks need them.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum RegistrationId {
    Service(String),
    Check(String),
}

#[derive(Debug, Clone, Default)]
pub(crate) struct Registration {
    /// The body of the request that registers it.
    pub(crate) body: Value,
    /// The token that it has in Consul.
    pub(crate) token: Option<String>,
    /// The fields that it has in Consul, and not in Konsul.
    pub(crate) unknown_fields: Vec<String>,
}

/// The registrations of one agent, in the form of requests to another one.
#[derive(Debug, Default)]
pub(crate) struct Registrations {
    pub(crate) by_id: BTreeMap<RegistrationId, Registration>,
    /// The last report of each TTL check.
    ttl_reports: BTreeMap<String, TtlReport>,
    /// The reasons, by the id of the service; empty: the host.
    pub(crate) maintenance_reasons: BTreeMap<String, String>,
}

/// Copies in one direction, again and again. It sends only what has changed.
#[derive(Debug, Default)]
pub(crate) struct RegistrationCopier {
    /// The bodies that the receiver has.
    pub(crate) sent_bodies: BTreeMap<RegistrationId, Value>,
    sent_ttl_reports: BTreeMap<String, TtlReport>,
}

impl RegistrationId {
    fn kind(&self) -> &'static str {
        match self {
            Self::Service(_) => "service",
            Self::Check(_) => "check",
        }
    }

    pub(crate) fn id(&self) -> &str {
        let (Self::Service(id) | Self::Check(id)) = self;
        id
    }

    pub(crate) fn register_request(&self, body: &Value) -> anyhow::Result<ApiRequest> {
        ApiRequest::put(format!("/v1/agent/{}/register", self.kind())).json(body)
    }
}

impl fmt::Display for RegistrationId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} {}", self.kind(), self.id())
    }
}

impl Registration {
    pub(crate) fn from_service(service: &Value) -> Self {
        let mut body = select_fields(service, &[&SERVICE_FIELDS[..], &UNSUPPORTED_FIELDS].concat());
        body["Name"] = service["Service"].clone();
        Self { body: omit_empty_fields(body), ..Self::default() }
    }

    /// Returns the services of Consul's files by id. Their bodies contain only tags.
    pub(crate) fn from_files(documents: &[ConfigSource]) -> BTreeMap<String, Self> {
        let services = definitions::definition_blocks(documents, ["service", "services"]).into_iter();
        let mut by_id = BTreeMap::new();
        for (service, (id, token)) in services.zip(definitions::tokens_by_service_id(documents)) {
            let body = json!({ "Tags": hcl::find_field(service, "tags").map(hcl::Value::string_list) });
            let unknown_fields = definitions::unknown_fields(service);
            by_id.insert(id.to_owned(), Self { body, token: Some(token.to_owned()), unknown_fields });
        }
        by_id
    }

    pub(crate) fn is_unsupported_service(&self) -> bool {
        UNSUPPORTED_FIELDS.iter().any(|field| self.body.get(field).is_some())
    }

    /// Returns the service of a check.
    pub(crate) fn owning_service_id(&self) -> RegistrationId {
        RegistrationId::Service(str_field(&self.body, "ServiceID").to_owned())
    }
}

impl Registrations {
    /// Adds a check that has a `job`, with the token and the unknown fields of `template`. A check without a job is ignored, unless it
    /// marks a maintenance: then its reason is recorded.
    fn add_check(&mut self, check: &CheckState, job: Option<&Value>, template: Registration) {
        let CheckState { id, name, notes, service_id, .. } = check;
        if let Some(job) = job {
            let mut body =
                omit_empty_fields(json!({ "ID": id, "Name": name, "Notes": notes, "ServiceID": service_id }));
            for (name, value) in check_definition_fields(job) {
                body[name] = value;
            }
            self.by_id.insert(RegistrationId::Check(id.clone()), Registration { body, ..template });
        } else if id == "_node_maintenance" || id.starts_with("_service_maintenance:") {
            self.maintenance_reasons.insert(service_id.clone(), notes.clone());
        }
    }

    pub(crate) fn from_konsul(rows: &HostDefinitions) -> Self {
        let mut all = Self::default();
        for row in &rows.services {
            all.by_id.insert(
                RegistrationId::Service(row.service.id.clone()),
                Registration::from_service(&json!(row.service)),
            );
        }
        for row in &rows.checks {
            all.add_check(&row.check, row.job.as_ref(), Registration::default());
            if row.is_ttl() {
                all.ttl_reports.insert(row.check.id.clone(), TtlReport { check: row.check.clone(), expires: None });
            }
        }
        all
    }

    pub(crate) fn from_consul(stored: StoredRegistrations) -> Self {
        let mut all = Self { ttl_reports: stored.ttl_reports, ..Self::default() };
        for (id, row) in stored.services {
            let body = Registration::from_service(&row.service).body;
            let unknown_fields = row.unknown_fields();
            all.by_id
                .insert(RegistrationId::Service(id), Registration { body, token: Some(row.token), unknown_fields });
        }
        for row in stored.checks.into_values() {
            let unknown_fields = row.unknown_fields();
            let template = Registration { body: Value::Null, token: Some(row.token), unknown_fields };
            all.add_check(&row.check, row.job.as_ref(), template);
        }
        all
    }

    /// Removes the proxies with their checks. The coordinator names them as losses of the mesh.
    fn remove_proxies(&mut self) {
        let proxies = self.by_id.iter().filter(|(_, registration)| registration.body.get("Kind").is_some());
        let proxies: BTreeSet<RegistrationId> = proxies.map(|(subject, _)| subject.clone()).collect();
        self.by_id.retain(|subject, registration| {
            !proxies.contains(subject) && !proxies.contains(&registration.owning_service_id())
        });
    }
}

/// Omits the empty fields, which the receiving version may not know.
fn omit_empty_fields(mut body: Value) -> Value {
    let has_keys = |value: &Value| value.as_object().is_some_and(|fields| !fields.is_empty());
    if let Some(fields) = body.as_object_mut() {
        fields.retain(|_, value| has_keys(value) || without_empty_fields(value).is_some());
    }
    body
}

pub(crate) async fn konsul_definitions(konsul: &Client) -> anyhow::Result<HostDefinitions> {
    Ok(konsul.get("/v1/internal/migration/definitions").await?)
}

/// Sends a request with this token, which Consul then keeps for the registration. If there is none, or it is refused, uses that of `agent`.
pub(crate) async fn send_with_token(
    token: Option<&str>,
    request: &ApiRequest,
    agent: &Client,
) -> anyhow::Result<Option<String>> {
    if let Some(token) = token {
        match transfer::write_or_rejection_reason(request, &agent.recreate().with_token(Some(token.parse()?))).await {
            Err(error) if error.downcast_ref().and_then(ClientError::status) == Some(403) => {}
            result => return result,
        }
    }
    transfer::write_or_rejection_reason(request, agent).await
}

impl RegistrationCopier {
    /// Gives Konsul what clients have registered in Consul. Returns what stays behind.
    pub(crate) async fn copy_to_konsul(
        &mut self,
        installation: &ConsulInstallation,
        konsul: &Client,
    ) -> anyhow::Result<Vec<String>> {
        let mut wanted = Registrations::from_consul(StoredRegistrations::read(&installation.service.data_dir)?);
        let mut in_konsul = konsul_definitions(konsul).await?;
        // `back` has registered these services of files in Consul only for their tags, so they are not copied.
        for row in in_konsul.services.iter().filter(|row| row.is_in_file && row.service.enable_tag_override) {
            wanted.by_id.remove(&RegistrationId::Service(row.service.id.clone()));
        }
        wanted.remove_proxies();
        // Consul keeps the last report of a check that was removed from its files.
        let ttl_check_ids: BTreeSet<&String> =
            in_konsul.checks.iter().filter(|row| row.is_ttl()).map(|row| &row.check.id).collect();
        wanted.ttl_reports.retain(|id, _| {
            ttl_check_ids.contains(id) || wanted.by_id.contains_key(&RegistrationId::Check(id.clone()))
        });
        in_konsul.services.retain(|row| !row.is_in_file);
        in_konsul.checks.retain(|row| !row.is_in_file);
        let mut losses = Vec::new();
        for (subject, registration) in &mut wanted.by_id {
            registration.token = None;
            let is_copied_service =
                matches!(subject, RegistrationId::Service(_)) && !registration.is_unsupported_service();
            if is_copied_service && !registration.unknown_fields.is_empty() {
                losses.push(format!(
                    "{} of {subject}: Konsul does not support it",
                    registration.unknown_fields.join(", ")
                ));
            }
        }
        losses.extend(self.apply(&wanted, &Registrations::from_konsul(&in_konsul), konsul).await?);
        Ok(losses)
    }

    /// Changes the `existing` registrations of the agent into the `wanted` ones. Returns what the agent refuses.
    pub(crate) async fn apply(
        &mut self,
        wanted: &Registrations,
        existing: &Registrations,
        agent: &Client,
    ) -> anyhow::Result<Vec<String>> {
        let mut writer = AgentWriter { agent, report: OmissionReport::default() };
        let is_gone =
            |subject: &RegistrationId| existing.by_id.contains_key(subject) && !wanted.by_id.contains_key(subject);
        for (subject, registration) in &existing.by_id {
            let owner = registration.owning_service_id();
            // A check cannot change its service, so one that has moved is registered again.
            let has_moved = wanted.by_id.get(subject).is_some_and(|wanted| wanted.owning_service_id() != owner);
            // A service takes its checks with it. Without them, it would be healthy for a moment.
            if (is_gone(subject) || has_moved) && !is_gone(&owner) {
                let path = ApiPath::of_object(&format!("/v1/agent/{}/deregister/", subject.kind()), subject.id());
                writer.send(&format!("the removal of the {subject}"), None, &ApiRequest::put(path)).await?;
            }
        }
        self.sent_bodies.retain(|subject, _| existing.by_id.contains_key(subject));
        self.sent_ttl_reports.retain(|id, _| wanted.ttl_reports.contains_key(id));
        self.send_registrations(wanted, &mut writer).await?;
        self.send_ttl_reports(wanted, &mut writer).await?;
        for id in wanted.maintenance_reasons.keys().chain(existing.maintenance_reasons.keys()) {
            let differs = wanted.maintenance_reasons.contains_key(id) != existing.maintenance_reasons.contains_key(id);
            if differs && !is_gone(&RegistrationId::Service(id.clone())) {
                writer.send("a maintenance", None, &maintenance_request(id, wanted)).await?;
            }
        }
        Ok(writer.report.left)
    }

    async fn send_registrations(&mut self, wanted: &Registrations, writer: &mut AgentWriter<'_>) -> anyhow::Result<()> {
        for (subject, Registration { body, token, .. }) in &wanted.by_id {
            if self.sent_bodies.get(subject) == Some(body) {
                continue;
            }
            if writer.send(&subject.to_string(), token.as_deref(), &subject.register_request(body)?).await? {
                // The registration may have reset the status of a TTL check, so its report is sent again.
                self.sent_ttl_reports.remove(subject.id());
                self.sent_bodies.insert(subject.clone(), body.clone());
            }
        }
        Ok(())
    }

    async fn send_ttl_reports(&mut self, wanted: &Registrations, writer: &mut AgentWriter<'_>) -> anyhow::Result<()> {
        for (id, report) in &wanted.ttl_reports {
            if self.sent_ttl_reports.get(id) == Some(report) {
                continue;
            }
            let request =
                ApiRequest::put(ApiPath::of_object("/v1/agent/check/update/", id)).json(&report.request_body())?;
            if writer.send(&format!("the status of the check {id}"), None, &request).await? {
                self.sent_ttl_reports.insert(id.clone(), report.clone());
            }
        }
        Ok(())
    }
}

/// Sends changes to an agent, and records those that it refuses.
struct AgentWriter<'c> {
    agent: &'c Client,
    report: OmissionReport,
}

impl AgentWriter<'_> {
    /// Returns whether the agent has accepted the request. `label` names it in the report.
    async fn send(&mut self, label: &str, token: Option<&str>, request: &ApiRequest) -> anyhow::Result<bool> {
        let Some(reason) = send_with_token(token, request, self.agent).await? else { return Ok(true) };
        self.report.record_not_copied(label, &reason);
        Ok(false)
    }
}

pub(crate) fn maintenance_request(service_id: &str, wanted: &Registrations) -> ApiRequest {
    let reason = wanted.maintenance_reasons.get(service_id);
    let path = match service_id {
        "" => ApiPath::new("/v1/agent/maintenance"),
        id => ApiPath::of_object("/v1/agent/service/maintenance/", id),
    };
    ApiRequest::put(path.with_param("enable", &reason.is_some()).with_optional_param("reason", reason))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn services_and_checks_in_consuls_data_directory_are_converted_to_registration_requests() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir_all(dir.path().join("checks/state")).unwrap();
        fs::create_dir_all(dir.path().join("services/configs")).unwrap();
        let service = json!({ "ID": "w", "Service": "web", "Port": 80, "Meta": null, "Proxy": { "Expose": {} } });
        let check = json!({ "CheckID": "c", "Name": "n", "ServiceID": "w", "Status": "critical" });
        let maintenance = json!({ "CheckID": "_service_maintenance:w", "ServiceID": "w", "Notes": "disk" });
        for (name, row) in [
            ("services/1", json!({ "Token": "secret", "Service": service })),
            ("services/2-tmp", json!({ "Service": { "ID": "half" } })),
            ("checks/1", json!({ "Check": check, "ChkType": { "CheckID": "", "TTL": 5, "HTTP": "", "Timeout": 0 } })),
            ("checks/2", json!({ "Check": maintenance, "ChkType": null })),
            ("checks/state/1", json!({ "CheckID": "c", "Status": "passing", "Expires": 1 })),
        ] {
            fs::write(dir.path().join(name), row.to_string()).unwrap();
        }
        let found = Registrations::from_consul(StoredRegistrations::read(dir.path()).unwrap());
        let expected = [
            json!({ "ID": "w", "Name": "web", "Port": 80 }),
            json!({ "ID": "c", "Name": "n", "ServiceID": "w", "TTL": "5ns" }),
        ];
        assert_eq!(found.by_id.into_values().map(|it| it.body).collect::<Vec<_>>(), expected);
        assert_eq!(
            (found.ttl_reports["c"].check.status.as_str(), found.maintenance_reasons["w"].as_str()),
            ("critical", "disk")
        );
    }
}
