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
        let one = |(service, (id, token)): (_, (&str, &str))| {
            let body = json!({ "Tags": hcl::find_field(service, "tags").map(hcl::Value::string_list) });
            let unknown_fields = definitions::unknown_fields(service);
            (id.to_owned(), Self { body, token: Some(token.to_owned()), unknown_fields })
        };
        services.zip(definitions::tokens_by_service_id(documents)).map(one).collect()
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
    fn add_check(&mut self, check: &CheckState, job: Option<&Value>, rest: Registration) {
        let CheckState { id, name, notes, service_id, .. } = check;
        if let Some(job) = job {
            let mut body =
                omit_empty_fields(json!({ "ID": id, "Name": name, "Notes": notes, "ServiceID": service_id }));
            check_definition_fields(job).into_iter().for_each(|(name, value)| body[name] = value);
            self.by_id.insert(RegistrationId::Check(id.clone()), Registration { body, ..rest });
        } else if id == "_node_maintenance" || id.starts_with("_service_maintenance:") {
            self.maintenance_reasons.insert(service_id.clone(), notes.clone());
        }
    }

    pub(crate) fn from_konsul(rows: &HostDefinitions) -> Self {
        let mut own = Self::default();
        for row in &rows.services {
            own.by_id.insert(
                RegistrationId::Service(row.service.id.clone()),
                Registration::from_service(&json!(row.service)),
            );
        }
        for row in &rows.checks {
            own.add_check(&row.check, row.job.as_ref(), Registration::default());
            if row.is_ttl() {
                own.ttl_reports.insert(row.check.id.clone(), TtlReport { check: row.check.clone(), expires: None });
            }
        }
        own
    }

    pub(crate) fn from_consul(stored: StoredRegistrations) -> Self {
        let mut own = Self { ttl_reports: stored.ttl_reports, ..Self::default() };
        for (id, row) in stored.services {
            let body = Registration::from_service(&row.service).body;
            let unknown_fields = row.unknown_fields();
            own.by_id
                .insert(RegistrationId::Service(id), Registration { body, token: Some(row.token), unknown_fields });
        }
        for row in stored.checks.into_values() {
            let unknown_fields = row.unknown_fields();
            let rest = Registration { body: Value::Null, token: Some(row.token), unknown_fields };
            own.add_check(&row.check, row.job.as_ref(), rest);
        }
        own
    }
}

/// Omits the empty fields, which the receiving version may not know.
fn omit_empty_fields(mut body: Value) -> Value {
    let has_keys = |value: &Value| value.as_object().is_some_and(|it| !it.is_empty());
    body.as_object_mut()
        .into_iter()
        .for_each(|fields| fields.retain(|_, it| has_keys(it) || without_empty_fields(it).is_some()));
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
        let mut rows = konsul_definitions(konsul).await?;
        // `back` has registered these only for their tags.
        for row in rows.services.iter().filter(|row| row.is_in_file && row.service.enable_tag_override) {
            wanted.by_id.remove(&RegistrationId::Service(row.service.id.clone()));
        }
        // The coordinator names proxies as losses of the mesh.
        let proxies = wanted.by_id.iter().filter(|(_, it)| it.body.get("Kind").is_some());
        let proxies: BTreeSet<RegistrationId> = proxies.map(|(subject, _)| subject.clone()).collect();
        wanted.by_id.retain(|subject, it| !proxies.contains(subject) && !proxies.contains(&it.owning_service_id()));
        // Consul keeps the last report of a check that was removed from its files.
        let of_ttl: BTreeSet<&String> =
            rows.checks.iter().filter(|row| row.is_ttl()).map(|row| &row.check.id).collect();
        wanted
            .ttl_reports
            .retain(|id, _| of_ttl.contains(id) || wanted.by_id.contains_key(&RegistrationId::Check(id.clone())));
        rows.services.retain(|row| !row.is_in_file);
        rows.checks.retain(|row| !row.is_in_file);
        let mut losses = Vec::new();
        for (subject, it) in &mut wanted.by_id {
            it.token = None;
            if matches!(subject, RegistrationId::Service(_))
                && !it.unknown_fields.is_empty()
                && !it.is_unsupported_service()
            {
                losses.push(format!("{} of {subject}: Konsul does not support it", it.unknown_fields.join(", ")));
            }
        }
        losses.extend(self.apply(&wanted, &Registrations::from_konsul(&rows), konsul).await?);
        Ok(losses)
    }

    pub(crate) async fn apply(
        &mut self,
        wanted: &Registrations,
        existing: &Registrations,
        agent: &Client,
    ) -> anyhow::Result<Vec<String>> {
        let mut report = OmissionReport::default();
        let mut send = async |what: String, token: Option<&str>, request: ApiRequest| {
            let refusal = send_with_token(token, &request, agent).await?;
            refusal.iter().for_each(|why| report.record_not_copied(&what, why));
            anyhow::Ok(refusal.is_none())
        };
        let is_gone =
            |subject: &RegistrationId| existing.by_id.contains_key(subject) && !wanted.by_id.contains_key(subject);
        // A service takes its checks with it. Without them, it would be healthy for a moment.
        for (subject, _) in
            existing.by_id.iter().filter(|(subject, it)| is_gone(subject) && !is_gone(&it.owning_service_id()))
        {
            let path = ApiPath::of_object(&format!("/v1/agent/{}/deregister/", subject.kind()), subject.id());
            send(format!("the removal of the {subject}"), None, ApiRequest::put(path)).await?;
        }
        self.sent_bodies.retain(|subject, _| existing.by_id.contains_key(subject));
        self.sent_ttl_reports.retain(|id, _| wanted.ttl_reports.contains_key(id));
        for (subject, Registration { body, token, .. }) in &wanted.by_id {
            let is_current = self.sent_bodies.get(subject) == Some(body);
            if !is_current && send(subject.to_string(), token.as_deref(), subject.register_request(body)?).await? {
                self.sent_ttl_reports.remove(subject.id());
                self.sent_bodies.insert(subject.clone(), body.clone());
            }
        }
        for (id, state) in &wanted.ttl_reports {
            let request =
                ApiRequest::put(ApiPath::of_object("/v1/agent/check/update/", id)).json(&state.request_body())?;
            if self.sent_ttl_reports.get(id) != Some(state)
                && send(format!("the status of the check {id}"), None, request).await?
            {
                self.sent_ttl_reports.insert(id.clone(), state.clone());
            }
        }
        for id in wanted.maintenance_reasons.keys().chain(existing.maintenance_reasons.keys()) {
            let differs = wanted.maintenance_reasons.contains_key(id) != existing.maintenance_reasons.contains_key(id);
            if differs && !is_gone(&RegistrationId::Service(id.clone())) {
                send("a maintenance".to_owned(), None, maintenance_request(id, wanted)).await?;
            }
        }
        Ok(report.left)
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
