//! Reads the services and checks that clients have registered with an agent of Consul, from its data directory.
//!
//! Consul's API returns neither the definitions of checks nor tokens. The directory can also be read when Consul has ended.

use crate::{
    file,
    format::{
        duration::now_ms,
        json::{str_field, unknown_row_fields, without_empty_fields},
    },
};
use anyhow::Context as _;
use konsul_api::{duration, migration::CheckState};
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::{Value, json};
use std::{collections::BTreeMap, ffi::OsString, fs, io, path::Path, time::Duration};

/// The directory in `checks` in which the move keeps their files during a start. Consul ignores it.
pub(crate) const SAVED_CHECKS_DIR: &str = "konsul-migrate";
/// The fields of a service that come along, beside its name.
pub(crate) const SERVICE_FIELDS: [&str; 9] =
    ["ID", "Tags", "Address", "Port", "SocketPath", "Meta", "TaggedAddresses", "Weights", "EnableTagOverride"];
/// Konsul refuses a service with one of these, which names the loss.
pub(crate) const UNSUPPORTED_FIELDS: [&str; 2] = ["Kind", "Ports"];
/// Fields of a job that the check itself has, too, or that concern only the service mesh and containers.
const IGNORED_DEFINITION_FIELDS: [&str; 7] = ["CheckID", "Name", "Status", "Notes", "ProxyHTTP", "ProxyGRPC", "Shell"];
/// The other fields of a job, as Consul's configuration names them. The stored names differ only in case and underscores.
const CHECK_DEFINITION_FIELDS: &str = "args http header method body disable_redirects tcp tcp_use_tls udp grpc grpc_use_tls h2ping \
                      h2ping_use_tls tls_server_name tls_skip_verify alias_node alias_service os_service interval \
                      timeout ttl success_before_passing failures_before_warning failures_before_critical \
                      deregister_critical_service_after output_max_size";
const DURATION_FIELDS: [&str; 4] = ["Interval", "Timeout", "TTL", "DeregisterCriticalServiceAfter"];

/// The definitions stay JSON, so that the fields of later versions are noticed.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct StoredService {
    pub(crate) service: Value,
    /// Empty: the default token of the agent.
    #[serde(default)]
    pub(crate) token: String,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct StoredCheck {
    pub(crate) check: CheckState,
    /// `None`: it does not run, as a maintenance.
    #[serde(rename = "ChkType")]
    pub(crate) job: Option<Value>,
    #[serde(default)]
    pub(crate) token: String,
}

/// The last report of a TTL check.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub(crate) struct TtlReport {
    #[serde(flatten)]
    pub(crate) check: CheckState,
    /// In seconds since 1970.
    #[serde(rename = "Expires")]
    pub(crate) expires: Option<u64>,
}

/// The content of a data directory, by id.
#[derive(Debug, Default)]
pub(crate) struct StoredRegistrations {
    pub(crate) services: BTreeMap<String, StoredService>,
    pub(crate) checks: BTreeMap<String, StoredCheck>,
    pub(crate) ttl_reports: BTreeMap<String, TtlReport>,
}

impl StoredRegistrations {
    pub(crate) fn read(data_dir: &Path) -> anyhow::Result<Self> {
        let mut all = Self::default();
        for (_, row) in read_files::<StoredService>(&data_dir.join("services"))? {
            all.services.insert(str_field(&row.service, "ID").to_owned(), row);
        }
        let checks = data_dir.join("checks");
        let saved_checks = read_files::<StoredCheck>(&checks.join(SAVED_CHECKS_DIR))?;
        let current_checks = read_files::<StoredCheck>(&checks)?;
        for (_, row) in saved_checks.into_iter().chain(current_checks) {
            all.checks.insert(row.check.id.clone(), row);
        }
        for (_, mut report) in read_files::<TtlReport>(&checks.join("state"))? {
            if report.expires.is_some_and(|end| end < now_ms() / 1000) {
                report.check = CheckState { status: "critical".into(), output: "TTL expired".into(), ..report.check };
            }
            all.ttl_reports.insert(report.check.id.clone(), report);
        }
        Ok(all)
    }
}

