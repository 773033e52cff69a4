//! Copies the services and checks of this host between its agent of Consul and Konsul.
//!
//! Consul's API does not return the definitions of checks, so they are read from its data directory. That also works when it has ended.

use super::{installation::Installation, service_files::FILE};
use crate::{
    client::{ApiRequest, Client},
    cmd::{
        migrate::consul::definitions,
        transfer::{self, Report},
    },
    duration::now_ms,
    file,
    json::{elements, essence, only, text},
    path::Path as ApiPath,
};
use anyhow::{Context as _, bail};
use serde_json::{Value, json};
use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    path::Path,
};

const OF_SERVICE: [&str; 8] =
    ["ID", "Tags", "Address", "Port", "Meta", "TaggedAddresses", "Weights", "EnableTagOverride"];
/// Members of a stored definition that the check itself has, too, or that concern only the service mesh and containers.
const NOT_OF_CHECK: [&str; 7] = ["CheckID", "Name", "Status", "Notes", "ProxyHTTP", "ProxyGRPC", "Shell"];

/// The registrations of one agent, in the form of requests to another one.
#[derive(Debug, Default)]
pub(super) struct Registrations {
    pub(super) services: BTreeMap<String, Value>,
    checks: BTreeMap<String, Value>,
    /// The last report of each TTL check.
    pub(super) reports: BTreeMap<String, Value>,
    /// The reasons, by the id of the service; empty: the host.
    maintenance: BTreeMap<String, String>,
}

/// Copies in one direction, again and again. It sends only what has changed.
#[derive(Debug, Default)]
pub(super) struct Copier {
    /// The last body of each request, by its subject.
    sent: BTreeMap<String, Value>,
}

impl Registrations {
    /// Converts rows in the form of Consul's files. Konsul returns the same form.
    pub(super) fn of<'v>(services: impl Iterator<Item = &'v Value>, checks: impl Iterator<Item = &'v Value>) -> Self {
        let mut all = Self::default();
        for service in services.map(|row| &row["Service"]) {
            let mut body = only(service, &OF_SERVICE);
            // Konsul refuses a service with one of the last three, which names the loss.
            for (member, stored) in
                [("Name", "Service"), ("Kind", "Kind"), ("Ports", "Ports"), ("SocketPath", "SocketPath")]
            {
                body[member] = service[stored].clone();
            }
            all.services.insert(text(service, "ID").to_owned(), without_empty(body));
        }
        for row in checks {
            let check = &row["Check"];
            if row["ChkType"].is_object() {
                all.checks.insert(text(check, "CheckID").to_owned(), check_body(check, &row["ChkType"]));
            } else if ["_node_maintenance", "_service_maintenance:"]
                .iter()
                .any(|id| text(check, "CheckID").starts_with(id))
            {
                all.maintenance.insert(text(check, "ServiceID").to_owned(), text(check, "Notes").to_owned());
            }
        }
        all
    }

    /// Reads what clients have registered through Consul's API.
    pub(super) fn of_consul(data_dir: &Path) -> anyhow::Result<Self> {
        let mut all = Self::of(rows(&data_dir.join("services"))?.iter(), rows(&data_dir.join("checks"))?.iter());
        for mut state in rows(&data_dir.join("checks/state"))? {
            if state["Expires"].as_u64().is_some_and(|end| end < now_ms() / 1000) {
                (state["Status"], state["Output"]) = ("critical".into(), "TTL expired".into());
            }
            all.reports.insert(text(&state, "CheckID").to_owned(), state);
        }
        Ok(all)
    }
}

/// Omits the empty members, which the receiving version may not know.
fn without_empty(mut body: Value) -> Value {
    body.as_object_mut().into_iter().for_each(|members| members.retain(|_, value| essence(value).is_some()));
    body
}

