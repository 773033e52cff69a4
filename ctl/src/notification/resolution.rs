//! Decides how a problem has ended. A problem also vanishes when its service, host or check is removed, so a recovery needs evidence.

use super::message::{ProblemEntry, Resolution, one_line};
use crate::client::Client;
use konsul_api::{
    catalog::{Check, NodeOverview, ServiceOverview},
    cluster::{ClusterStatus, Member, MemberState},
};
use sha2::{Digest as _, Sha256};

/// The most failing checks that are recorded for one problem.
const CHECKS_MAX: usize = 16;
const CRITICAL: &str = "critical";
const HOST_MAINTENANCE: &str = "_node_maintenance";
const SERVICE_MAINTENANCE: &str = "_service_maintenance:";

/// The current objects of the cluster.
#[derive(Debug, Default)]
pub(super) struct Evidence {
    checks: Vec<Check>,
    services: Vec<String>,
    hosts: Vec<String>,
    members: Vec<Member>,
    /// The name of the node that was asked.
    node: String,
}

/// Returns whether the id of a problem is about this name. Long ids are shortened.
fn is_about(id: &str, name: &str) -> bool {
    id.split_once('/').is_some_and(|(kind, _)| one_line(&format!("{kind}/{name}")).eq_ignore_ascii_case(id))
}

fn is_maintenance(check: &Check) -> bool {
    check.check_id == HOST_MAINTENANCE || check.check_id.starts_with(SERVICE_MAINTENANCE)
}

/// Identifies a check among those of one service or host. Its id may be too long for the record.
fn fingerprint(check: &Check) -> u32 {
    let hash = Sha256::digest(format!("{}/{}", check.node, check.check_id).to_ascii_lowercase());
    u32::from_le_bytes([hash[0], hash[1], hash[2], hash[3]])
}

