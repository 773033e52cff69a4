//! The report of the leader's autopilot about the servers. Any node can request it.

use crate::cluster::replaced_servers::ReplacedServers;
use konsul_api::number::majority;
use konsul_api::number::to_u64;
use konsul_state::{DecodeError, decode_versioned, encode_versioned, fields};

const FORMAT_VERSION: u8 = 1;

/// The health of the cluster, as its leader sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Report {
    pub term: u64,
    pub servers: Vec<ServerReport>,
    /// Explanations for changes that autopilot delays or refuses.
    pub notes: Vec<String>,
}

/// A server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServerReport {
    pub id: u64,
    pub name: String,
    pub rpc_address: String,
    pub http_address: String,
    pub leader: bool,
    pub voter: bool,
    pub stays_learner: bool,
    /// Whether it answered recently.
    pub alive: bool,
    pub healthy: bool,
    /// The time since which `healthy` has its value, in milliseconds since 1970.
    pub stable_since_ms: u64,
    pub last_contact_us: u64,
    pub last_term: u64,
    pub last_index: u64,
}

impl Report {
    /// Returns the servers that should answer: all except the silent learners that new servers have replaced.
    pub(super) fn expected_servers(&self, replaced: &ReplacedServers) -> impl Iterator<Item = &ServerReport> {
        self.servers.iter().filter(|server| server.voter || server.alive || !replaced.is_replaced(server.id))
    }

    /// Returns whether every expected server is healthy.
    pub fn is_healthy(&self, replaced: &ReplacedServers) -> bool {
        self.expected_servers(replaced).all(|server| server.healthy)
    }

    /// Returns the number of voters that may fail.
    pub fn failure_tolerance(&self) -> u64 {
        let voters = self.servers.iter().filter(|server| server.voter).count();
        let healthy_voters = self.servers.iter().filter(|server| server.voter && server.healthy).count();
        to_u64(healthy_voters.saturating_sub(majority(voters)))
    }

    /// Returns the number of voters that could fail if all intended voters were healthy. `configured_voters`: the number of voters in the
    /// configuration; the actual number counts if it is greater. Two voters are less available than one, so they stand for three.
    pub(super) fn intended_tolerance(&self, configured_voters: usize) -> u64 {
        let voters = self.servers.iter().filter(|server| server.voter).count();
        match configured_voters.max(voters) {
            2 => 1,
            intended => to_u64(intended.saturating_sub(1) / 2),
        }
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        encode_versioned(FORMAT_VERSION, self)
    }

    /// Decodes the report that [`konsul_replication::raft::Membership::fetch_autopilot_report`] returns.
    pub fn decode(bytes: &[u8]) -> Result<Report, DecodeError> {
        decode_versioned(FORMAT_VERSION, "report of the autopilot", bytes)
    }
}

fields!(Report { term, servers, notes });
fields!(ServerReport {
    id,
    name,
    rpc_address,
    http_address,
    leader,
    voter,
    stays_learner,
    alive,
    healthy,
    stable_since_ms,
    last_contact_us,
    last_term,
    last_index
});

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mangled::fuzz;

    fn server(id: u64, voter: bool, healthy: bool) -> ServerReport {
        ServerReport {
            id,
            name: format!("n{id}"),
            rpc_address: "h:1".into(),
            http_address: "http://h:2".into(),
            leader: id == 1,
            voter,
            stays_learner: !voter,
            alive: true,
            healthy,
            stable_since_ms: 5,
            last_contact_us: 6,
            last_term: 7,
            last_index: 300,
        }
    }

    fn report() -> Report {
        let servers = vec![server(1, true, true), server(2, false, false)];
        Report { term: 3, servers, notes: vec!["waits".into()] }
    }

    #[test]
    fn a_report_round_trips() {
        let report = report();
        let bytes = report.encode();
        assert_eq!(Report::decode(&bytes), Ok(report));
        assert_eq!(bytes[..8], [1, 3, 2, 1, 2, b'n', b'1', 3], "version 1 as it was first written");
        assert!(Report::decode(&bytes[1..]).is_err());
    }

    #[test]
    fn failure_tolerance_is_the_number_of_healthy_voters_beyond_a_majority() {
        let of = |healthy: &[bool]| {
            let servers = (1..).zip(healthy).map(|(id, healthy)| server(id, true, *healthy)).collect();
            let report = Report { term: 1, servers, notes: Vec::new() };
            (report.is_healthy(&ReplacedServers::default()), report.failure_tolerance())
        };
        assert_eq!(of(&[true]), (true, 0));
        assert_eq!(of(&[true, true, true]), (true, 1));
        assert_eq!(of(&[true, true, false]), (false, 0));
        assert_eq!(of(&[true, true, true, true, false]), (false, 1));
    }

    #[test]
    fn the_intended_tolerance_includes_unhealthy_and_missing_voters() {
        let of = |voters: u64, configured_voters| {
            let servers = (1..=voters).map(|id| server(id, true, false)).collect();
            Report { term: 1, servers, notes: Vec::new() }.intended_tolerance(configured_voters)
        };
        for (voters, configured_voters, tolerance) in
            [(1, 0, 0), (2, 0, 1), (3, 0, 1), (4, 0, 1), (5, 0, 2), (2, 3, 1), (5, 3, 2)]
        {
            assert_eq!(of(voters, configured_voters), tolerance, "{voters} voters of {configured_voters}");
        }
    }

    #[test]
    fn a_mangled_report_is_refused_without_a_panic() {
        let report = report();
        fuzz(&[report.encode()], |bytes| drop(Report::decode(bytes)));
    }
}