fn check_body(check: &Value, definition: &Value) -> Value {
    let mut body = only(check, &["Name", "Notes", "ServiceID"]);
    body["ID"] = check["CheckID"].clone();
    for (member, value) in definition.as_object().into_iter().flatten() {
        let is_default = member == "FailuresBeforeWarning" && *value == definition["FailuresBeforeCritical"];
        if !NOT_OF_CHECK.contains(&member.as_str()) && !is_default {
            body[member] = value.clone();
        }
    }
    let mut body = without_empty(body);
    // Its default is true.
    if !text(&body, "H2PING").is_empty() {
        body["H2PingUseTLS"] = definition["H2PingUseTLS"].clone();
    }
    body
}

/// Reads the files in a directory of Consul.
fn rows(dir: &Path) -> anyhow::Result<Vec<Value>> {
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.with_context(|| format!("list {}", dir.display()))?,
    };
    let mut rows = Vec::new();
    for entry in entries {
        let path = entry.with_context(|| format!("list {}", dir.display()))?.path();
        if path.is_dir() || path.to_string_lossy().ends_with("tmp") {
            continue;
        }
        match file::read_regular(&path) {
            // Like Consul, this ignores a file that a power cut has damaged.
            Ok(bytes) => rows.extend(serde_json::from_slice::<Value>(&bytes)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error).with_context(|| format!("read {}", path.display())),
        }
    }
    Ok(rows)
}

/// Returns the definitions in Consul's files.
fn in_files(installation: &Installation) -> anyhow::Result<Value> {
    let documents = installation.service.configuration();
    for document in &documents {
        if let Err(error) = &document.settings {
            bail!("read {}: {error}", document.origin);
        }
    }
    Ok(definitions::file(&documents))
}

pub(super) async fn of_konsul(konsul: &Client) -> anyhow::Result<Value> {
    Ok(konsul.get("/v1/internal/migration/definitions").await?)
}

pub(super) fn is_ttl(row: &&Value) -> bool {
    !text(&row["ChkType"], "TTL").is_empty()
}

/// Returns whether clients may have changed the tags of this service in the catalog.
pub(super) fn has_own_tags(row: &&Value) -> bool {
    row["Service"]["EnableTagOverride"] == true
}

impl Copier {
    /// Gives Konsul what clients have registered in Consul. Returns what stays behind.
    pub(super) async fn copy_to_konsul(
        &mut self,
        installation: &Installation,
        konsul: &Client,
    ) -> anyhow::Result<Vec<String>> {
        let mut wanted = Registrations::of_consul(&installation.service.data_dir)?;
        let rows = of_konsul(konsul).await?;
        let of_api = |member| elements(&rows, member).iter().filter(|row| row["IsInFile"] != true);
        let of_ttl = elements(&rows, "Checks").iter().filter(is_ttl).map(|row| text(&row["Check"], "CheckID"));
        let of_ttl: BTreeSet<&str> = of_ttl.collect();
        // `back` has registered these only for their tags.
        for row in elements(&rows, "Services").iter().filter(|row| row["IsInFile"] == true && has_own_tags(row)) {
            wanted.services.remove(text(&row["Service"], "ID"));
        }
        // Consul keeps the last report of a check that was removed from its files.
        wanted.reports.retain(|id, _| of_ttl.contains(id.as_str()) || wanted.checks.contains_key(id));
        self.apply(&wanted, &Registrations::of(of_api("Services"), of_api("Checks")), konsul).await
    }

