//! The leader registers every member of the cluster in the catalog: as a host with the service `consul` and the check `serfHealth`,
//! which clients of Consul expect. Only differences are written.
//!
//! The health of a member is derived from autopilot's contact times, which exclude the time when the leader itself was isolated. A
//! new leader does not change the health of a member until the member has answered, or has been silent for long enough.
//!
//! A new member takes over the rows of an earlier host with its name. At the same address it is the same machine, whose applications still
//! run. At another address it loses what applications have registered with that host.

use super::member_addresses::MemberAddressPoller;
use super::{LeaderDeps, Report, ServerReport};
use crate::cluster::catalog_address::DesiredCatalogAddress;
use konsul_api::catalog::IMPORTED_FROM_META_KEY;
use konsul_api::text_formats::check::UNREACHABLE_OUTPUT;
use konsul_replication::clock::ticks::next_tick;
use konsul_replication::raft::{Consensus, Consistency, node_uuid};
use konsul_replication::raft_types::NodeInfo;
use konsul_replication::telemetry::chain;
use konsul_state::{
    CatalogWrite, Check, CheckReport, CheckStatus, DecodeError, Deregistration, HostRows, Locality, Node, Registration,
    RegistrationOrigin, SERF_HEALTH, Service, StateError, StringPairs, View,
};
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;
use tokio::time::{Sleep, sleep};
use tokio_util::sync::CancellationToken;

/// Pause between two rounds: the interval of autopilot.
const ROUND_INTERVAL: Duration = Duration::from_millis(100);
/// Pause before autopilot has published its first report.
const STARTUP_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Runs until `stop`, the end of the term.
pub(super) async fn run(deps: LeaderDeps, stop: CancellationToken) {
    let mut duty = MemberRegistrar {
        deps,
        address_poller: MemberAddressPoller::default(),
        has_caught_up: false,
        names_at_last_cleanup: None,
        last_error: None,
    };
    while let Some(pause) = stop.run_until_cancelled(duty.run_round()).await {
        stop.run_until_cancelled(pause).await;
    }
}

struct MemberRegistrar {
    deps: LeaderDeps,
    address_poller: MemberAddressPoller,
    /// Whether this node has applied everything that earlier leaders wrote.
    has_caught_up: bool,
    /// The names of the members when the catalog was last cleaned up.
    names_at_last_cleanup: Option<BTreeSet<String>>,
    /// The error of the last round. A repeated error is not logged again.
    last_error: Option<String>,
}

/// A change of a host in the catalog.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct HostUpdate {
    pub(super) status: CheckStatus,
    /// Whether the catalog has the host under the id of an earlier one with this name.
    replaces_node_id: bool,
    /// The data of the host that clients registered; `None`: the host is unchanged, and only its service or its check is written.
    client_fields: Option<ClientOwnedFields>,
}

/// Data of a member that clients registered. The id and the addresses come from the cluster.
#[derive(Debug, Default, PartialEq, Eq)]
struct ClientOwnedFields {
    tagged_addresses: Vec<(String, String)>,
    meta: Vec<(String, String)>,
    region: String,
    zone: String,
}

/// The rows of a host in the catalog.
#[derive(Debug, Default)]
pub(super) struct CatalogRows<'v> {
    pub(super) node: Option<Node<'v>>,
    pub(super) service: Option<Service<'v>>,
    pub(super) check: Option<Check<'v>>,
}

/// The intended rows of a host that belongs to the cluster.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct DesiredHost {
    pub(super) name: String,
    pub(super) uuid: String,
    pub(super) address: String,
    /// The port of the service `consul`, which every member has; `None`: the host is not a member.
    pub(super) consul_service_port: Option<u16>,
    /// `None`: unchanged, because the leader does not know the health yet.
    pub(super) status: Option<CheckStatus>,
    /// The output of the check while the host is critical.
    pub(super) critical_output: String,
}

impl MemberRegistrar {
    /// Updates the catalog. Returns the pause before the next round.
    async fn run_round(&mut self) -> Sleep {
        let membership = self.deps.consensus.membership();
        let Some(report) = membership.fetch_autopilot_report().await else { return sleep(STARTUP_POLL_INTERVAL) };
        let failed = match Report::decode(&report) {
            Ok(report) => self.register(&report).await.err(),
            Err(error) => Some(error.to_string()),
        };
        if failed != self.last_error
            && let Some(error) = &failed
        {
            tracing::warn!(error, "the members were not written to the catalog; the leader tries again");
        }
        self.last_error = failed;
        next_tick(ROUND_INTERVAL)
    }

