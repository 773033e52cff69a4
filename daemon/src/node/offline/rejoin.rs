//! Lets a member that its cluster has left behind join it again.
//!
//! The cluster admits the node while its data is still in place. The next start sets the data aside and repeats the request with the same
//! key, as after a crash during a join.

use super::owner::switch_to_dir_owner;
use super::{CommandError, CommandResult, discarded_writes, inspect_node, network_runtime};
use crate::cluster::discovery::Discovery;
use crate::cluster::init_or_join_requests::{self, InitOrJoinError};
use crate::cluster::local_address;
use crate::cluster::new_node::{NewMembership, NewNodeConfig};
use crate::cluster::server_entry::{self, JoinParameters};
use crate::cluster::token::{Purpose, Token};
use crate::config::Config;
use crate::metrics::Metrics;
use crate::node::build;
use crate::node::rejoin::{self, admitted_key_dir, store_token};
use futures_util::future::join_all;
use konsul_api::recover::RejoinResponse;
use konsul_replication::clock::Clock;
use konsul_replication::durable::DurableError;
use konsul_replication::peer;
use konsul_replication::storage::{self, OfflineNodeSummary};
use konsul_replication::telemetry::chain;
use std::io;
use std::net::{SocketAddr, TcpListener, ToSocketAddrs as _};
use std::path::Path;
use std::time::Duration;

const REJOIN_REASON: &str = "an operator lets this node join again";
/// A token may also name lost hosts, which must not delay the join for long.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);

fn read_member_token() -> CommandResult<Token> {
    let text =
        io::read_to_string(io::stdin()).map_err(|error| CommandError::failed(format!("read the token: {error}")))?;
    let token = Token::parse(&text).map_err(|error| CommandError::precondition(chain(&error)))?;
    if !matches!(token.purpose(), Purpose::Join { .. }) {
        let why = "this token is not for members: create one with `konsulctl cluster generate-token`";
        return Err(CommandError::refused(why));
    }
    Ok(token)
}

/// Has this node admitted with the token on standard input, lists the writes that it discards, and lets the next start set its data aside
/// and join. If this is interrupted, running it again completes it.
pub(super) fn rejoin(config: Config, allow_lost_writes: bool) -> CommandResult<RejoinResponse> {
    let token = read_member_token()?;
    let config = config.for_joined_node();
    let dir = &config.storage.data_dir;
    // Possibly only root can read these files.
    let tls =
        build::host_certificate(&config, &config.node.name).map_err(|error| CommandError::refused(chain(&error)))?;
    let me = build::joining_node(&config, tls);
    let peer_listen = local_address::effective_listen_address(me.peer_listen, &build::node_info(&config).peer_address);
    if config.discovery.is_off() && token.contacts().iter().all(|contact| is_own_address(contact, peer_listen)) {
        return Err(CommandError::refused(
            "the token names no host other than this one: use it on the hosts that join this one, or create a token on a \
             member of the cluster that this host is to join",
        ));
    }
    // The leader connects to this port before it admits the node. Possibly only root can open it. A failure is reported after the checks
    // of the data.
    let bind_result = TcpListener::bind(peer_listen);
    switch_to_dir_owner(dir)?;
    // After an earlier attempt, the data may be set aside already.
    let is_data_set_aside = storage::member_identity(dir).is_none() && matches!(rejoin::load_token(dir), Ok(Some(_)));
    // The inspection fails while the node runs.
    let old_data = if is_data_set_aside { None } else { Some(inspect_node(dir)?) };
    if !allow_lost_writes && old_data.as_ref().is_some_and(|data| is_only_voter(data, dir)) {
        return Err(CommandError::refused(
            "this node is the only voter of its cluster, so it may have the only copy of acknowledged writes: start it, \
             and let the other hosts join it (override: --allow-lost-writes)",
        ));
    }
    let _port = bind_result.map_err(|error| {
        CommandError::refused(format!(
            "listen on {peer_listen}: {error}; run `systemctl stop konsul.service 'konsul-*.socket'` first"
        ))
    })?;
    let required_cluster =
        if allow_lost_writes { None } else { storage::member_identity(dir).map(|identity| identity.cluster_id) };
    let me = NewNodeConfig { peer_listen, data_dir: admitted_key_dir(dir), ..me };
    let membership = request_admission_to(required_cluster, &config, &me, &token)?;
    let discarded = match &old_data {
        Some(data) => discarded_writes::save_list(&config, data, &membership.identity, membership.last_retained_entry),
        None => discarded_writes::summary_citing_earlier_run(dir),
    };
    prepare_next_start(dir, &token).map_err(|error| CommandError::failed(chain(&error)))?;
    Ok(RejoinResponse { name: config.node.name.clone(), data_dir: dir.display().to_string(), discarded })
}

