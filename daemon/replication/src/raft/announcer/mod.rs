//! Announces this node to the other members when it has moved, when it hears no leader, and when it is about to leave.
//!
//! The node sends "I am node 7, at this address". The receiving member remembers the address, so that the two can communicate, elect a
//! leader, and have that leader write the address into the membership. It answers whether node 7 still belongs to the cluster. If not, that
//! is final, because ids are never granted twice, and node 7 stops.
//!
//! An address is accepted only from the node itself, over a connection that proved its identity, and only after the receiver has
//! reached the node there. If the configuration of this node or another member names another address of a member, that one is tried as well.

mod address_lookup;
mod discovered;
mod new_address;
mod process;

pub(super) use address_lookup::addresses_in_use;
pub use process::DuplicateProcess;

use super::member_requests::RequestingMember;
use super::membership::{Change, ChangeError, Membership};
use super::messages::{MembershipStatus, PeerRefusal, PeerResponse, PeerResult, ProcessRunId, Request};
use super::replica::{Peer, Replica};
use crate::clock::ticks::next_tick;
use crate::peer::{CallError, ConnectError, HandshakeError, NotSentReason, RefusedCode};
use crate::raft_types::NodeInfo;
use bytes::Bytes;
use futures_util::future::join_all;
use process::MemberProcessTracker;
use rand::RngExt;
use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::task::JoinSet;

/// Interval at which the node checks whether an announcement is due.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Interval at which the node checks whether its new address is in the membership, which takes one log entry.
const ADDRESS_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The pause between two rounds of announcements, which doubles from the minimum to the maximum.
const ANNOUNCE_BACKOFF_MIN: Duration = Duration::from_millis(250);
const ANNOUNCE_BACKOFF_MAX: Duration = Duration::from_secs(5);
/// The maximum pause of a node that is leaving, because that change takes only a few round trips.
const LEAVING_BACKOFF_MAX: Duration = Duration::from_secs(1);
/// Time limit of one announcement. The receiver may first have to check whether this node also runs elsewhere.
pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// The reason for announcing this node to the other members.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum AnnounceReason {
    Moved,
    Leaderless,
    Leaving,
}

/// Announces this node, and answers the announcements of others. Cheap to clone.
#[derive(Clone)]
pub struct Announcer {
    replica: Arc<Replica>,
    membership: Membership,
    /// The addresses of members in the configuration of this node, by member name.
    address_hints_by_name: Arc<HashMap<String, String>>,
    processes: Arc<MemberProcessTracker>,
    /// The last address of this node about which the log says that a member has refused it.
    last_refused_address: Arc<Mutex<String>>,
}

impl Announcer {
    pub(super) fn new(replica: Arc<Replica>, membership: Membership, hints: HashMap<String, String>) -> Announcer {
        Announcer {
            replica,
            membership,
            address_hints_by_name: Arc::new(hints),
            processes: Arc::default(),
            last_refused_address: Arc::default(),
        }
    }

    /// Waits until a member reports that the cluster was recovered and continued without this node. From then on this node neither votes
    /// nor answers.
    pub(super) async fn depart_on_outdated_epoch(self) {
        let why = tokio::select! {
            () = self.replica.tasks.stop.cancelled() => return,
            why = self.replica.pool.until_epoch_outdated() => why,
        };
        tracing::error!(%why, "the cluster continued without this node, which stops; its data is kept");
        self.replica.participation.set_excluded_by_recovery();
        self.replica.depart(why);
    }

    /// Announces this node to every other member once.
    pub async fn announce_to_all_once(&self) {
        self.announce_to_all(AnnounceReason::Leaderless).await;
    }

