//! Decides how a problem has ended. A problem also vanishes when its service, host or check is removed, so a recovery needs evidence.

use super::message::{ProblemEntry, ProblemResolution, one_line};
use crate::{client::Client, cluster::links::fetch_links};
use konsul_api::{
    availability::InstanceState,
    catalog::{Check, NodeOverview, SHUTDOWN_CHECK_ID, ServiceOverview, is_maintenance_check},
    cluster::{ClusterStatus, Member, MemberState},
    link::{LinkInfo, LinkState},
    problems::TOKENS_EXPIRING,
};
use sha2::{Digest as _, Sha256};

/// The most failing checks that are recorded for one problem.
const CHECKS_PER_PROBLEM_MAX: usize = 16;
const STATUS_CRITICAL: &str = "critical";

/// The current objects of the cluster.
#[derive(Debug, Default)]
pub(super) struct ResolutionEvidence {
    checks: Vec<Check>,
    services: Vec<String>,
    hosts: Vec<String>,
    members: Vec<Member>,
    links: Vec<LinkInfo>,
    /// The name of the node that was asked.
    responding_node: String,
}

/// Returns whether the id of a problem is about this name. Long ids are shortened.
fn is_problem_about(id: &str, name: &str) -> bool {
    id.split_once('/').is_some_and(|(kind, _)| one_line(&format!("{kind}/{name}")).eq_ignore_ascii_case(id))
}

/// Identifies a check among those of one service or host. Its id may be too long for the record.
fn fingerprint(check: &Check) -> u32 {
    let hash = Sha256::digest(format!("{}/{}", check.node, check.check_id).to_ascii_lowercase());
    u32::from_le_bytes([hash[0], hash[1], hash[2], hash[3]])
}

impl ResolutionEvidence {
    /// Reads what is needed to announce that problems have begun.
    pub(super) async fn read_critical_checks(client: &Client) -> anyhow::Result<Self> {
        Ok(Self { checks: client.get("/v1/health/state/critical").await?, ..Self::default() })
    }

    /// Reads what is needed to announce ends as well.
    pub(super) async fn read_all(client: &Client) -> anyhow::Result<Self> {
        let services: Vec<ServiceOverview> = client.get("/v1/cluster/services").await?;
        let hosts: Vec<NodeOverview> = client.get("/v1/cluster/nodes").await?;
        let status: ClusterStatus = client.get("/v1/cluster/status").await?;
        Ok(Self {
            checks: client.get("/v1/health/state/any").await?,
            services: services.into_iter().map(|service| service.name).collect(),
            hosts: hosts.into_iter().map(|host| host.name).collect(),
            members: status.members,
            links: fetch_links(client).await?,
            responding_node: status.node.name,
        })
    }

    /// Returns the checks of the service or host that has this problem.
    fn checks_of_problem(&self, id: &str) -> Vec<&Check> {
        let belongs = |check: &&Check| match id.split_once('/') {
            Some(("service", _)) => is_problem_about(id, &check.service_name),
            Some(("host", _)) => check.service_id.is_empty() && is_problem_about(id, &check.node),
            Some(_) | None => false,
        };
        self.checks
            .iter()
            .filter(belongs)
            .filter(|check| !is_maintenance_check(&check.check_id) && check.check_id != SHUTDOWN_CHECK_ID)
            .collect()
    }

    /// Returns the fingerprints of the checks that have to pass before this problem counts as recovered.
    pub(super) fn failing_check_fingerprints(&self, id: &str) -> Vec<u32> {
        let failing = self.checks_of_problem(id).into_iter().filter(|check| check.status == STATUS_CRITICAL);
        failing.take(CHECKS_PER_PROBLEM_MAX).map(fingerprint).collect()
    }

    /// Returns how a problem has ended that is no longer listed; `None`: it may not have ended.
    pub(super) fn resolution(&self, item: &ProblemEntry) -> Option<ProblemResolution> {
        let id = item.id.as_str();
        let is_among = |names: &[String]| names.iter().any(|name| is_problem_about(id, name));
        match id.split_once('/') {
            Some(("service", _)) if !is_among(&self.services) => Some(ProblemResolution::Removed),
            Some(("host", _)) if !is_among(&self.hosts) => Some(ProblemResolution::Removed),
            Some(("service" | "host", _)) => self.resolution_from_checks(item),
            Some(("member", _)) => self.member_resolution(id),
            Some(("link", _)) => self.link_resolution(id),
            // Nothing was repaired, or the other side may only be out of reach.
            Some(("maintenance" | "reboot" | "reboot-wait", _)) => Some(ProblemResolution::Unknown),
            // The next run has only begun, or the key was deleted.
            Some(("job", _)) => Some(ProblemResolution::Unknown),
            // The tokens may have expired.
            None if id == TOKENS_EXPIRING => Some(ProblemResolution::Unknown),
            None if id == "split" => Some(ProblemResolution::Unknown),
            // All other ids with a name are about a host.
            Some(_) if !is_among(&self.hosts) => Some(ProblemResolution::Removed),
            // Only the node itself knows when its certificate ends.
            Some(("certificate", _)) if !is_problem_about(id, &self.responding_node) => None,
            Some(_) | None => Some(ProblemResolution::Recovered),
        }
    }