impl StoredService {
    pub(crate) fn unknown_fields(&self) -> Vec<String> {
        unknown_row_fields(&self.service, &format!("Service {}", SERVICE_FIELDS.join(" ")))
    }
}

impl StoredCheck {
    pub(crate) fn unknown_fields(&self) -> Vec<String> {
        self.job
            .iter()
            .flat_map(check_definition_fields)
            .map(|(name, _)| name)
            .filter(|name| config_name_of_check_field(name).is_none())
            .collect()
    }

    /// Returns the check in the form of Consul's configuration; `None`: that would lose a field.
    pub(crate) fn definition(&self, status: &str) -> Option<Value> {
        let CheckState { id, name, notes, service_id, .. } = &self.check;
        let mut definition = json!({ "id": id, "name": name, "notes": notes, "service_id": service_id,
            "token": self.token, "status": status });
        for (name, value) in check_definition_fields(self.job.as_ref()?) {
            definition[config_name_of_check_field(&name)?] = value;
        }
        Some(definition)
    }
}

impl TtlReport {
    /// Returns the body of a request that repeats it.
    pub(crate) fn request_body(&self) -> Value {
        json!({ "Status": self.check.status, "Output": self.check.output })
    }
}

fn config_name_of_check_field(field: &str) -> Option<&'static str> {
    let field = if field == "ScriptArgs" { "args" } else { field };
    CHECK_DEFINITION_FIELDS.split(' ').find(|name| name.replace('_', "").eq_ignore_ascii_case(field))
}

/// Returns the job of a check in one form for both systems. It omits defaults, whose fields the receiving version may not know.
pub(crate) fn check_definition_fields(job: &Value) -> BTreeMap<String, Value> {
    let mut fields = BTreeMap::new();
    for (name, value) in job.as_object().into_iter().flatten() {
        let value = match value.as_u64() {
            Some(nanos) if nanos > 0 && DURATION_FIELDS.contains(&name.as_str()) => {
                duration::format_like_go(Duration::from_nanos(nanos)).into()
            }
            Some(_) | None => value.clone(),
        };
        if !is_default_or_ignored(name, &value, job) {
            fields.insert(name.clone(), value);
        }
    }
    fields
}

fn is_default_or_ignored(name: &str, value: &Value, job: &Value) -> bool {
    let is_script = without_empty_fields(&job["ScriptArgs"]).is_some();
    let default_timeout = if is_script { "30s" } else { "10s" };
    match name {
        "Method" if *value == "GET" => true,
        "OutputMaxSize" if *value == 4096 => true,
        "Timeout" if *value == default_timeout => true,
        "H2PingUseTLS" => str_field(job, "H2PING").is_empty(),
        "FailuresBeforeWarning" if *value == job["FailuresBeforeCritical"] => true,
        _ => IGNORED_DEFINITION_FIELDS.contains(&name) || without_empty_fields(value).is_none(),
    }
}

/// Reads the files in a directory of Consul, and returns each with its name.
pub(crate) fn read_files<T: DeserializeOwned>(dir: &Path) -> anyhow::Result<Vec<(OsString, T)>> {
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.with_context(|| format!("list {}", dir.display()))?,
    };
    let mut rows = Vec::new();
    for entry in entries {
        let name = entry.with_context(|| format!("list {}", dir.display()))?.file_name();
        let path = dir.join(&name);
        if path.is_dir() || path.to_string_lossy().ends_with("tmp") {
            continue;
        }
        match file::read_regular(&path) {
            Ok(bytes) => {
                // Like Consul, this ignores a file that a power cut has damaged.
                if let Ok(row) = serde_json::from_slice(&bytes) {
                    rows.push((name, row));
                }
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error).with_context(|| format!("read {}", path.display())),
        }
    }
    Ok(rows)
}
