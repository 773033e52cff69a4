//! Derives the settings of each part from the configuration.

use super::catalog::LocalCatalog;
use super::listen::{closed_address_fault, dns_port_fault};
use super::reload::ReloadHandle;
use crate::checks::{Catalog, ChecksTask, ExternalChecks, HostChecks, HostChecksSetup};
use crate::cluster::agent_entry::AgentIdentity;
use crate::cluster::catalog_address::CatalogAddressResolver;
use crate::cluster::datacenter::{Datacenter, ReportedDatacenter};
use crate::cluster::enrol::EnrollerDeps;
use crate::cluster::forming::static_peers::{MayFormCluster, NewStaticPeer};
use crate::cluster::identity::{IdentityError, IdentityFiles, LOST_IDENTITY_ADVICE};
use crate::cluster::new_node::NewNodeConfig;
use crate::config::{Config, FounderPolicy, TlsMode};
use crate::http::{DefaultTokenError, HostContext, ListenSocket, LiveLimits, PendingChanges};
use crate::issuer::Issuer;
use crate::leader::{LeaderConfig, LeaderDeps, Resignations};
use crate::metrics::Metrics;
use konsul_replication::clock::Clock;
use konsul_replication::peer::{LocalIdentity, Transport};
use konsul_replication::raft::{LocalFaults, RaftConfig};
use konsul_replication::raft_types::NodeInfo;
use konsul_replication::storage::Identity;
use konsul_replication::tls::{AgentTls, PeerTls, TlsError};
use std::path::PathBuf;
use std::sync::Arc;

fn bytes_as_usize(bytes: u64) -> usize {
    usize::try_from(bytes).expect("addresses have 64 bits")
}

pub(super) fn raft_config(config: &Config) -> RaftConfig {
    let raft = &config.raft;
    RaftConfig {
        heartbeat: raft.timing.heartbeat,
        election_min: raft.timing.election_min,
        election_max: raft.timing.election_max,
        leader_wait: raft.hold,
        propose_timeout: raft.propose_timeout,
        inflight_bytes_max: bytes_as_usize(raft.inflight_bytes_max),
        // One command and its envelope must fit into one frame between nodes.
        command_bytes_max: bytes_as_usize(raft.inflight_bytes_max).min(konsul_replication::peer::FRAME_BYTES_MAX / 2),
        entries_per_append_max: raft.payload_entries,
        snapshot_entries: raft.snapshot_entries,
        keep_entries: raft.keep_entries,
        keep_bytes: config.storage.log_keep_bytes,
        address_hints: config.cluster.peers.iter().map(|peer| (peer.name.clone(), peer.rpc.clone())).collect(),
    }
}

/// The certificates cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum TransportError {
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error("{path}, which contains this member's identity, is missing; {LOST_IDENTITY_ADVICE}")]
    IdentityFileMissing { path: PathBuf },
}

/// Returns a transport with the certificate from the cluster, if the node has one. An expired certificate is renewed after the
/// start.
fn cluster_ca_transport(config: &Config, is_member: bool) -> Result<Transport, TransportError> {
    let tls = match config.tls.files.clone() {
        Some(files) if config.cluster.uses_init_or_join() => PeerTls::open_for_host(files, &config.node.name)?,
        Some(files) => PeerTls::open_with_usage(files, config.cert_usage())?,
        // A cluster of one may have no certificates: see `node::ca_setup`.
        None => PeerTls::without_certificate(config.tls.min_version)?,
    };
    if is_member && let Some(issued) = IdentityFiles::in_data_dir(&config.storage.data_dir).load()? {
        tls.replace_credentials(&issued)?;
    }
    Ok(Transport::Tls(tls))
}

/// Returns the certificate files of the host with this name, if it brings some.
pub(super) fn host_certificate(config: &Config, name: &str) -> Result<Option<PeerTls>, TransportError> {
    match &config.tls.files {
        Some(files) if config.tls.mode != TlsMode::Off => Ok(Some(PeerTls::open_for_host(files.clone(), name)?)),
        Some(_) | None => Ok(None),
    }
}

