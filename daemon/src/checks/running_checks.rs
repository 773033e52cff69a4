//! The checks that this host runs, by id and by service.

use super::catalog::RowSelection;
use super::definition_files::lowercase_id;
use konsul_state::Check;
use std::collections::{HashMap, HashSet};
use tokio_util::sync::CancellationToken;

/// A check that is run, or refused.
pub(super) struct RunningCheck {
    pub(super) encoded_job: String,
    pub(super) service_id: String,
    pub(super) stop: CancellationToken,
    /// Whether the program was refused. After a reload the files may allow it.
    pub(super) is_script_refused: bool,
}

impl RunningCheck {
    /// Returns whether the catalog still has the same job for the same service.
    pub(super) fn matches(&self, check: &Check<'_>) -> bool {
        check.agent_run_spec == self.encoded_job && check.service_id.eq_ignore_ascii_case(&self.service_id)
    }
}

/// The running checks. A host may have thousands, so the cost of a change of one service must not depend on the other services.
#[derive(Default)]
pub(super) struct RunningChecks {
    /// All checks, by id in lower case.
    checks: HashMap<String, RunningCheck>,
    /// The ids of the checks of each service, by its id in lower case. The empty id stands for the host.
    ids_by_service: HashMap<String, HashSet<String>>,
}

impl RunningChecks {
    pub(super) fn count(&self) -> usize {
        self.checks.len()
    }

    /// Adds a check. No check with this id may be running.
    pub(super) fn insert(&mut self, id: String, running: RunningCheck) {
        self.ids_by_service.entry(lowercase_id(&running.service_id)).or_default().insert(id.clone());
        self.checks.insert(id, running);
    }

    /// Removes the checks of this part for which `is_over` returns true, and returns them. `None` stands for all checks.
    pub(super) fn remove_if(
        &mut self,
        part: Option<&RowSelection>,
        is_over: impl Fn(&str, &RunningCheck) -> bool,
    ) -> Vec<(String, RunningCheck)> {
        let ended_ids: Vec<String> = match part {
            None => self.checks.iter().filter(|(id, running)| is_over(id, running)).map(|(id, _)| id.clone()).collect(),
            Some(part) => {
                let of_services =
                    part.service_ids.iter().filter_map(|id| self.ids_by_service.get(&lowercase_id(id))).flatten();
                let ids = part.check_ids.iter().map(|id| lowercase_id(id)).chain(of_services.cloned());
                ids.filter(|id| self.checks.get(id).is_some_and(|running| is_over(id, running))).collect()
            }
        };
        // A part may name a check and also its service. Such a check is removed once.
        ended_ids.into_iter().filter_map(|id| self.remove(&id).map(|running| (id, running))).collect()
    }

    fn remove(&mut self, id: &str) -> Option<RunningCheck> {
        let running = self.checks.remove(id)?;
        let service_id = lowercase_id(&running.service_id);
        if let Some(ids) = self.ids_by_service.get_mut(&service_id) {
            ids.remove(id);
            if ids.is_empty() {
                self.ids_by_service.remove(&service_id);
            }
        }
        Some(running)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn running_checks_of(of: &[(&str, &str)]) -> RunningChecks {
        let mut checks = RunningChecks::default();
        for (id, service_id) in of {
            let running = RunningCheck {
                encoded_job: String::new(),
                service_id: (*service_id).to_owned(),
                stop: CancellationToken::new(),
                is_script_refused: false,
            };
            checks.insert((*id).to_owned(), running);
        }
        checks
    }

    /// Returns the ids of the removed checks, in order.
    fn remove_selected(checks: &mut RunningChecks, part: &RowSelection) -> Vec<String> {
        let mut ids: Vec<String> = checks.remove_if(Some(part), |_, _| true).into_iter().map(|(id, _)| id).collect();
        ids.sort();
        ids
    }

    #[test]
    fn a_selection_matches_checks_case_insensitively() {
        let mut running = running_checks_of(&[("a", "Web"), ("b", "web"), ("c", "db"), ("d", ""), ("e", "")]);
        let part =
            RowSelection { service_ids: vec!["WEB".to_owned()], check_ids: vec!["A".to_owned(), "D".to_owned()] };
        assert_eq!(remove_selected(&mut running, &part), ["a", "b", "d"]);
        assert_eq!(remove_selected(&mut running, &RowSelection::service("")), ["e"]);
        assert_eq!(running.count(), 1);
    }

    #[test]
    fn a_check_that_moved_is_found_at_its_new_service_only() {
        let mut running = running_checks_of(&[("a", "web")]);
        let (id, moved) = running.remove_if(Some(&RowSelection::check("a")), |_, _| true).remove(0);
        running.insert(id, RunningCheck { service_id: "DB".to_owned(), ..moved });
        assert_eq!(remove_selected(&mut running, &RowSelection::service("web")), [""; 0]);
        assert_eq!(remove_selected(&mut running, &RowSelection::service("db")), ["a"]);
        assert!(running.ids_by_service.is_empty());
    }
}