    /// Writes the rows of the members that differ from the catalog. If the set of members has changed, also removes the former ones.
    async fn register(&mut self, report: &Report) -> Result<(), String> {
        let consensus = self.deps.consensus.clone();
        if !self.has_caught_up {
            consensus.permit(Consistency::Leader).await.map_err(|error| chain(&error))?;
            self.has_caught_up = true;
        }
        self.address_poller.refresh(&self.deps.address_resolver, &report.servers);
        for server in report.servers.iter().filter(|server| !is_replaced(server, &report.servers)) {
            self.register_member(server).await?;
        }
        let members: BTreeSet<String> = report.servers.iter().map(|server| server.name.to_ascii_lowercase()).collect();
        if self.names_at_last_cleanup.as_ref() != Some(&members) {
            self.deregister_former_members(&members).await?;
            self.names_at_last_cleanup = Some(members);
        }
        Ok(())
    }

    /// Writes the rows of one member if they differ from the catalog.
    async fn register_member(&self, server: &ServerReport) -> Result<(), String> {
        let consensus = &self.deps.consensus;
        let cluster_id = consensus.identity().cluster_id;
        let mut host = DesiredHost::from_report(server, cluster_id, self.deps.config.critical_after);
        let wanted_address = self.address_poller.wanted_address(server.id);
        let mut other_machine = HostRows::default();
        let update = read_state(consensus, |view| {
            let known = CatalogRows::read(view, &host.name)?;
            host.set_address(wanted_address, &known);
            if host.replaces_other_machine(&known) {
                other_machine = view.host_rows(&host.name)?;
            }
            host.needed_update(&known)
        });
        let Some(update) = update? else { return Ok(()) };
        let removals = removals_of_api_registrations(&host.name, &other_machine).map_err(|error| chain(&error))?;
        if !removals.is_empty() && wanted_address == DesiredCatalogAddress::Unknown {
            // The member has not named its address yet. With `node.address`, it may still have that of the earlier host.
            return host.mark_earlier_host_critical(consensus, &update).await;
        }
        // The removals come first, because the update erases the address by which the next leader would repeat them.
        for removal in removals {
            propose(consensus, &CatalogWrite::Deregister(removal)).await?;
            tracing::info!(
                member = host.name,
                service = removal.service_id,
                check = removal.check_id,
                "a registration of an earlier host with this name was removed"
            );
        }
        let status = update.status.api_name();
        tracing::info!(member = host.name, status, "the member was registered in the catalog");
        host.propose_update(consensus, &update).await
    }

    /// Deregisters the hosts of former members.
    async fn deregister_former_members(&self, members: &BTreeSet<String>) -> Result<(), String> {
        let consensus = &self.deps.consensus;
        for name in read_state(consensus, |view| former_members(view, members))? {
            tracing::info!(member = name, "a removed member was deregistered from the catalog");
            propose(consensus, &CatalogWrite::Deregister(Deregistration { node: &name, service_id: "", check_id: "" }))
                .await?;
        }
        Ok(())
    }
}

/// Returns whether a newer member has the same name: the same host joined again, or there is a copy of it. The catalog can have
/// only one of them.
fn is_replaced(server: &ServerReport, servers: &[ServerReport]) -> bool {
    servers.iter().any(|other| other.id > server.id && other.name.eq_ignore_ascii_case(&server.name))
}

/// Returns the removals of the services and host checks that clients have registered with this host, or with its address. A
/// host removes those of files itself.
fn removals_of_api_registrations<'r>(
    node: &'r str,
    rows: &'r HostRows,
) -> Result<Vec<Deregistration<'r>>, DecodeError> {
    let mut removals = Vec::new();
    for service in rows.services()?.into_iter().map(|row| row.value) {
        let has_host_address = service.origin == RegistrationOrigin::Catalog && service.address.is_empty();
        if service.origin == RegistrationOrigin::Agent || has_host_address {
            removals.push(Deregistration { node, service_id: service.id, check_id: "" });
        }
    }
    for check in rows.checks()?.into_iter().map(|row| row.value) {
        if check.origin == RegistrationOrigin::Agent && check.service_id.is_empty() {
            removals.push(Deregistration { node, service_id: "", check_id: check.id });
        }
    }
    Ok(removals)
}

