//! The services and checks of this host, as its clients see them.

use super::definition_files::lowercase_id;
use super::probe::CheckResult;
use super::rows::is_agent_managed;
use super::{ChecksError, HostChecks};
use konsul_state::{Check, HostRows, Row, Service};
use std::sync::OnceLock;

/// The rows that were registered with this agent. They are decoded only on use, so that other threads can do that for a long list.
pub struct AgentManagedRows {
    host: HostRows,
    host_checks: HostChecks,
    /// The newest result of each check, if it runs, in the order of the rows. The catalog receives new output later.
    newest_results: OnceLock<Vec<Option<CheckResult>>>,
}

impl AgentManagedRows {
    pub(super) fn new(host: HostRows, host_checks: HostChecks) -> AgentManagedRows {
        AgentManagedRows { host, host_checks, newest_results: OnceLock::new() }
    }

    /// Keeps only the instances of this service, with their checks and those of the host.
    pub fn of_service_name(self, name: &str) -> Result<AgentManagedRows, ChecksError> {
        Ok(AgentManagedRows::new(self.host.subset_by_service_name(name)?, self.host_checks))
    }

    /// Returns the services, sorted by id.
    pub fn services(&self) -> Result<Vec<Row<Service<'_>>>, ChecksError> {
        Ok(self.host.services()?.into_iter().filter(|row| is_agent_managed(row.value.origin)).collect())
    }

    /// Returns the checks with their newest results, sorted by id.
    pub fn checks(&self) -> Result<Vec<Row<Check<'_>>>, ChecksError> {
        let mut rows = self.host.checks()?;
        rows.retain(|row| is_agent_managed(row.value.origin));
        let results =
            self.newest_results.get_or_init(|| rows.iter().map(|row| self.newest_result(row.value.id)).collect());
        for (row, result) in rows.iter_mut().zip(results) {
            if let Some(result) = result {
                row.value.status = result.status;
                row.value.output = &result.output;
            }
        }
        Ok(rows)
    }

    fn newest_result(&self, check_id: &str) -> Option<CheckResult> {
        let state = self.host_checks.check_state(&lowercase_id(check_id))?;
        Some(state.newest_result())
    }
}