/// Requests admission. With `required_cluster`, it refuses any other cluster, and checks that both before and after the request.
fn request_admission_to(
    required_cluster: Option<[u8; 16]>,
    config: &Config,
    me: &NewNodeConfig,
    token: &Token,
) -> CommandResult<NewMembership> {
    let Some(cluster_id) = required_cluster else { return request_admission(config, me, token) };
    ensure_same_cluster(cluster_id, &fetch_contact_cluster_ids(token, me.peer_listen)?)?;
    let membership = request_admission(config, me, token)?;
    // Discovery may have found a host of another cluster. That cluster has now admitted this node, so the operator has to remove it there.
    if let Err(CommandError { exit_code, message }) = ensure_same_cluster(cluster_id, &[membership.identity.cluster_id])
    {
        let name = &config.node.name;
        let message = format!("{message} here. In that cluster, run `sudo konsulctl cluster remove {name}`");
        return Err(CommandError { exit_code, message });
    }
    Ok(membership)
}

/// Lets the next start set the data aside, and join with this token.
fn prepare_next_start(dir: &Path, token: &Token) -> Result<(), DurableError> {
    store_token(dir, token)?;
    storage::quarantine_at_next_start(dir, REJOIN_REASON)?;
    // Last, because the node does not start before.
    storage::clear_recovery_exclusion(dir)
}

/// Returns the cluster ids in the certificates of the hosts that the token names. Asking them neither uses the token nor adds a member.
/// The CA in the token cannot identify the cluster, because a cluster may have replaced its CA while this node was away.
fn fetch_contact_cluster_ids(token: &Token, listen: SocketAddr) -> CommandResult<Vec<[u8; 16]>> {
    let others = token.contacts().iter().filter(|contact| !is_own_address(contact, listen));
    let requests = others.map(|contact| peer::fetch_server_identity(contact, HANDSHAKE_TIMEOUT));
    let mut cluster_ids = Vec::new();
    for response in network_runtime()?.block_on(join_all(requests)) {
        if let Ok(Some(identity)) = response
            && let Some(member) = identity.member
        {
            cluster_ids.push(member.cluster_id);
        }
    }
    Ok(cluster_ids)
}

/// Refuses a token that leads only to other clusters than that of this node. An empty `found` proves nothing, and is accepted.
fn ensure_same_cluster(own: [u8; 16], found: &[[u8; 16]]) -> CommandResult<()> {
    if found.contains(&own) {
        return Ok(());
    }
    let Some(other) = found.first() else { return Ok(()) };
    Err(CommandError::refused(format!(
        "the token is of cluster {}, but this node has the data of cluster {}, perhaps its last copy: to continue with \
         this data, run `sudo konsulctl recover run --dry-run` (override: --allow-lost-writes)",
        uuid::Uuid::from_bytes(*other),
        uuid::Uuid::from_bytes(own)
    )))
}

/// Returns whether the cluster would end with this node. A node that another host or an earlier run has given up does not count.
fn is_only_voter(left: &OfflineNodeSummary, dir: &Path) -> bool {
    let is_given_up = matches!(storage::recovery_exclusion_reason(dir), Ok(Some(_)))
        || matches!(rejoin::load_token(dir), Ok(Some(_)));
    !is_given_up && left.identity.as_ref().is_some_and(|own| left.membership.voter_ids().eq([own.node_id]))
}

/// Returns whether this contact point is the port of this node. Names are resolved without a thread, because the user is switched later.
fn is_own_address(contact: &str, listen: SocketAddr) -> bool {
    contact
        .to_socket_addrs()
        .is_ok_and(|mut addresses| addresses.any(|address| local_address::is_own_peer_listener(address, listen)))
}

/// Returns when another host has accepted the token. A final refusal is returned at once.
fn request_admission(config: &Config, me: &NewNodeConfig, token: &Token) -> CommandResult<NewMembership> {
    let clock = Clock::start();
    let metrics = Metrics::new(&config.node.name, &config.http.datacenter);
    let discovery = Discovery::new(&config.discovery, clock, metrics.discovery.clone());
    let (handle, _requests) = init_or_join_requests::init_or_join_channel();
    let parameters = JoinParameters {
        token,
        preferred_contacts: &[],
        discovery: &discovery,
        init_or_join_handle: &handle,
        is_interactive: true,
    };
    match network_runtime()?.block_on(Box::pin(server_entry::join(me, parameters))) {
        Ok(entry) => Ok(entry),
        Err(InitOrJoinError::Refused { why } | InitOrJoinError::Unreachable { why }) => Err(CommandError::refused(why)),
        Err(
            error @ (InitOrJoinError::Failed { .. }
            | InitOrJoinError::Busy { .. }
            | InitOrJoinError::Starting { .. }
            | InitOrJoinError::Stopping),
        ) => Err(CommandError::failed(format!("{error}; the data of this node is unchanged"))),
    }
}