/// Reads from the state.
fn read_state<T>(consensus: &Consensus, read: impl FnOnce(&View) -> Result<T, StateError>) -> Result<T, String> {
    consensus.state().view().and_then(|view| read(&view)).map_err(|error| chain(&error))
}

pub(super) async fn propose(consensus: &Consensus, write: &CatalogWrite<'_>) -> Result<(), String> {
    consensus.propose(write).await.map(drop).map_err(|error| chain(&error))
}

/// Returns the hosts that the cluster itself has registered, and that are now neither members nor agents. `members` has lowercase names.
fn former_members(view: &View, members: &BTreeSet<String>) -> Result<Vec<String>, StateError> {
    let mut former = Vec::new();
    for node in view.nodes()? {
        let name = node.value.name;
        let is_member_or_agent = members.contains(&name.to_ascii_lowercase()) || view.agent_host(name)?.is_some();
        if !is_member_or_agent
            && view.check(name, SERF_HEALTH)?.is_some_and(|check| check.value.origin == RegistrationOrigin::Cluster)
        {
            former.push(name.to_owned());
        }
    }
    Ok(former)
}

impl<'v> CatalogRows<'v> {
    pub(super) fn read(view: &'v View, name: &str) -> Result<CatalogRows<'v>, StateError> {
        Ok(CatalogRows {
            node: view.node(name)?.map(|row| row.value),
            service: view.service(name, CONSUL_SERVICE_NAME)?.map(|row| row.value),
            check: view.check(name, SERF_HEALTH)?.map(|row| row.value),
        })
    }
}

/// The name of the service whose instances are the members.
pub(crate) const CONSUL_SERVICE_NAME: &str = "consul";

/// The version of Consul that this API is compatible with. Clients behave differently for different versions.
pub const CONSUL_VERSION: &str = "1.8.7";

/// Metadata that every host in Consul has.
const NETWORK_SEGMENT_META: (&str, &str) = ("consul-network-segment", "");

/// Metadata of a Consul server of that version, which clients read.
const SERVICE_META: [(&str, &str); 5] = [
    ("raft_version", "3"),
    ("serf_protocol_current", "2"),
    ("serf_protocol_max", "5"),
    ("serf_protocol_min", "1"),
    ("version", CONSUL_VERSION),
];

/// The tagged addresses that the leader writes.
const CLUSTER_ADDRESS_TAGS: [&str; 6] = ["lan", "lan_ipv4", "lan_ipv6", "wan", "wan_ipv4", "wan_ipv6"];

/// Copies the pairs that have none of these names.
fn pairs_except(pairs: Option<&StringPairs<'_>>, names: &[&str]) -> Vec<(String, String)> {
    let others = pairs.into_iter().flatten().filter(|(name, _)| !names.contains(name));
    others.map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
}

/// Adds the pairs of clients to those of the cluster, and sorts them.
fn merge_pairs<'p>(mut pairs: StringPairs<'p>, of_clients: &'p [(String, String)]) -> StringPairs<'p> {
    pairs.extend(of_clients.iter().map(|(name, value)| (name.as_str(), value.as_str())));
    pairs.sort_unstable();
    pairs
}

impl ClientOwnedFields {
    fn from_node(node: &Node<'_>) -> ClientOwnedFields {
        let (segment_key, _) = NETWORK_SEGMENT_META;
        ClientOwnedFields {
            tagged_addresses: pairs_except(node.tagged_addresses.as_ref(), &CLUSTER_ADDRESS_TAGS),
            // An import changes and removes the hosts with its mark. This one belongs to the cluster now.
            meta: pairs_except(node.meta.as_ref(), &[segment_key, IMPORTED_FROM_META_KEY]),
            region: node.locality.region.to_owned(),
            zone: node.locality.zone.to_owned(),
        }
    }
}

impl DesiredHost {
    fn from_report(server: &ServerReport, cluster_id: [u8; 16], critical_after: Duration) -> DesiredHost {
        let ServerReport { name, rpc_address, http_address, .. } = server;
        let info = NodeInfo { name: name.clone(), peer_address: rpc_address.clone(), http_url: http_address.clone() };
        let (address, port) =
            info.peer_or_client_address().rsplit_once(':').unwrap_or_else(|| (info.peer_or_client_address(), ""));
        let is_silent = Duration::from_micros(server.last_contact_us) >= critical_after;
        let status = if server.leader || server.alive {
            Some(CheckStatus::Passing)
        } else if is_silent {
            Some(CheckStatus::Critical)
        } else {
            None
        };
        DesiredHost {
            uuid: node_uuid(cluster_id, server.id),
            address: address.trim_start_matches('[').trim_end_matches(']').to_owned(),
            consul_service_port: Some(port.parse().unwrap_or(0)),
            name: info.name,
            status,
            critical_output: UNREACHABLE_OUTPUT.to_owned(),
        }
    }