    /// Gives Consul the services and checks of Konsul, except for those that its own files define. Returns what stays behind.
    pub(super) async fn copy_to_consul(
        &mut self,
        installation: &Installation,
        konsul: &Client,
        consul: &Client,
    ) -> anyhow::Result<Vec<String>> {
        let files = in_files(installation)?;
        let ids = |member| -> BTreeSet<&str> {
            let id = |it| Some(text(it, "id")).filter(|id| !id.is_empty()).unwrap_or_else(|| text(it, "name"));
            elements(&files, member).iter().map(id).collect()
        };
        let (services, checks) = (ids("services"), ids("checks"));
        let rows = of_konsul(konsul).await?;
        let is_known = |row: &&Value| {
            let check = &row["Check"];
            let is_of_service =
                services.contains(text(&row["Service"], "ID")) || services.contains(text(check, "ServiceID"));
            let is_same = row["IsInFile"] == true && !has_own_tags(row);
            is_same && (is_of_service || checks.contains(text(check, "CheckID")))
        };
        let new = |member| elements(&rows, member).iter().filter(|row| !is_known(row));
        let mut wanted = Registrations::of(new("Services"), new("Checks"));
        let reports = elements(&rows, "Checks").iter().filter(is_ttl).map(|row| &row["Check"]);
        wanted.reports = reports.map(|check| (text(check, "CheckID").to_owned(), check.clone())).collect();
        let mut losses =
            self.apply(&wanted, &Registrations::of_consul(&installation.service.data_dir)?, consul).await?;
        if fs::read(FILE).ok().and_then(|bytes| serde_json::from_slice::<Value>(&bytes).ok()).as_ref() != Some(&files) {
            losses.push(format!("the changes in {FILE}: Consul uses its own files, which differ"));
        }
        Ok(losses)
    }

    async fn apply(
        &mut self,
        wanted: &Registrations,
        existing: &Registrations,
        agent: &Client,
    ) -> anyhow::Result<Vec<String>> {
        let path = |action: &str, id: &str| ApiPath::below(&format!("/v1/agent/{action}/"), id);
        let mut report = Report::default();
        let mut send = async |what: &str, request: ApiRequest| {
            let refusal = transfer::refusal(&request, agent).await?;
            refusal.iter().for_each(|why| report.leave(what, why));
            anyhow::Ok(refusal.is_none())
        };
        let kinds = [("service", &wanted.services, &existing.services), ("check", &wanted.checks, &existing.checks)];
        // A service takes its checks with it.
        for (kind, wanted, existing) in kinds.into_iter().rev() {
            for id in existing.keys().filter(|id| !wanted.contains_key(*id)) {
                send(
                    &format!("the removal of the {kind} {id}"),
                    ApiRequest::put(path(&format!("{kind}/deregister"), id)),
                )
                .await?;
            }
        }
        for (kind, wanted, existing) in kinds {
            for (id, body) in wanted {
                let what = format!("{kind} {id}");
                let is_current = existing.contains_key(id) && self.sent.get(&what) == Some(body);
                if !is_current && send(&what, ApiRequest::put(format!("/v1/agent/{kind}/register")).json(body)?).await?
                {
                    self.sent.remove(&format!("the status of the {what}"));
                    self.sent.insert(what, body.clone());
                }
            }
        }
        for (id, state) in &wanted.reports {
            let what = format!("the status of the check {id}");
            let body = json!({ "Status": state["Status"], "Output": state["Output"] });
            if self.sent.get(&what) != Some(state)
                && send(&what, ApiRequest::put(path("check/update", id)).json(&body)?).await?
            {
                self.sent.insert(what, state.clone());
            }
        }
        for id in wanted.maintenance.keys().chain(existing.maintenance.keys()) {
            let reason = wanted.maintenance.get(id);
            let is_gone = existing.services.contains_key(id) && !wanted.services.contains_key(id);
            if reason.is_some() != existing.maintenance.contains_key(id) && !is_gone {
                let path =
                    if id.is_empty() { ApiPath::new("/v1/agent/maintenance") } else { path("service/maintenance", id) };
                send(
                    "a maintenance",
                    ApiRequest::put(path.with("enable", &reason.is_some()).with_some("reason", reason)),
                )
                .await?;
            }
        }
        Ok(report.left)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_files_of_an_agent_become_requests() {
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
        let found = Registrations::of_consul(dir.path()).unwrap();
        assert_eq!(json!(found.services), json!({ "w": { "ID": "w", "Name": "web", "Port": 80 } }));
        assert_eq!(json!(found.checks), json!({ "c": { "ID": "c", "Name": "n", "ServiceID": "w", "TTL": 5 } }));
        assert_eq!((&found.reports["c"]["Status"], found.maintenance["w"].as_str()), (&json!("critical"), "disk"));
    }
}