/// Returns the end of TLS of an agent.
pub(super) fn agent_tls(config: &Config, identity: &AgentIdentity) -> Result<AgentTls, TransportError> {
    Ok(AgentTls::new(&identity.key_pem, &identity.name)?.with_files(host_certificate(config, &identity.name)?))
}

pub(super) fn joining_node(config: &Config, tls: Option<PeerTls>) -> NewNodeConfig {
    NewNodeConfig {
        tls,
        name: config.node.name.clone(),
        advertised_rpc: config.peer.advertise.clone(),
        http_url: config.http.advertise.clone(),
        peer_listen: config.peer.listen.expect("a node that enters a cluster listens for its peers"),
        data_dir: config.storage.data_dir.clone(),
        sealing_key_file: config.cluster.sealing_key_file.clone(),
        cert_lifetime: config.cluster.certificate_life,
        may_form_cluster: config.cluster.form != FounderPolicy::Never,
        datacenter: ReportedDatacenter(config.cluster.datacenter.clone()),
    }
}

/// Returns the file with the address of this node for other nodes, which is written when the node detects that address.
pub(super) fn detected_address_path(config: &Config) -> PathBuf {
    config.storage.data_dir.join("address")
}

/// Returns the transport for connections to other nodes.
pub(super) fn peer_transport(config: &Config, is_member: bool) -> Result<Transport, TransportError> {
    if config.has_own_ca() {
        return cluster_ca_transport(config, is_member);
    }
    Ok(match (config.tls.mode, config.tls.files.clone()) {
        (TlsMode::Permissive, Some(files)) => {
            Transport::OptionalTls(PeerTls::open_with_usage(files, config.cert_usage())?)
        }
        // `Required` never gets here, because it implies `has_own_ca`.
        (TlsMode::Off | TlsMode::Required, _) | (TlsMode::Permissive, None) => Transport::Plain,
    })
}

pub(super) fn node_info(config: &Config) -> NodeInfo {
    NodeInfo {
        name: config.node.name.clone(),
        peer_address: config.peer.advertise.clone().or_else(|| load_detected_address(config)).unwrap_or_default(),
        http_url: config.http.advertise.clone(),
    }
}

pub(super) fn load_detected_address(config: &Config) -> Option<String> {
    if !config.cluster.uses_init_or_join() {
        return None;
    }
    std::fs::read_to_string(detected_address_path(config)).ok().filter(|address| !address.is_empty())
}

pub(super) fn local_identity(config: &Config, identity: Option<&Identity>) -> LocalIdentity {
    LocalIdentity {
        cluster_id: identity.map(|identity| identity.cluster_id),
        node_id: identity.map_or(0, |identity| identity.node_id),
        name: config.node.name.clone(),
        epoch: identity.map_or(0, |identity| identity.epoch),
    }
}

pub(super) fn static_peer_node(config: &Config) -> NewStaticPeer {
    let peers = &config.cluster.peers;
    let lowest_id = peers.iter().map(|peer| peer.id).min();
    let own_id = peers.iter().find(|peer| peer.name == config.node.name).map(|peer| peer.id);
    let may_form_cluster = match config.cluster.form {
        FounderPolicy::Never | FounderPolicy::Init => MayFormCluster::No,
        _ if peers.iter().all(|peer| peer.name == config.node.name) => MayFormCluster::AsOnlyNode,
        FounderPolicy::Preferred => MayFormCluster::Yes,
        FounderPolicy::Auto if own_id.is_some() && own_id == lowest_id => MayFormCluster::Yes,
        FounderPolicy::Auto => MayFormCluster::No,
    };
    let NodeInfo { name, peer_address, http_url } = node_info(config);
    let peer_addresses = peers.iter().filter(|peer| peer.name != name).map(|peer| peer.rpc.clone()).collect();
    let datacenter = ReportedDatacenter(config.cluster.datacenter.clone());
    NewStaticPeer {
        preferred_id: own_id.or(config.node.id).unwrap_or(0),
        name,
        rpc_address: peer_address,
        http_url,
        peer_addresses,
        may_form_cluster,
        datacenter,
    }
}

