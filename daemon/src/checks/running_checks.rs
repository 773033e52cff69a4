//! The checks that this host runs, by id and by service.

use super::catalog::RowSelection;
use super::files::lower;
use konsul_state::Check;
use std::collections::{HashMap, HashSet};
use tokio_util::sync::CancellationToken;

/// A check that is run, or refused.
pub(super) struct RunningCheck {
    pub(super) job: String,
    pub(super) service_id: String,
    pub(super) stop: CancellationToken,
    /// Whether the program was refused. After a reload the files may allow it.
    pub(super) is_refused: bool,
}

impl RunningCheck {
    /// Returns whether the catalog still has the same job for the same service.
    pub(super) fn matches(&self, check: &Check<'_>) -> bool {
        check.agent_run_spec == self.job && check.service_id.eq_ignore_ascii_case(&self.service_id)
    }
}

/// The running checks. A host may have thousands, so the cost of a change of one service must not depend on the other services.
#[derive(Default)]
pub(super) struct RunningChecks {
    /// All checks, by id in lower case.
    checks: HashMap<String, RunningCheck>,
    /// The ids of the checks of each service, by its id in lower case. The empty id stands for the host.
    by_service: HashMap<String, HashSet<String>>,
}

impl RunningChecks {
    pub(super) fn count(&self) -> usize {
        self.checks.len()
    }

    /// Adds a check. No check with this id may be running.
    pub(super) fn insert(&mut self, id: String, running: RunningCheck) {
        self.by_service.entry(lower(&running.service_id)).or_default().insert(id.clone());
        self.checks.insert(id, running);
    }

    /// Removes the checks of this part for which `is_over` returns true, and returns them. `None` stands for all checks.
    pub(super) fn remove_if(
        &mut self,
        part: Option<&RowSelection>,
        is_over: impl Fn(&str, &RunningCheck) -> bool,
    ) -> Vec<(String, RunningCheck)> {
        let over: Vec<String> = match part {
            None => self.checks.iter().filter(|(id, running)| is_over(id, running)).map(|(id, _)| id.clone()).collect(),
            Some(part) => {
                let of_services = part.services.iter().filter_map(|id| self.by_service.get(&lower(id))).flatten();
                let ids = part.checks.iter().map(|id| lower(id)).chain(of_services.cloned());
                ids.filter(|id| self.checks.get(id).is_some_and(|running| is_over(id, running))).collect()
            }
        };
        // A part may name a check and also its service. Such a check is removed once.
        over.into_iter().filter_map(|id| self.remove(&id).map(|running| (id, running))).collect()
    }

    fn remove(&mut self, id: &str) -> Option<RunningCheck> {
        let running = self.checks.remove(id)?;
        let service_id = lower(&running.service_id);
        if let Some(ids) = self.by_service.get_mut(&service_id) {
            ids.remove(id);
            if ids.is_empty() {
                self.by_service.remove(&service_id);
            }
        }
        Some(running)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn checks(of: &[(&str, &str)]) -> RunningChecks {
        let mut checks = RunningChecks::default();
        for (id, service_id) in of {
            let running = RunningCheck {
                job: String::new(),
                service_id: (*service_id).to_owned(),
                stop: CancellationToken::new(),
                is_refused: false,
            };
            checks.insert((*id).to_owned(), running);
        }
        checks
    }

    /// Returns the ids of the removed checks, in order.
    fn removed(checks: &mut RunningChecks, part: &RowSelection) -> Vec<String> {
        let mut ids: Vec<String> = checks.remove_if(Some(part), |_, _| true).into_iter().map(|(id, _)| id).collect();
        ids.sort();
        ids
    }

    #[test]
    fn a_selection_matches_checks_case_insensitively() {
        let mut running = checks(&[("a", "Web"), ("b", "web"), ("c", "db"), ("d", ""), ("e", "")]);
        let part = RowSelection { services: vec!["WEB".to_owned()], checks: vec!["A".to_owned(), "D".to_owned()] };
        assert_eq!(removed(&mut running, &part), ["a", "b", "d"]);
        assert_eq!(removed(&mut running, &RowSelection::service("")), ["e"]);
        assert_eq!(running.count(), 1);
    }

    #[test]
    fn a_check_that_moved_is_found_at_its_new_service_only() {
        let mut running = checks(&[("a", "web")]);
        let (id, moved) = running.remove_if(Some(&RowSelection::check("a")), |_, _| true).remove(0);
        running.insert(id, RunningCheck { service_id: "DB".to_owned(), ..moved });
        assert_eq!(removed(&mut running, &RowSelection::service("web")), [""; 0]);
        assert_eq!(removed(&mut running, &RowSelection::service("db")), ["a"]);
        assert!(running.by_service.is_empty());
    }
}
