//! Lets a node whose disk was reset to an older state join its cluster again, without an operator. A node that is alone in a cluster without
//! data joins another one in the same way.
//!
//! While it is still a member, the node has the leader record the reason in the audit and create a join token for this node. The
//! commit of both proves that a majority continues without it, and only then is its data obsolete. The node marks its data to be
//! set aside, and stops. After the restart it has nothing but the token, and joins like every new node. Autopilot makes it a voter
//! again if it was one. In a cluster of static peers that has issued no token, none is needed.

use super::{NodeError, TokenFileError};
use crate::cluster::identity::{ClusterCa, ClusterCaError, IdentityFiles};
use crate::cluster::init_or_join_requests::{InitOrJoin, InitOrJoinError, InitOrJoinOutcome, InitOrJoinReceiver};
use crate::cluster::token::{self, NoRandomness, Purpose, Token, is_contact_address};
use konsul_api::time::millis;
use konsul_replication::clock::Clock;
use konsul_replication::durable::{self, DurableError};
use konsul_replication::peer::DiskStateTracker;
use konsul_replication::raft::{Consensus, Peer};
use konsul_replication::storage::{self, StorageConfig};
use konsul_replication::telemetry::{chain, events};
use konsul_state::{AuditEvent, CreateJoinToken, JoinRole, NotApplied};
use ring::rand::SystemRandom;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;

/// The file with the token in the data directory. It exists until the node is a member again.
const TOKEN_FILE: &str = "rejoin-token";
/// The directory with the key that the cluster has admitted before the data was set aside. It is removed with the token.
const ADMITTED_KEY_DIR: &str = "rejoin-admission";
/// The file that says that the cluster has discarded committed writes of this node. It is a fault until an operator deletes it.
pub(super) const DISCARDED_WRITES_FILE: &str = "discarded-writes";
/// The token is normally used within seconds, but the host may be switched off in between.
const TOKEN_LIFETIME: Duration = Duration::from_secs(7 * 24 * 3_600);
/// Maximum number of members that the token lists.
const TOKEN_CONTACTS_MAX: usize = 5;
/// Pause between two attempts to reach a leader.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The name of the event in the audit.
pub(super) const REJOIN_AUDIT_EVENT: &str = "member.rejoin";

