//! The record of a health check. The catalog writes it, and sessions depend on it.

use crate::fields::{fields, variants};

/// The status of a check, and of the service or host that it checks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub enum CheckStatus {
    /// The checked object works.
    Passing,
    /// The checked object works, but needs the attention of an operator.
    Warning,
    /// The checked object does not work, or the check has not run yet.
    #[default]
    Critical,
}

impl CheckStatus {
    /// Every status, from the best one to the worst one.
    pub const ALL: [CheckStatus; 3] = [CheckStatus::Passing, CheckStatus::Warning, CheckStatus::Critical];

    /// Returns the word that clients use.
    pub const fn api_name(self) -> &'static str {
        match self {
            CheckStatus::Passing => "passing",
            CheckStatus::Warning => "warning",
            CheckStatus::Critical => "critical",
        }
    }

    /// Returns the status with this word.
    pub fn from_api_name(word: &str) -> Option<CheckStatus> {
        CheckStatus::ALL.into_iter().find(|status| status.api_name() == word)
    }
}

variants!(CheckStatus { 1 => Passing, 2 => Warning, 3 => Critical });

/// A health check and its last result.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Check<'a> {
    /// The name of the host that the check belongs to.
    pub node: &'a str,
    /// The id of the check, unique on the host.
    pub id: &'a str,
    /// A name for operators.
    pub name: &'a str,
    /// The last result.
    pub status: CheckStatus,
    /// Notes from the definition of the check.
    pub notes: &'a str,
    /// The output of the last run.
    pub output: &'a str,
    /// The id of the instance that the check belongs to; empty: the check belongs to the host.
    pub service_id: &'a str,
    /// The name of that service. The state machine sets it when it stores the check.
    pub service_name: &'a str,
    /// The tags of that service. The state machine sets them when it stores the check.
    pub service_tags: Option<Vec<&'a str>>,
    /// The type of the check (`http`, `ttl`, …); empty: no node of this cluster runs the check.
    pub kind: &'a str,
    /// The definition that clients see: a JSON object, or empty.
    pub definition: &'a str,
    /// The data that the agent needs to run the check, in the agent's own format.
    pub agent_run_spec: &'a str,
    /// The source of the registration.
    pub origin: RegistrationOrigin,
}

fields!(Check<'a> {
    node, id, name, status, notes, output, service_id, service_name, service_tags, kind, definition, agent_run_spec, origin
});

impl Check<'_> {
    /// Refuses to replace this check by one of another service. An empty `service_id` stands for the host. Without its check, a dead
    /// service would count as healthy.
    pub fn require_service(&self, service_id: &str) -> Result<(), CheckIdTaken> {
        if self.service_id.eq_ignore_ascii_case(service_id) {
            return Ok(());
        }
        Err(CheckIdTaken { id: self.id.to_owned(), service_id: self.service_id.to_owned() })
    }
}

/// A registration has the id of a check that belongs to another service.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "the check {id:?} already belongs to {}; give the new check an ID of its own, or deregister the other one first",
    if service_id.is_empty() { "the host".to_owned() } else { format!("the service {service_id:?}") }
)]
pub struct CheckIdTaken {
    id: String,
    /// The service that has the check; empty: the host.
    service_id: String,
}

/// The source of a registration, which is also responsible for removing it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub enum RegistrationOrigin {
    /// A client that used the catalog.
    #[default]
    Catalog,
    /// A client that used the agent of the host. The agent runs the checks.
    Agent,
    /// A configuration file on the host.
    ConfigFile,
    /// The leader, which registers the members of the cluster.
    Cluster,
}

variants!(RegistrationOrigin { 0 => Catalog, 1 => Agent, 2 => ConfigFile, 3 => Cluster });