/// Returns the parts for the duties of a leader. Some of them are those of the enroller.
pub(super) fn leader_deps(
    config: &Config,
    parts: &EnrollerDeps,
    metrics: &Metrics,
    issuer: &Issuer,
    resignations: &Resignations,
) -> LeaderDeps {
    metrics.raft.compare_interval_seconds.set(config.raft.compare_interval.as_secs_f64());
    LeaderDeps {
        consensus: parts.consensus.clone(),
        metrics: metrics.clone(),
        audit: parts.audit.clone(),
        clock: parts.clock,
        datacenter: config.http.datacenter.clone(),
        config: LeaderConfig {
            configured_voters: config.cluster.peers.len(),
            critical_after: config.cluster.critical_after,
            comparison_interval: Some(config.raft.compare_interval).filter(|interval| !interval.is_zero()),
            audit_retention: Some(config.cluster.audit_keep).filter(|keep| !keep.is_zero()),
        },
        external_checks: ExternalChecks::new(
            Arc::new(LocalCatalog::of_leader(parts.consensus.clone())),
            metrics.agent.clone(),
            config.agent.tls.clone(),
            is_reached_on_loopback(config),
        ),
        ca: parts.ca.clone(),
        issuer: issuer.clone(),
        agent_liveness: parts.agent_liveness.clone(),
        resignations: resignations.clone(),
        address_resolver: CatalogAddressResolver::new(
            parts.consensus.clone(),
            config.node.address.clone(),
            config.peer.address,
        ),
    }
}

/// Returns this host, as the HTTP API uses it.
pub(super) fn http_host_context(
    config: &Config,
    metrics: &Metrics,
    clock: Clock,
    listening: Vec<ListenSocket>,
) -> Result<HostContext, DefaultTokenError> {
    let faults = LocalFaults::default();
    faults.set("dns-port", dns_port_fault(config, &listening));
    faults.set("listen", closed_address_fault(config, &listening));
    Ok(HostContext {
        default_token: Arc::new(config.http.default_token()?.map(Arc::new).into()),
        metrics: metrics.clone(),
        config: config.http.clone(),
        datacenter: Datacenter::new(config.cluster.datacenter.clone(), config.http.datacenter.clone()),
        limits: LiveLimits::new(config.http.limits.clone()),
        node_name: config.node.name.clone(),
        dns_domain: if config.dns.listen.is_empty() { None } else { config.dns.domains.first().cloned() },
        sockets: listening.into(),
        are_ports_closing: Arc::default(),
        faults,
        work_dir: config.storage.data_dir.join("tmp"),
        refused_registrations: Arc::default(),
        clock,
    })
}

/// Returns the agent of this host, and the task that runs its checks.
pub(super) fn host_checks(
    config: &Config,
    catalog: Arc<dyn Catalog>,
    metrics: &Metrics,
    reload: &ReloadHandle,
) -> (HostChecks, ChecksTask) {
    let host = HostChecksSetup {
        catalog,
        node: config.node.name.clone(),
        host_registration_timeout: config.raft.hold,
        reload: reload.requester(),
        deadlines_path: config.storage.data_dir.join("ttl-checks.json"),
        boot_id_path: config.storage.data_dir.join("boot-id"),
    };
    let (agent, task) = HostChecks::new(host, config.agent.clone(), metrics.agent.clone());
    reload.set_host_checks(&agent);
    (agent, task)
}

/// Returns the changes of services and checks that waited before the start.
pub(super) fn load_pending_changes(config: &Config, agent: &HostChecks) -> PendingChanges {
    let pending = PendingChanges::load(&config.storage.data_dir);
    if agent.has_rebooted() {
        pending.discard_old_check_updates();
    }
    pending
}

/// Returns whether other nodes reach this one at a loopback address, so that they all run on one host.
fn is_reached_on_loopback(config: &Config) -> bool {
    let address = node_info(config).peer_or_client_address().parse::<std::net::SocketAddr>();
    address.is_ok_and(|address| address.ip().is_loopback())
}