    /// Replaces the address for other nodes by the one for the catalog.
    fn set_address(&mut self, wanted: DesiredCatalogAddress, known: &CatalogRows<'_>) {
        let registered = known.node.as_ref().filter(|node| node.id.eq_ignore_ascii_case(&self.uuid));
        match (wanted, registered) {
            (DesiredCatalogAddress::Specific(ip), _) => self.address = ip.to_string(),
            (DesiredCatalogAddress::Unknown, Some(node)) => node.address.clone_into(&mut self.address),
            (DesiredCatalogAddress::Unknown, None) | (DesiredCatalogAddress::SameAsPeerAddress, _) => {}
        }
    }

    fn has_other_id(&self, node: &Node<'_>) -> bool {
        !node.id.is_empty() && !node.id.eq_ignore_ascii_case(&self.uuid)
    }

    /// Returns whether the rows are those of an earlier host with this name and another address.
    fn replaces_other_machine(&self, known: &CatalogRows<'_>) -> bool {
        // A host that is absent since a restore or a recovery has no id, and a check that no leader has written.
        let is_absent = known.check.as_ref().is_some_and(|check| check.origin != RegistrationOrigin::Cluster);
        known.node.as_ref().is_some_and(|node| (is_absent || self.has_other_id(node)) && node.address != self.address)
    }

    fn node_row<'k>(&'k self, client_fields: &'k ClientOwnedFields) -> Node<'k> {
        let address = self.address.as_str();
        let tagged: StringPairs<'_> = match address.parse() {
            Ok(IpAddr::V4(_)) => ["lan", "lan_ipv4", "wan", "wan_ipv4"].map(|network| (network, address)).into(),
            Ok(IpAddr::V6(_)) => ["lan", "lan_ipv6", "wan", "wan_ipv6"].map(|network| (network, address)).into(),
            Err(_) => ["lan", "wan"].map(|network| (network, address)).into(),
        };
        let tagged = merge_pairs(tagged, &client_fields.tagged_addresses);
        let meta = merge_pairs(vec![NETWORK_SEGMENT_META], &client_fields.meta);
        let locality = Locality { region: &client_fields.region, zone: &client_fields.zone };
        Node { name: &self.name, id: &self.uuid, address, tagged_addresses: Some(tagged), locality, meta: Some(meta) }
    }