    /// Announces this node to the other members whenever there is a reason, as long as the node runs. The pause between two rounds doubles
    /// while there is one.
    pub(super) async fn run(self) {
        let mut cluster_changes = self.replica.watches().subscribe_cluster();
        let mut backoff = ANNOUNCE_BACKOFF_MIN;
        loop {
            let pause = match self.reason_to_announce() {
                Some(reason) => {
                    self.announce_to_all(reason).await;
                    if reason != AnnounceReason::Leaving {
                        Box::pin(self.announce_to_silent_members()).await;
                    }
                    let jittered = backoff.mul_f64(rand::rng().random_range(0.75..1.25));
                    let backoff_max =
                        if reason == AnnounceReason::Leaving { LEAVING_BACKOFF_MAX } else { ANNOUNCE_BACKOFF_MAX };
                    backoff = (backoff * 2).min(backoff_max);
                    tokio::time::sleep(jittered)
                }
                None => {
                    backoff = ANNOUNCE_BACKOFF_MIN;
                    next_tick(POLL_INTERVAL)
                }
            };
            tokio::select! {
                () = self.replica.tasks.stop.cancelled() => return,
                () = pause => {}
                // The change may be the retirement of this node, so the next announcement is sent without a long pause.
                _ = cluster_changes.changed() => backoff = ANNOUNCE_BACKOFF_MIN,
            }
        }
    }

    fn reason_to_announce(&self) -> Option<AnnounceReason> {
        if self.replica.participation.has_departed() {
            return None;
        }
        let myself = self.replica.identity.node_id;
        match self.replica.state().view().and_then(|view| view.is_retired(myself)) {
            Ok(true) => return Some(AnnounceReason::Leaving),
            Ok(false) => {}
            Err(error) => tracing::warn!(%error, "cannot read whether this node was removed"),
        }
        if self.member_info(myself).is_some_and(|stated| stated != self.replica.info()) {
            return Some(AnnounceReason::Moved);
        }
        self.replica.is_leaderless().then_some(AnnounceReason::Leaderless)
    }

    /// Returns the name and the addresses that the membership has for this member.
    fn member_info(&self, id: u64) -> Option<NodeInfo> {
        self.replica.peer(id).map(|peer| peer.info)
    }

    /// Changes the address at which other nodes reach this one to `rpc`. Returns `false` if the membership did not have the new address
    /// within `limit`. Then the previous address stays in use.
    pub async fn change_address(&self, rpc: &str, limit: Duration) -> bool {
        let before = self.replica.info();
        let info = NodeInfo { peer_address: rpc.to_owned(), ..before.clone() };
        self.replica.info.store(Arc::new(info.clone()));
        let is_written = tokio::time::timeout(limit, self.until_membership_has_own_info(&info)).await.is_ok();
        if !is_written {
            self.replica.info.store(Arc::new(before));
        }
        is_written
    }

    /// Announces a new address of this node. The announcement is repeated until the membership has that address.
    pub async fn announce_new_address(&self, rpc: &str) {
        self.replica.info.store(Arc::new(NodeInfo { peer_address: rpc.to_owned(), ..self.replica.info() }));
        self.announce_to_all(AnnounceReason::Moved).await;
    }

    /// Waits until the membership has this information about this node, or the node is stopping.
    async fn until_membership_has_own_info(&self, info: &NodeInfo) {
        let myself = self.replica.identity.node_id;
        while self.member_info(myself).as_ref() != Some(info) && !self.replica.tasks.stop.is_cancelled() {
            if self.replica.leading_term().is_some() {
                self.write_member_address(myself, info.clone()).await;
            }
            tokio::time::sleep(ADDRESS_POLL_INTERVAL).await;
        }
    }