    /// Returns how the problem of a service or host has ended, judged by the checks that failed when it was announced. Returns `None` if
    /// one of them still keeps its instance from working, unless that instance is in maintenance.
    fn resolution_from_checks(&self, item: &ProblemEntry) -> Option<ProblemResolution> {
        let checks = self.checks_of_problem(&item.id);
        let was_failing = |check: &&Check| item.failing_checks.contains(&fingerprint(check));
        let still_registered: Vec<&Check> = checks.into_iter().filter(was_failing).collect();
        let critical = still_registered.iter().filter(|check| check.status == STATUS_CRITICAL);
        let mut states = critical.map(|check| self.state_of(&check.node, &check.service_id));
        if let Some(state) = states.find(|state| !state.works()) {
            return (state == InstanceState::Maintenance).then_some(ProblemResolution::Maintenance);
        }
        Some(match item.failing_checks.len() {
            // An older version has announced the problem.
            0 => ProblemResolution::Unknown,
            announced_count if still_registered.len() < announced_count => ProblemResolution::CheckRemoved,
            _ => ProblemResolution::Recovered,
        })
    }

    fn member_resolution(&self, id: &str) -> Option<ProblemResolution> {
        let Some(member) = self.members.iter().find(|member| is_problem_about(id, &member.name)) else {
            return Some(ProblemResolution::Removed);
        };
        if member.state == Some(MemberState::Alive) {
            return Some(ProblemResolution::Recovered);
        }
        (self.state_of(&member.name, "") == InstanceState::Maintenance).then_some(ProblemResolution::Maintenance)
    }

    /// Returns how the problem of a link has ended, or `None` while a server reports that the link is not up.
    fn link_resolution(&self, id: &str) -> Option<ProblemResolution> {
        let link = self.links.iter().find(|link| is_problem_about(id, &link.datacenter));
        let Some(outgoing) = link.and_then(|link| link.outgoing.as_ref()) else {
            return Some(ProblemResolution::Removed);
        };
        // A server that does not answer has a problem of its own.
        let mut states =
            outgoing.servers.iter().map(|server| server.state).filter(|state| *state != LinkState::Unknown);
        states.all(|state| state == LinkState::Up).then_some(ProblemResolution::Recovered)
    }

    /// Returns the state of an instance, or of the host itself if `service_id` is empty.
    fn state_of(&self, host: &str, service_id: &str) -> InstanceState {
        let on_host = self.checks.iter().filter(|check| check.node.eq_ignore_ascii_case(host));
        InstanceState::of(on_host.filter(|check| check.service_id.is_empty() || check.service_id == service_id))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use konsul_api::catalog::NODE_MAINTENANCE_CHECK_ID;
    use serde_json::json;

    /// Describes the host n2 with the service web. A check is its id, its service and its status.
    fn cluster_with_checks(checks: &[[&str; 3]]) -> ResolutionEvidence {
        let check = |[id, service, status]: &[&str; 3]| Check {
            node: "n2".to_owned(),
            check_id: (*id).to_owned(),
            service_id: (*service).to_owned(),
            service_name: (*service).to_owned(),
            status: (*status).to_owned(),
            ..Check::default()
        };
        let checks = checks.iter().map(check).collect();
        ResolutionEvidence {
            checks,
            services: vec!["web".to_owned()],
            hosts: vec!["n2".to_owned()],
            ..ResolutionEvidence::default()
        }
    }

    #[test]
    fn a_service_or_host_has_recovered_only_if_the_failing_check_passes() {
        for (id, service) in [("service/web", "web"), ("host/n2", "")] {
            let failing = ["a", service, STATUS_CRITICAL];
            let other = ["b", service, "passing"];
            let of_older_version = ProblemEntry::new(id.to_owned(), "");
            let item = ProblemEntry {
                failing_checks: cluster_with_checks(&[failing, other]).failing_check_fingerprints(id),
                ..of_older_version.clone()
            };
            for (now, expected) in [
                (cluster_with_checks(&[["a", service, "passing"]]), Some(ProblemResolution::Recovered)),
                (cluster_with_checks(&[other]), Some(ProblemResolution::CheckRemoved)),
                (
                    cluster_with_checks(&[failing, [NODE_MAINTENANCE_CHECK_ID, "", STATUS_CRITICAL]]),
                    Some(ProblemResolution::Maintenance),
                ),
                (cluster_with_checks(&[failing]), None),
                (ResolutionEvidence::default(), Some(ProblemResolution::Removed)),
            ] {
                assert_eq!(now.resolution(&item), expected, "{id}: {now:?}");
            }
            assert_eq!(cluster_with_checks(&[other]).resolution(&of_older_version), Some(ProblemResolution::Unknown));
        }
    }

    #[test]
    fn a_member_problem_resolves_as_recovered_if_the_member_is_alive_and_as_removed_if_it_is_gone() {
        let ending = |id: &str, state: &str, checks: &[[&str; 3]]| {
            let member = json!({ "id": 2, "name": "n2", "rpc": "", "http": "", "role": "follower", "voter": true, "state": state });
            let members = vec![serde_json::from_value(member).expect("a member")];
            ResolutionEvidence { members, ..cluster_with_checks(checks) }
                .resolution(&ProblemEntry::new(id.to_owned(), ""))
        };
        assert_eq!(ending("member/n2", "alive", &[]), Some(ProblemResolution::Recovered));
        assert_eq!(ending("member/n2", "down", &[]), None);
        assert_eq!(
            ending("member/n2", "down", &[[NODE_MAINTENANCE_CHECK_ID, "", STATUS_CRITICAL]]),
            Some(ProblemResolution::Maintenance)
        );
        assert_eq!(ending("certificate/n2", "alive", &[]), None, "another node was asked");
        for id in ["member/n3", "certificate/n3", "backup-saved/n3"] {
            assert_eq!(ending(id, "alive", &[]), Some(ProblemResolution::Removed), "{id}");
        }
    }
}
