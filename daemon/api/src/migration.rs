//! The response of `/v1/internal/migration/definitions`. Its rows have the form of the files in Consul's data directory.

use crate::agent::AgentService;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// What is needed to register the services and checks of one host with an agent of Consul. It may contain secrets.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct HostDefinitions {
    /// The services of the host.
    pub services: Vec<DefinedService>,
    /// The checks of the host and of its services.
    pub checks: Vec<DefinedCheck>,
}

/// A service with its origin.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct DefinedService {
    /// The service, with the tags that it has in the catalog.
    pub service: AgentService,
    /// Whether a file defines it, and not a request.
    pub is_in_file: bool,
}

/// A check with its definition and its origin.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct DefinedCheck {
    /// The check and its last result.
    pub check: CheckState,
    /// How it runs, in the fields of a request that registers it; `None`: it does not run, as a maintenance.
    #[serde(rename = "ChkType")]
    pub job: Option<Value>,
    /// Whether a file defines it, and not a request.
    pub is_in_file: bool,
}

impl DefinedCheck {
    /// Returns whether a client reports the status.
    pub fn is_ttl(&self) -> bool {
        self.job.as_ref().is_some_and(|job| job["TTL"].is_string())
    }
}

/// A check and its last result.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CheckState {
    /// The id, unique on the host.
    #[serde(rename = "CheckID")]
    pub id: String,
    /// Its name.
    pub name: String,
    /// A text for people.
    pub notes: String,
    /// The id of its service; empty: it checks the host.
    #[serde(rename = "ServiceID")]
    pub service_id: String,
    /// `passing`, `warning` or `critical`.
    pub status: String,
    /// The output of the last run.
    pub output: String,
}