    /// Announces this node to all other members at once, at their known addresses and at the configured ones. Stops early if a response
    /// makes this node depart.
    async fn announce_to_all(&self, reason: AnnounceReason) {
        let myself = self.replica.identity.node_id;
        let info = self.replica.info();
        let members = self.replica.status().members;
        // A leader writes its own address as soon as another member has reached it there. The only voter cannot wait for that.
        let mut must_write_own_address = reason == AnnounceReason::Moved && self.replica.leading_term().is_some();
        let has_other_voters = members.iter().any(|member| member.is_voter && member.peer.id != myself);
        if must_write_own_address && !has_other_voters {
            self.write_member_address(myself, info).await;
            return;
        }
        let mut greetings = JoinSet::new();
        for other in members.into_iter().map(|member| member.peer).filter(|other| other.id != myself) {
            let differing_hint = self
                .address_hints_by_name
                .get(&other.info.name)
                .filter(|rpc| **rpc != other.info.peer_address)
                .cloned();
            let this = self.clone();
            let target = other.clone();
            greetings.spawn(async move { this.announce_to(target, None).await });
            if let Some(address) = differing_hint {
                let this = self.clone();
                greetings.spawn(async move { this.announce_to(other, Some(address)).await });
            }
        }
        while let Some(greeted) = greetings.join_next().await {
            let Ok(Some((by, status))) = greeted else { continue };
            let has_departed = self.handle_own_membership_status(&by, status);
            if has_departed {
                return;
            }
            if status == MembershipStatus::Member && must_write_own_address {
                must_write_own_address = false;
                self.write_member_address(myself, info.clone()).await;
            }
        }
    }

    /// Announces this node to the members that do not answer, at the addresses that the others use for them.
    async fn announce_to_silent_members(&self) {
        let lost = address_lookup::look_up_silent_members(&self.replica).await;
        let greetings = lost.into_iter().map(|(member, address)| self.announce_to(member, Some(address)));
        for (by, status) in join_all(greetings).await.into_iter().flatten() {
            self.handle_own_membership_status(&by, status);
        }
    }

    /// Handles what another member reports about this node. Returns whether that is final, so that this node departs.
    pub(super) fn handle_own_membership_status(&self, by: &str, status: MembershipStatus) -> bool {
        match status {
            MembershipStatus::Member | MembershipStatus::Unknown => return false,
            MembershipStatus::Removed => {
                let myself = self.replica.identity.node_id;
                let name = &self.replica.identity.name;
                self.replica.depart(format!("node {myself} ({name}) was removed from the cluster, as {by} reports"));
            }
            MembershipStatus::Duplicate => self.depart_as_duplicate(by),
        }
        true
    }

    /// Returns the announcement, which names this node, its process and its address.
    pub(super) fn encode_announcement(&self) -> Bytes {
        Bytes::from(Request::Announce { info: self.replica.info(), run_id: self.own_process_id() }.encode())
    }

    /// Announces this node to one member. `at` is an address other than the known one, which is tried over a separate connection. Returns
    /// the name of that member and the status that it reports for this node, or `None` if it reports none.
    async fn announce_to(&self, other: Peer, at: Option<String>) -> Option<(String, MembershipStatus)> {
        let request = self.encode_announcement();
        let response = match &at {
            None => self.replica.pool.call(other.id, &other.info, request, RESPONSE_TIMEOUT).await,
            Some(address) => {
                let info = NodeInfo { peer_address: address.clone(), ..other.info.clone() };
                self.replica.pool.call_on_new_connection(other.id, &info, request, RESPONSE_TIMEOUT).await
            }
        };
        let name = other.info.name;
        let response = match response {
            Ok(response) => response,
            Err(error) if is_refused_as_removed(&error) => return Some((name, MembershipStatus::Removed)),
            Err(error) => {
                tracing::debug!(peer = %name, %error, "cannot announce this node to a member");
                return None;
            }
        };
        if let Some(address) = at
            && self.replica.pool.record_announced_address(other.id, &address)
        {
            tracing::info!(node = other.id, %name, %address, "found a member at another address");
        }
        if let Ok(Err(PeerRefusal::UnreadableRequest(why))) = PeerResult::<MembershipStatus>::decode(&response) {
            self.log_address_refusal(&name, &why);
        }
        decode_reported_status(&response).map(|status| (name, status))
    }