impl Evidence {
    /// Reads what is needed to announce that problems have begun.
    pub(super) async fn read_for_failures(client: &Client) -> anyhow::Result<Self> {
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
            node: status.node.name,
        })
    }

    /// Returns the checks of the service or host that has this problem.
    fn checks_of(&self, id: &str) -> Vec<&Check> {
        let belongs = |check: &&Check| match id.split_once('/') {
            Some(("service", _)) => is_about(id, &check.service_name),
            Some(("host", _)) => check.service_id.is_empty() && is_about(id, &check.node),
            Some(_) | None => false,
        };
        self.checks.iter().filter(belongs).filter(|check| !is_maintenance(check)).collect()
    }

    /// Returns the fingerprints of the checks that have to pass before this problem counts as recovered.
    pub(super) fn failing_checks(&self, id: &str) -> Vec<u32> {
        let failing = self.checks_of(id).into_iter().filter(|check| check.status == CRITICAL);
        failing.take(CHECKS_MAX).map(fingerprint).collect()
    }

    /// Returns how a problem has ended that is no longer listed; `None`: it may not have ended.
    pub(super) fn resolution(&self, item: &ProblemEntry) -> Option<Resolution> {
        let id = item.id.as_str();
        let is_among = |names: &[String]| names.iter().any(|name| is_about(id, name));
        match id.split_once('/') {
            Some(("service", _)) if !is_among(&self.services) => Some(Resolution::Removed),
            Some(("host", _)) if !is_among(&self.hosts) => Some(Resolution::Removed),
            Some(("service" | "host", _)) => self.check_resolution(item),
            Some(("member", _)) => self.member_resolution(id),
            // Nothing was repaired, or the other side may only be out of reach.
            Some(("maintenance", _)) => Some(Resolution::Unknown),
            None if id == "split" => Some(Resolution::Unknown),
            // All other ids with a name are about a host.
            Some(_) if !is_among(&self.hosts) => Some(Resolution::Removed),
            // Only the node itself knows when its certificate ends.
            Some(("certificate", _)) if !is_about(id, &self.node) => None,
            Some(_) | None => Some(Resolution::Recovered),
        }
    }

    fn check_resolution(&self, item: &ProblemEntry) -> Option<Resolution> {
        let checks = self.checks_of(&item.id);
        let has_failed = |check: &&Check| item.failing_checks.contains(&fingerprint(check));
        let left: Vec<&Check> = checks.into_iter().filter(has_failed).collect();
        if let Some(failing) = left.iter().find(|check| check.status == CRITICAL) {
            return self.is_in_maintenance(&failing.node, &failing.service_id).then_some(Resolution::Maintenance);
        }
        Some(match item.failing_checks.len() {
            // An older version has announced the problem.
            0 => Resolution::Unknown,
            failed if left.len() < failed => Resolution::CheckRemoved,
            _ => Resolution::Recovered,
        })
    }

    fn member_resolution(&self, id: &str) -> Option<Resolution> {
        let Some(member) = self.members.iter().find(|member| is_about(id, &member.name)) else {
            return Some(Resolution::Removed);
        };
        if member.state == Some(MemberState::Alive) {
            return Some(Resolution::Recovered);
        }
        self.is_in_maintenance(&member.name, "").then_some(Resolution::Maintenance)
    }

    fn is_in_maintenance(&self, host: &str, service_id: &str) -> bool {
        let mut marks =
            self.checks.iter().filter(|check| is_maintenance(check) && check.node.eq_ignore_ascii_case(host));
        marks.any(|mark| mark.service_id.is_empty() || mark.service_id == service_id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    /// Describes the host n2 with the service web. A check is its id, its service and its status.
    fn with_checks(checks: &[[&str; 3]]) -> Evidence {
        let check = |[id, service, status]: &[&str; 3]| Check {
            node: "n2".to_owned(),
            check_id: (*id).to_owned(),
            service_id: (*service).to_owned(),
            service_name: (*service).to_owned(),
            status: (*status).to_owned(),
            ..Check::default()
        };
        let checks = checks.iter().map(check).collect();
        Evidence { checks, services: vec!["web".to_owned()], hosts: vec!["n2".to_owned()], ..Evidence::default() }
    }

    #[test]
    fn a_service_or_host_has_recovered_only_if_the_failing_check_passes() {
        for (id, service) in [("service/web", "web"), ("host/n2", "")] {
            let failing = ["a", service, CRITICAL];
            let other = ["b", service, "passing"];
            let of_older_version = ProblemEntry::new(id.to_owned(), "");
            let item = ProblemEntry {
                failing_checks: with_checks(&[failing, other]).failing_checks(id),
                ..of_older_version.clone()
            };
            for (now, expected) in [
                (with_checks(&[["a", service, "passing"]]), Some(Resolution::Recovered)),
                (with_checks(&[other]), Some(Resolution::CheckRemoved)),
                (with_checks(&[failing, [HOST_MAINTENANCE, "", CRITICAL]]), Some(Resolution::Maintenance)),
                (with_checks(&[failing]), None),
                (Evidence::default(), Some(Resolution::Removed)),
            ] {
                assert_eq!(now.resolution(&item), expected, "{id}: {now:?}");
            }
            assert_eq!(with_checks(&[other]).resolution(&of_older_version), Some(Resolution::Unknown));
        }
    }

    #[test]
    fn a_member_has_recovered_only_if_it_is_alive_and_its_problems_are_removed_with_it() {
        let ending = |id: &str, state: &str, checks: &[[&str; 3]]| {
            let member = json!({ "id": 2, "name": "n2", "rpc": "", "http": "", "role": "follower", "voter": true, "state": state });
            let members = vec![serde_json::from_value(member).expect("a member")];
            Evidence { members, ..with_checks(checks) }.resolution(&ProblemEntry::new(id.to_owned(), ""))
        };
        assert_eq!(ending("member/n2", "alive", &[]), Some(Resolution::Recovered));
        assert_eq!(ending("member/n2", "down", &[]), None);
        assert_eq!(ending("member/n2", "down", &[[HOST_MAINTENANCE, "", CRITICAL]]), Some(Resolution::Maintenance));
        assert_eq!(ending("certificate/n2", "alive", &[]), None, "another node was asked");
        for id in ["member/n3", "certificate/n3", "backup-saved/n3"] {
            assert_eq!(ending(id, "alive", &[]), Some(Resolution::Removed), "{id}");
        }
    }
}