    fn service_row(&self) -> Option<Service<'_>> {
        let port = self.consul_service_port?;
        let origin = RegistrationOrigin::Cluster;
        let meta = Some(SERVICE_META.into());
        Some(Service { id: CONSUL_SERVICE_NAME, name: CONSUL_SERVICE_NAME, port, meta, origin, ..Service::default() })
    }

    pub(super) fn check_row(&self, status: CheckStatus) -> Check<'_> {
        Check {
            node: &self.name,
            id: SERF_HEALTH,
            name: "Serf Health Status",
            status,
            output: match status {
                CheckStatus::Passing | CheckStatus::Warning => "Agent alive and reachable",
                CheckStatus::Critical => self.critical_output.as_str(),
            },
            origin: RegistrationOrigin::Cluster,
            ..Check::default()
        }
    }

    /// Returns the necessary changes, or `None` if the catalog is up to date.
    pub(super) fn needed_update(&self, known: &CatalogRows<'_>) -> Result<Option<HostUpdate>, StateError> {
        let known_status = known.check.as_ref().map(|check| check.status);
        // A host without a check has just joined, so it must be alive.
        let status = self.status.or(known_status).unwrap_or(CheckStatus::Passing);
        let client_fields = known.node.as_ref().map(ClientOwnedFields::from_node).unwrap_or_default();
        let is_same_host = known.node.as_ref() == Some(&self.node_row(&client_fields));
        let is_same_service = self.service_row().is_none_or(|service| known.service == Some(service));
        let is_same_check = known.check.as_ref() == Some(&self.check_row(status));
        if is_same_host && is_same_service && is_same_check {
            return Ok(None);
        }
        let has_other_id = known.node.as_ref().is_some_and(|node| self.has_other_id(node));
        // An earlier host with this name has to be marked as critical first, unless it already is.
        let replaces_node_id = has_other_id && known_status.is_some_and(|status| status != CheckStatus::Critical);
        let client_fields = if is_same_host { None } else { Some(client_fields) };
        Ok(Some(HostUpdate { status, replaces_node_id, client_fields }))
    }

    /// Ends the sessions of an earlier host with this name, and frees the name, which no other host can take while that one is alive.
    async fn mark_earlier_host_critical(&self, consensus: &Consensus, update: &HostUpdate) -> Result<(), String> {
        if !update.replaces_node_id {
            return Ok(());
        }
        let output = "another host took its place";
        let report = CheckReport { node: &self.name, check_id: SERF_HEALTH, status: CheckStatus::Critical, output };
        propose(consensus, &CatalogWrite::ReportCheck(report)).await
    }

    pub(super) async fn propose_update(&self, consensus: &Consensus, update: &HostUpdate) -> Result<(), String> {
        self.mark_earlier_host_critical(consensus, update).await?;
        let nothing = ClientOwnedFields::default();
        let registration = Registration {
            node: self.node_row(update.client_fields.as_ref().unwrap_or(&nothing)),
            skip_node_update: update.client_fields.is_none(),
            service: self.service_row(),
            checks: vec![self.check_row(update.status)],
            ..Registration::default()
        };
        propose(consensus, &CatalogWrite::Register(registration)).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CRITICAL_THRESHOLD: Duration = Duration::from_secs(8);

    fn server(id: u64, name: &str, alive: bool, silent_s: u64) -> ServerReport {
        ServerReport {
            id,
            name: name.to_owned(),
            rpc_address: "10.0.0.2:8300".to_owned(),
            http_address: "http://10.0.0.2:8500".to_owned(),
            leader: false,
            voter: true,
            stays_learner: false,
            alive,
            healthy: alive,
            stable_since_ms: 0,
            last_contact_us: silent_s * 1_000_000,
            last_term: 1,
            last_index: 1,
        }
    }

    fn host(alive: bool, silent_s: u64) -> DesiredHost {
        DesiredHost::from_report(&server(2, "n2", alive, silent_s), [7; 16], CRITICAL_THRESHOLD)
    }

    #[test]
    fn the_catalog_has_the_newest_of_members_with_the_same_name() {
        let servers = [server(1, "n1", true, 0), server(2, "n2", false, 60), server(4, "N2", true, 0)];
        let kept = servers.iter().filter(|server| !is_replaced(server, &servers)).map(|server| server.id);
        assert_eq!(kept.collect::<Vec<_>>(), [1, 4]);
    }

    fn catalog_rows(host: &DesiredHost, status: CheckStatus) -> CatalogRows<'_> {
        static NO_CLIENT_FIELDS: ClientOwnedFields = ClientOwnedFields {
            tagged_addresses: Vec::new(),
            meta: Vec::new(),
            region: String::new(),
            zone: String::new(),
        };
        CatalogRows {
            node: Some(host.node_row(&NO_CLIENT_FIELDS)),
            service: host.service_row(),
            check: Some(host.check_row(status)),
        }
    }

    #[test]
    fn a_member_is_critical_after_a_long_silence_and_passing_as_soon_as_it_responds() {
        use CheckStatus::{Critical, Passing};
        let table = [
            (true, 0, Passing, None),
            (true, 0, Critical, Some(Passing)),
            (false, 3, Passing, None),
            // A new leader has not heard from this member yet.
            (false, 3, Critical, None),
            (false, 8, Passing, Some(Critical)),
            (false, 9, Critical, None),
        ];
        for (alive, silent_s, before, expected) in table {
            let host = host(alive, silent_s);
            let update = host.needed_update(&catalog_rows(&host, before)).unwrap();
            let expected = expected.map(|status| HostUpdate { status, replaces_node_id: false, client_fields: None });
            assert_eq!(update, expected, "alive {alive}, silent for {silent_s} s, {before:?} before");
        }
    }

    #[test]
    fn a_new_member_is_registered_and_one_that_moved_is_registered_again() {
        let host = host(false, 0);
        let client_fields = Some(ClientOwnedFields::default());
        let new = Some(HostUpdate { status: CheckStatus::Passing, replaces_node_id: false, client_fields });
        assert_eq!(host.needed_update(&CatalogRows::default()).unwrap(), new);
        let mut moved = catalog_rows(&host, CheckStatus::Passing);
        moved.node.as_mut().unwrap().address = "10.0.0.9";
        assert_eq!(host.needed_update(&moved).unwrap(), new);
        let mut other = catalog_rows(&host, CheckStatus::Passing);
        other.node.as_mut().unwrap().id = "40e4a748-2192-161a-0510-9bf59fe950b5";
        assert!(host.needed_update(&other).unwrap().unwrap().replaces_node_id);
    }

    #[test]
    fn only_an_earlier_host_with_another_address_is_another_machine() {
        use RegistrationOrigin::{Catalog, Cluster};
        let host = host(true, 0);
        for (id, origin, address, expected) in [
            ("earlier", Cluster, "10.0.0.9", true),
            ("earlier", Cluster, "10.0.0.2", false),
            // Absent since a restore.
            ("", Catalog, "10.0.0.9", true),
            ("", Catalog, "10.0.0.2", false),
            // The member has moved with its data.
            (host.uuid.as_str(), Cluster, "10.0.0.9", false),
            ("", Cluster, "10.0.0.9", false),
        ] {
            let node = Some(Node { name: "n2", id, address, ..Node::default() });
            let check = Some(Check { origin, ..host.check_row(CheckStatus::Critical) });
            let known = CatalogRows { node, service: None, check };
            assert_eq!(host.replaces_other_machine(&known), expected, "{known:?}");
        }
    }

    #[test]
    fn metadata_that_clients_registered_for_a_member_is_kept() {
        let host = host(true, 0);
        let of_client = Node { name: "n2", address: "10.0.0.9", meta: Some(vec![("rack", "r1")]), ..Node::default() };
        let known = CatalogRows { node: Some(of_client), ..catalog_rows(&host, CheckStatus::Passing) };
        let kept = host.needed_update(&known).unwrap().unwrap().client_fields.unwrap();
        let node = host.node_row(&kept);
        assert_eq!(
            (node.address, node.meta.as_deref()),
            ("10.0.0.2", Some(&[NETWORK_SEGMENT_META, ("rack", "r1")][..]))
        );
        let settled = CatalogRows { node: Some(node), ..known };
        assert_eq!(host.needed_update(&settled).unwrap(), None, "the leader and the client do not write in turn");
    }

    #[test]
    fn an_imported_host_loses_its_import_marker_when_it_joins() {
        let meta = Some(vec![(IMPORTED_FROM_META_KEY, "http://consul:8500"), ("rack", "r1")]);
        let imported = ClientOwnedFields::from_node(&Node { name: "n2", meta, ..Node::default() });
        assert_eq!(imported.meta, [("rack".to_owned(), "r1".to_owned())]);
    }

    #[test]
    fn addresses_are_tagged_as_consul_tags_them() {
        let with = |address: &str| DesiredHost { address: address.to_owned(), ..host(true, 0) };
        let tags = |host: &DesiredHost| {
            let nothing = ClientOwnedFields::default();
            let addresses = host.node_row(&nothing).tagged_addresses.unwrap();
            addresses.iter().map(|(tag, _)| (*tag).to_owned()).collect::<Vec<_>>()
        };
        assert_eq!(tags(&with("10.0.0.2")), ["lan", "lan_ipv4", "wan", "wan_ipv4"]);
        assert_eq!(tags(&with("fd00::2")), ["lan", "lan_ipv6", "wan", "wan_ipv6"]);
        assert_eq!(tags(&with("n2.example.net")), ["lan", "wan"]);
    }

    #[test]
    fn a_new_leader_keeps_the_catalog_address_of_a_member_until_the_member_reports_one() {
        let before = DesiredHost { address: "10.9.0.2".to_owned(), ..host(true, 0) };
        let own = DesiredCatalogAddress::Specific([10, 8, 0, 2].into());
        for (wanted, expected) in [
            (DesiredCatalogAddress::Unknown, "10.9.0.2"),
            (DesiredCatalogAddress::SameAsPeerAddress, "10.0.0.2"),
            (own, "10.8.0.2"),
        ] {
            let mut host = host(true, 0);
            host.set_address(wanted, &catalog_rows(&before, CheckStatus::Passing));
            assert_eq!(host.address, expected);
        }
    }
}
