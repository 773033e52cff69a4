//! Lets a node with a damaged log join its cluster again, in the way that `rejoin` describes.
//!
//! The consensus of this node does not run. So a commit proves that the other members are a majority, whose leader has every acknowledged
//! write. Without that proof the files stay in place, because they may be the best copy that is left.

use super::build::{self, TransportError};
use super::member_file::MemberFile;
use super::rejoin::{self, REJOIN_AUDIT_EVENT};
use crate::cluster::token::{self, NoRandomness, Purpose, Token};
use crate::config::Config;
use crate::metrics::PeerMetrics;
use konsul_replication::clock::Clock;
use konsul_replication::durable::DurableError;
use konsul_replication::peer::{LocalIdentity, Pool};
use konsul_replication::raft::{is_original_running, propose_at_address};
use konsul_replication::raft_types::NodeInfo;
use konsul_replication::storage::{self, OpenError, Storage, StorageConfig};
use konsul_state::AuditEvent;
use ring::rand::SystemRandom;
use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;
use std::time::{Duration, Instant};
use tokio::runtime::Handle;

/// How long the others may take to start and to elect a leader. Then this process ends, and the service manager starts the next attempt.
const LEADER_TIMEOUT: Duration = Duration::from_secs(15);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_millis(500);
const REJOIN_REASON: &str = "its log is damaged";

/// The reason why the damaged data was not set aside.
#[derive(Debug, thiserror::Error)]
pub(super) enum QuarantineError {
    #[error("this node knows no other member")]
    NoOtherMember,
    #[error("another process with the identity of node {node_id} is running, as the member at {witness} reports")]
    OriginalRuns { node_id: u64, witness: String },
    #[error("read member.json")]
    MemberFile(#[from] io::Error),
    #[error("read the certificates of this node")]
    Transport(#[from] TransportError),
    #[error("no majority has confirmed that it has the data ({replies})")]
    NoMajority { replies: String },
    #[error(transparent)]
    Randomness(#[from] NoRandomness),
    #[error("create a join token for this node: {why}")]
    CreateJoinToken { why: String },
    #[error("prepare the join")]
    PrepareJoin(#[from] DurableError),
    #[error("move the data aside")]
    MoveData(#[from] OpenError),
}

/// Moves the data aside if the cluster can do without it, and leaves a token if the node needs one to join. Returns the new place.
pub(super) async fn quarantine_damaged_data(
    config: &Config,
    storage_settings: &StorageConfig,
) -> Result<PathBuf, QuarantineError> {
    let has_static_peers = config.cluster.peers.len() > 1;
    // Only a member of a cluster with its own CA gets a token.
    let token = match MemberFile::load(&storage_settings.data_dir)? {
        Some(member) if has_static_peers || member.pin.is_some() => confirm_majority(config, &member).await?,
        // Without the file, the last process was older than 0.5.0 or never reached its cluster. The data is moved without confirmation.
        None if has_static_peers => None,
        Some(_) | None => return Err(QuarantineError::NoOtherMember),
    };
    let name = format!("damaged-{}", Clock::start().wall().as_millis());
    let Some(token) = token else { return Ok(Storage::quarantine(storage_settings, &name)?) };
    rejoin::store_token(&storage_settings.data_dir, &token)?;
    // This also moves the certificate with the former id, and the next start completes it after a crash.
    storage::quarantine_at_next_start(&storage_settings.data_dir, REJOIN_REASON)?;
    storage::quarantine_if_requested(storage_settings, &name)?;
    Ok(storage_settings.data_dir.join(name))
}

/// Proves that the cluster has a majority without this node, by committing an audit row through another member. If the cluster has its own
/// CA, also creates and returns a token with which this node joins again.
async fn confirm_majority(config: &Config, member: &MemberFile) -> Result<Option<Token>, QuarantineError> {
    let configured = build::static_peer_node(config).peer_addresses;
    let addresses: BTreeSet<String> = member.others.iter().cloned().chain(configured).collect();
    if addresses.is_empty() {
        return Err(QuarantineError::NoOtherMember);
    }
    let config = if member.pin.is_some() { config.clone().for_joined_node() } else { config.clone() };
    let MemberFile { cluster_id, node_id, epoch, .. } = *member;
    let local = LocalIdentity { cluster_id: Some(cluster_id), node_id, name: member.name.clone(), epoch };
    let pool = Pool::new(build::peer_transport(&config, true)?, local, PeerMetrics::default(), &Handle::current());
    let now_ms = Clock::start().wall().as_millis();
    let target = format!("node {node_id}: {REJOIN_REASON}");
    let row = AuditEvent {
        time_ms: now_ms,
        event: REJOIN_AUDIT_EVENT,
        client: &member.name,
        client_address: "",
        target: &target,
        outcome: "ok",
    };
    let info = NodeInfo { name: member.name.clone(), ..build::node_info(&config) };
    let leader = commit_unless_cloned(&pool, &addresses, info, row).await?;
    let Some(ca_pin) = member.pin else { return Ok(None) };
    let contacts = rejoin::token_contacts(&leader, addresses.into_iter());
    let token = token::generate(Purpose::Join { ca_pin }, contacts, &SystemRandom::new())?;
    let create = rejoin::create_token_command(&token, &member.name, member.stays_learner, now_ms);
    propose_at_address(&pool, &leader, &create, RESPONSE_TIMEOUT)
        .await
        .map_err(|why| QuarantineError::CreateJoinToken { why })?;
    Ok(Some(token))
}

/// Proposes the row to one member after the other. Returns the address of the leader that has committed it. A clone must not get that far,
/// because it would replace the original.
async fn commit_unless_cloned(
    pool: &Pool,
    addresses: &BTreeSet<String>,
    info: NodeInfo,
    row: AuditEvent<'_>,
) -> Result<String, QuarantineError> {
    let rows = vec![row];
    let started = Instant::now();
    loop {
        let mut replies = Vec::new();
        for address in addresses {
            let committed = match is_original_running(pool, address, info.clone(), RESPONSE_TIMEOUT).await {
                Ok(true) => {
                    let node_id = pool.local_identity().node_id;
                    return Err(QuarantineError::OriginalRuns { node_id, witness: address.clone() });
                }
                Ok(false) => propose_at_address(pool, address, &rows, RESPONSE_TIMEOUT).await,
                Err(why) => Err(why),
            };
            match committed {
                Ok(()) => return Ok(address.clone()),
                Err(why) => replies.push(format!("{address}: {why}")),
            }
        }
        if started.elapsed() >= LEADER_TIMEOUT {
            return Err(QuarantineError::NoMajority { replies: replies.join("; ") });
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}