    /// Answers a member that announces its address. If its process is accepted and the address is verified, this node uses the address, and
    /// a leader also writes it into the membership.
    pub(super) async fn handle_announcement(
        &self,
        from: RequestingMember,
        info: NodeInfo,
        process: ProcessRunId,
    ) -> PeerResult<MembershipStatus> {
        let id = from.node_id;
        match self.replica.is_removed(id) {
            Ok(true) => return Ok(MembershipStatus::Removed),
            Ok(false) => {}
            Err(error) => return Err(PeerRefusal::UnreadableRequest(error.to_string())),
        }
        let Some(member) = self.replica.peer(id) else { return Ok(MembershipStatus::Unknown) };
        let accepted = self.accept_process(&member, process, &info.peer_address);
        // The checks run concurrently, because in sequence they could take longer than the sender waits.
        let (is_accepted, reached) = tokio::join!(accepted, self.verify_address(&member, &info));
        if !is_accepted {
            return Ok(MembershipStatus::Duplicate);
        }
        // The sender repeats its announcement after this refusal.
        reached.map_err(PeerRefusal::UnreadableRequest)?;
        let recorded = member.info;
        // A new name is accepted only from a node that has proven its id.
        let may_rename = from.is_id_certified && from.name == info.name;
        if recorded.name == info.name || may_rename {
            self.replica.pool.record_announced_address(id, &info.peer_address);
            if recorded != info && self.replica.leading_term().is_some() {
                let this = self.clone();
                self.replica.tasks.spawn(async move { this.write_member_address(id, info).await });
            }
        }
        Ok(MembershipStatus::Member)
    }

    /// Writes the announced name and addresses of a member into the membership, as the leader.
    async fn write_member_address(&self, id: u64, info: NodeInfo) {
        let Some(_permit) = self.membership.acquire_change_permit().await else { return };
        let seen = match self.membership.observe_as_leader() {
            Ok(Some(seen)) => seen,
            Ok(None) => return,
            Err(error) => {
                tracing::warn!(%error, "cannot read the membership");
                return;
            }
        };
        // A repeated announcement is written only once. An unfinished change is completed first, by autopilot.
        let has_changed = seen.member(id).is_some_and(|member| member.peer.info != info);
        if !has_changed || seen.is_joint_config || !seen.is_committed {
            return;
        }
        // Autopilot treats a newer member of the same name as the replacement of the older one.
        let is_renamed = seen.member(id).is_some_and(|member| member.peer.info.name != info.name);
        let namesake = seen
            .members
            .iter()
            .find(|member| member.peer.id != id && member.peer.info.name.eq_ignore_ascii_case(&info.name));
        if is_renamed && let Some(namesake) = namesake {
            let name = &info.name;
            let other = namesake.peer.id;
            tracing::warn!(
                node = id,
                name,
                other,
                "a member has taken the name of another one; its old name stays in use here"
            );
            return;
        }
        let name = info.name.clone();
        let rpc = info.peer_address.clone();
        let http = info.http_url.clone();
        match self.membership.apply_change(&seen, &Change::Move { id, info }).await {
            Ok(()) => tracing::info!(node = id, %name, %rpc, %http, "the address or name of a member has changed"),
            Err(ChangeError::NotLeader | ChangeError::ConcurrentChange) => {}
            Err(error) => {
                tracing::warn!(node = id, %error, "the new address of a member was not recorded; the member announces \
                                                   it again")
            }
        }
    }
}

/// Returns the status from the response to an announcement.
fn decode_reported_status(response: &[u8]) -> Option<MembershipStatus> {
    PeerResult::decode(response).ok()?.ok()
}

pub(super) fn is_refused_as_removed(error: &CallError) -> bool {
    let CallError::NotSent { reason: NotSentReason::Connect(error), .. } = error else { return false };
    let ConnectError::Handshake { source: HandshakeError::RefusedByPeer { code, .. }, .. } = error.as_ref() else {
        return false;
    };
    *code == RefusedCode::NodeIdRetired
}