/// The reason why the node cannot leave yet.
#[derive(Debug, thiserror::Error)]
enum PrepareRejoinError {
    #[error("cannot reach a leader with a majority")]
    NoLeader,
    #[error("read the identity of the cluster")]
    Ca(#[from] ClusterCaError),
    #[error("this node does not know its cluster's CA")]
    NoCa,
    #[error(transparent)]
    Randomness(#[from] NoRandomness),
    #[error("create a join token for this node")]
    CreateJoinToken(#[source] NotApplied),
    #[error("write the token")]
    Store(#[from] DurableError),
}

/// The parts that a node needs to join again.
pub(super) struct RejoinMonitor {
    pub(super) consensus: Consensus,
    /// `None`: static peers that do not require TLS.
    pub(super) ca: Option<ClusterCa>,
    pub(super) data_dir: PathBuf,
    pub(super) clock: Clock,
    /// Requests to join another cluster. The API makes them only if this node is alone in a cluster without data.
    pub(super) join_requests: Mutex<InitOrJoinReceiver>,
}

impl RejoinMonitor {
    /// Waits until the disk of this node is found to have been reset and the cluster has prepared for its return. Returns the
    /// reason for the restart.
    pub(super) async fn wait_for_disk_rollback(&self) -> String {
        remove_token(&self.data_dir);
        let how = self.consensus.until_disk_rollback().await;
        if self.consensus.peer_disk_states().has_discarded_entries()
            && let Err(error) = durable::write(&self.data_dir.join(DISCARDED_WRITES_FILE), how.as_bytes())
        {
            tracing::error!(error = chain(&error), "this node could not record that committed writes were discarded");
        }
        if let Err(error) = storage::mark_disk_rollback(&self.data_dir, &how) {
            tracing::error!(
                error = chain(&error),
                "this node could not record that its disk was reset to an older state"
            );
        }
        let mut logged_error = None;
        loop {
            // The clone of a running member has an outdated disk, too. It must not join as its replacement: its departure stops it.
            self.consensus.announcer().announce_to_all_once().await;
            if self.consensus.announcer().is_duplicate_process() {
                return std::future::pending().await;
            }
            let Err(error) = self.prepare_rejoin(&how).await else { return how };
            let why = chain(&error);
            if logged_error.as_ref() != Some(&why) {
                tracing::warn!(%why, "this node cannot join the cluster again yet; it retries");
                logged_error = Some(why);
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Waits until an operator lets this node join another cluster. Returns the reason for the restart.
    pub(super) async fn wait_for_join_request(&self) -> String {
        let mut requests = self.join_requests.lock().await;
        loop {
            let mut request = requests.next().await;
            let InitOrJoin::Join { token, preferred_contacts } = &mut request.kind else {
                request.reply(Err(InitOrJoinError::Busy { activity: "serving as a member".to_owned() }));
                continue;
            };
            let token = Token::clone(token).prepend_contacts(std::mem::take(preferred_contacts));
            let why = "it joins another cluster";
            let prepared = store_token(&self.data_dir, &token)
                .and_then(|()| storage::quarantine_at_next_start(&self.data_dir, why));
            match prepared {
                Ok(()) => {
                    let identity = self.consensus.identity();
                    request.reply(Ok(InitOrJoinOutcome { cluster_id: identity.cluster_id, node_id: identity.node_id }));
                    return why.to_owned();
                }
                Err(error) => request.reply(Err(InitOrJoinError::failed(&error))),
            }
        }
    }

    /// Records the rollback in the audit, stores a join token if the cluster uses them, and lets the next start set the data aside.
    async fn prepare_rejoin(&self, how: &str) -> Result<(), PrepareRejoinError> {
        let identity = self.consensus.identity();
        let name = identity.name.as_str();
        let now_ms = self.clock.wall().as_millis();
        let target = format!("node {}: {how}", identity.node_id);
        let row = AuditEvent {
            time_ms: now_ms,
            event: REJOIN_AUDIT_EVENT,
            client: name,
            client_address: "",
            target: &target,
            outcome: "ok",
        };
        let written = self.consensus.propose_via_any_member(&vec![row]).await;
        let (leader, _) = written.ok_or(PrepareRejoinError::NoLeader)?;
        if let Some(ca) = self.ca.as_ref().filter(|ca| !ca.tls().lacks_join_tokens()) {
            let token = self.create_join_token(ca, &leader, now_ms).await?;
            store_token(&self.data_dir, &token)?;
        }
        storage::quarantine_at_next_start(&self.data_dir, how)?;
        Ok(())
    }

    /// Creates a token that only one node can use: this one.
    async fn create_join_token(&self, ca: &ClusterCa, leader: &Peer, now_ms: u64) -> Result<Token, PrepareRejoinError> {
        let ca_pin = ca.active_ca_pin()?.ok_or(PrepareRejoinError::NoCa)?;
        let identity = self.consensus.identity();
        let members = self.consensus.status().members.into_iter().map(|member| member.peer);
        let others = members.filter(|peer| peer.id != identity.node_id).map(|peer| peer.info.peer_address);
        let token = token::generate(
            Purpose::Join { ca_pin },
            token_contacts(&leader.info.peer_address, others),
            &SystemRandom::new(),
        )?;
        let create = create_token_command(&token, &identity.name, self.consensus.membership().stays_learner(), now_ms);
        let (_, created) = self.consensus.propose_via_any_member(&create).await.ok_or(PrepareRejoinError::NoLeader)?;
        created.map_err(PrepareRejoinError::CreateJoinToken)?;
        Ok(token)
    }
}

/// Returns the addresses for the token. The leader is the first, because it decides about joins.
pub(super) fn token_contacts(leader: &str, others: impl Iterator<Item = String>) -> Vec<String> {
    let all = std::iter::once(leader.to_owned()).chain(others.filter(|rpc| rpc != leader));
    all.filter(|rpc| is_contact_address(rpc)).take(TOKEN_CONTACTS_MAX).collect()
}

/// Returns the command that makes the token valid for one join of the node with this name.
pub(super) fn create_token_command<'a>(
    token: &Token,
    name: &'a str,
    stays_learner: bool,
    now_ms: u64,
) -> CreateJoinToken<'a> {
    CreateJoinToken {
        id: token.id().bytes(),
        public_key: token::public_key(token),
        role: if stays_learner { JoinRole::Learner } else { JoinRole::Voter },
        apps: "",
        uses_max: 1,
        created_ms: now_ms,
        expires_ms: now_ms.saturating_add(millis(TOKEN_LIFETIME)),
        requested_by: name,
        client_address: "",
    }
}

/// Reads the mark of an earlier process. With it, the node neither votes nor answers until it has joined again.
pub(super) fn fence_if_rollback_marked(data_dir: &Path, disks: &DiskStateTracker) -> Result<(), NodeError> {
    let noted = storage::disk_rollback_reason(data_dir)
        .map_err(|source| NodeError::AccessDataDir { data_dir: data_dir.to_owned(), source })?;
    if let Some(reason) = noted {
        disks.require_rejoin(reason);
    }
    Ok(())
}

/// Moves the data of this node aside, if an earlier process has marked it. If a token for joining again is stored, it then installs the
/// key with which the stopped node has asked for admission, if there is one.
pub(super) fn quarantine_data_if_marked(storage_settings: &StorageConfig) -> Result<(), NodeError> {
    let name = format!("put-back-{}", Clock::start().wall().as_millis());
    let moved = storage::quarantine_if_requested(storage_settings, &name);
    let moved =
        moved.map_err(|source| NodeError::OpenStorage { data_dir: storage_settings.data_dir.clone(), source })?;
    if let Some((aside, why)) = moved {
        let message_id = events::DISK_PUT_BACK;
        let moved_to = aside.display();
        tracing::warn!(message_id, %why, %moved_to, "the outdated data was moved aside; this node joins the cluster \
                                                     again, under another id");
    }
    if storage_settings.data_dir.join(TOKEN_FILE).exists() {
        // With the same key, the join does not count as another use of the token, and returns the same membership.
        let admitted = IdentityFiles::in_data_dir(&admitted_key_dir(&storage_settings.data_dir));
        let copied = IdentityFiles::in_data_dir(&storage_settings.data_dir).copy_joining_key(&admitted);
        copied.map_err(|error| NodeError::WriteIdentity { source: io::Error::other(error) })?;
    }
    Ok(())
}

/// Returns the directory in which a stopped node keeps its key while it asks for admission.
pub(super) fn admitted_key_dir(data_dir: &Path) -> PathBuf {
    data_dir.join(ADMITTED_KEY_DIR)
}

/// Returns the token with which this node joins again, if there is one.
pub(super) fn load_token(data_dir: &Path) -> Result<Option<Arc<Token>>, NodeError> {
    let path = data_dir.join(TOKEN_FILE);
    match std::fs::read_to_string(&path) {
        Ok(text) => match Token::parse(&text) {
            Ok(token) => Ok(Some(Arc::new(token))),
            Err(error) => Err(NodeError::ReadJoinToken { path, source: TokenFileError::InvalidToken(error) }),
        },
        // If the data directory itself is a file, opening the storage explains what helps.
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => Ok(None),
        Err(source) => Err(NodeError::AccessDataDir { data_dir: data_dir.to_owned(), source }),
    }
}

/// Stores the token with which this host joins at its next start.
pub(super) fn store_token(data_dir: &Path, token: &Token) -> Result<(), DurableError> {
    durable::write(&data_dir.join(TOKEN_FILE), token.render().as_bytes())
}

/// Removes the token, and the copy of the key that was admitted with it, after the node has joined.
pub(super) fn remove_token(data_dir: &Path) {
    let admission = admitted_key_dir(data_dir);
    // Without the token, the key belongs to an interrupted command, which needs it when it is repeated.
    if data_dir.join(TOKEN_FILE).exists()
        && admission.exists()
        && let Err(error) = std::fs::remove_dir_all(&admission)
    {
        tracing::warn!(%error, path = %admission.display(), "a copy of the key of this node was not removed");
    }
    if let Err(error) = durable::remove(&data_dir.join(TOKEN_FILE)) {
        tracing::warn!(
            error = chain(&error),
            "the token with which this node joined again was not removed; it is no longer valid"
        );
    }
}
