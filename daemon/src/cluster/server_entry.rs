//! Joins a node to an existing cluster with a token, as a member. `agent_entry` does the same for agents.

use super::discovery::Discovery;
use super::enrol::{self, GrantedMembership, JoinOutcome, JoiningNode, RefusalCode};
use super::identity::IdentityFiles;
use super::init_or_join_requests::{InitOrJoinError, InitOrJoinHandle};
use super::local_address;
use super::new_node::{NewMembership, NewNodeConfig};
use super::token::{Purpose, Token};
use konsul_replication::raft::SupportedVersions;
use konsul_replication::storage::Identity;
use konsul_replication::telemetry::chain;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::time::Instant;

/// Time limit for joining at an operator's request. Joining as configured is tried without a limit.
pub(super) const JOIN_TIMEOUT: Duration = Duration::from_secs(30);
pub(super) const RETRY_DELAY_MIN: Duration = Duration::from_millis(100);
pub(super) const RETRY_DELAY_MAX: Duration = Duration::from_secs(5);
/// The error of a host that has no address to ask.
pub(super) const NO_CONTACT_MESSAGE: &str = "no contact point is known; specify one with `--via host:port`";
const NO_CONTACT_YET_MESSAGE: &str = "no contact point is known yet: specify one with --via, or configure discovery";
/// Describes a node whose bootstrap token has formed a cluster.
const USED_TOKEN_MESSAGE: &str = "its bootstrap token has already formed a cluster, so this node forms no new one";
const NEEDS_JOIN_TOKEN_MESSAGE: &str =
    "it needs a join token, which `konsulctl cluster generate-token` creates on a server";
const NO_LEADER_MESSAGE: &str = "a server answers, but knows no leader; `konsulctl status` on that server says why";

/// Parameters of joining with a token.
#[derive(Clone, Copy)]
pub struct JoinParameters<'w> {
    pub token: &'w Token,
    /// Addresses to ask before those that the token and discovery name.
    pub preferred_contacts: &'w [String],
    pub discovery: &'w Discovery,
    pub init_or_join_handle: &'w InitOrJoinHandle,
    /// Whether an operator requested it and waits. A refusal or a long silence is then reported instead of retried.
    pub is_interactive: bool,
}

/// The results of one round of requests.
#[derive(Debug, Default)]
pub(super) struct RoundResults {
    pub(super) contact_count: usize,
    pub(super) reached_count: usize,
    pub(super) refusal: Option<(RefusalCode, String)>,
    /// Whether a member has answered that knows no leader.
    pub(super) has_leaderless_member: bool,
    /// The errors of the nodes that were not reached, in the order of the requests.
    pub(super) errors: Vec<String>,
    /// The reason why discovery has found nothing.
    pub(super) discovery_failure: Option<String>,
    /// A contact point that is this node itself: a member published an address that is valid on its own host only.
    pub(super) self_contact: Option<String>,
}

/// The nodes to ask in a round.
#[derive(Debug, Default)]
pub(super) struct Contacts {
    /// Contact points with their addresses. Several names of one node count once.
    pub(super) others: Vec<(String, SocketAddr)>,
    /// A contact point that is this node itself.
    pub(super) self_contact: Option<String>,
}

/// Joins with a token. Repeats its requests until this node is admitted.
pub async fn join(me: &NewNodeConfig, parameters: JoinParameters<'_>) -> Result<NewMembership, InitOrJoinError> {
    // The key is the same after a crash, so that a token that was used with it can be used with it again.
    let key = IdentityFiles::in_data_dir(&me.data_dir)
        .load_or_create_joining_key()
        .map_err(|error| InitOrJoinError::failed(&error))?;
    let mut applicant = JoiningNode {
        link: None,
        name: me.name.clone(),
        rpc_address: String::new(),
        http_url: me.http_url.clone(),
        versions: SupportedVersions::THIS_BINARY,
        datacenter: me.datacenter.clone(),
        key,
        files: None,
    };
    let started = Instant::now();
    let mut pause = RETRY_DELAY_MIN;
    let mut reported = None;
    loop {
        applicant.files = me.files();
        let Contacts { others: contacts, self_contact } = parameters.contacts(me.peer_listen).await;
        let discovery_failure = parameters.discovery.why_nothing_found();
        let contact_count = contacts.len();
        let mut round = RoundResults { contact_count, discovery_failure, self_contact, ..RoundResults::default() };
        match me.advertised_address(contacts.first().map(|(_, address)| *address)) {
            Ok(rpc) => {
                applicant.rpc_address = rpc;
                if let Some(admitted) = parameters.try_contacts(&contacts, &applicant, &mut round).await {
                    return complete_join(me, applicant.rpc_address, *admitted);
                }
            }
            Err(error) if parameters.is_interactive => return Err(InitOrJoinError::failed(&error)),
            Err(error) => round.errors.push(error.to_string()),
        }
        if parameters.has_bootstrap_token() {
            round.explain_used_token();
        }
        if parameters.is_interactive {
            round.check_may_retry(started)?;
        }
        let text = parameters.describe_waiting(&round);
        if reported.as_ref() != Some(&text) {
            tracing::info!(contacts = contact_count, reached = round.reached_count, "{text}");
            parameters.report_waiting_reason(&text);
            reported = Some(text);
            pause = RETRY_DELAY_MIN;
        }
        tokio::time::sleep(pause.mul_f64(rand::random_range(0.75..1.25))).await;
        pause = (pause * 2).min(RETRY_DELAY_MAX);
    }
}

impl JoinParameters<'_> {
    /// Shows why this node has not joined yet. Unless an operator waits already, another token can be given meanwhile.
    pub(super) fn report_waiting_reason(&self, why: &str) {
        if self.is_interactive {
            self.init_or_join_handle.set_busy(why);
        } else {
            self.init_or_join_handle
                .set_available(format!("{why}; `konsulctl cluster join -` joins with another token"));
        }
    }

    /// Returns an error if an operator would wait in vain, because neither the request nor discovery can name a member. With a bootstrap
    /// token, other nodes may find this one.
    pub fn check_contacts(&self) -> Result<(), InitOrJoinError> {
        let has_contact =
            !self.preferred_contacts.is_empty() || !self.token.contacts().is_empty() || !self.discovery.is_off();
        if has_contact || !self.is_interactive || self.has_bootstrap_token() {
            return Ok(());
        }
        Err(InitOrJoinError::Refused { why: NO_CONTACT_MESSAGE.to_owned() })
    }

    fn has_bootstrap_token(&self) -> bool {
        matches!(self.token.purpose(), Purpose::Bootstrap { .. })
    }

    /// Returns the nodes to ask, each address once, and this node apart from them. Also publishes all names, before they are resolved, as
    /// the contacts of the present attempt.
    pub(super) async fn contacts(&self, listen: SocketAddr) -> Contacts {
        let discovered = self.discovery.find_contact_points().await;
        let mut named = [self.preferred_contacts, self.token.contacts()].concat();
        named.extend(discovered.into_iter().map(|point| point.address));
        self.init_or_join_handle.set_contacts(named.clone());
        let mut contacts = Contacts::default();
        for name in named {
            let addresses = tokio::net::lookup_host(&name).await.into_iter().flatten();
            // It may resolve in the next round.
            let Some(address) = local_address::canonical_address(addresses, listen) else { continue };
            if local_address::is_own_peer_listener(address, listen) {
                contacts.self_contact = Some(name);
            } else if !contacts.others.iter().any(|(_, other)| *other == address) {
                contacts.others.push((name, address));
            }
        }
        contacts
    }

    /// Asks each contact in turn, and returns the first admission. The other outcomes are added to `round`.
    async fn try_contacts(
        &self,
        contacts: &[(String, SocketAddr)],
        me: &JoiningNode,
        round: &mut RoundResults,
    ) -> Option<Box<GrantedMembership>> {
        for (name, _) in contacts {
            match enrol::join(self.token, name, me).await {
                Ok(JoinOutcome::Admitted(admitted)) => return Some(admitted),
                // A token for agents makes no members, and is not used here.
                Ok(JoinOutcome::NotMember | JoinOutcome::AgentAdmitted { .. }) => round.reached_count += 1,
                Ok(JoinOutcome::NotLeader { .. }) => {
                    round.reached_count += 1;
                    round.has_leaderless_member = true;
                }
                Ok(JoinOutcome::Refused { code, why }) => {
                    round.reached_count += 1;
                    tracing::debug!(contact = %name, ?code, %why, "not admitted");
                    round.add_refusal(code, why);
                }
                Err(error) => {
                    let why = chain(&error);
                    tracing::debug!(contact = %name, %why, "cannot reach a contact point");
                    round.errors.push(why);
                }
            }
        }
        None
    }

    fn describe_waiting(&self, round: &RoundResults) -> String {
        let summary = round.summary();
        if !self.has_bootstrap_token() {
            return format!("joining with a token; {summary}");
        }
        if round.has_leaderless_member || round.is_refused_for_good() {
            return format!("{USED_TOKEN_MESSAGE}; {summary}");
        }
        format!("{USED_TOKEN_MESSAGE}; {summary}; unless that cluster admits it, {NEEDS_JOIN_TOKEN_MESSAGE}")
    }
}

fn complete_join(
    me: &NewNodeConfig,
    rpc_address: String,
    admitted: GrantedMembership,
) -> Result<NewMembership, InitOrJoinError> {
    let GrantedMembership { cluster_id, epoch, node_id, tls_credentials, datacenter, last_retained_entry } = admitted;
    let stored = IdentityFiles::in_data_dir(&me.data_dir).store(&tls_credentials);
    stored.map_err(|error| InitOrJoinError::failed(&error))?;
    tracing::info!(node = node_id, cluster = %uuid::Uuid::from_bytes(cluster_id), "admitted to the cluster");
    let identity = Identity { cluster_id, node_id, name: me.name.clone(), is_founder: false, epoch };
    Ok(NewMembership { identity, tls_credentials, rpc_address, datacenter, last_retained_entry })
}

/// Returns the message of a host that has no address to ask, although discovery is configured.
pub(super) fn describe_failed_discovery(why: &str) -> String {
    format!("discovery finds no contact point: {why}")
}

impl RoundResults {
    /// Records a refusal. A temporary one, as that of a node without a cluster, does not hide a final one.
    fn add_refusal(&mut self, code: RefusalCode, why: String) {
        if code != RefusalCode::TryLater || self.refusal.is_none() {
            self.refusal = Some((code, why));
        }
    }

    fn is_refused_for_good(&self) -> bool {
        self.refusal.as_ref().is_some_and(|(code, _)| *code != RefusalCode::TryLater)
    }

    /// Returns the most specific reason why this round has not admitted the node.
    pub(super) fn summary(&self) -> String {
        let RoundResults { contact_count, reached_count, .. } = self;
        if self.has_leaderless_member && !self.is_refused_for_good() {
            return NO_LEADER_MESSAGE.to_owned();
        }
        if let Some((_, why)) = &self.refusal {
            return format!("not admitted yet: {why}");
        }
        if *contact_count == 0 {
            return self.why_no_contact().unwrap_or_else(|| NO_CONTACT_YET_MESSAGE.to_owned());
        }
        // Not the last error, because the order of SRV records is random, and each new summary is logged.
        match self.errors.iter().min() {
            Some(error) if *reached_count == 0 => {
                let discovery = self.discovery_failure.as_ref().map(|why| format!("; {why}")).unwrap_or_default();
                format!(
                    "0 of {contact_count} contact points answer ({error}){discovery}; check that these nodes run, and that \
                     this is their peer port (8300 by default)"
                )
            }
            Some(_) | None => {
                format!("{reached_count} of {contact_count} contact points answer, but none belongs to a cluster")
            }
        }
    }

    /// Replaces the refusal of a bootstrap token that admits no more nodes. The cluster may have deleted it, and then calls it unknown.
    fn explain_used_token(&mut self) {
        if let Some((RefusalCode::InvalidToken | RefusalCode::TokenNoLongerValid, why)) = &mut self.refusal {
            *why = format!("the bootstrap token admits no more nodes; {NEEDS_JOIN_TOKEN_MESSAGE}");
        }
    }

    /// Returns an error if the join has to end: after a final refusal, or after [`JOIN_TIMEOUT`].
    fn check_may_retry(&self, started: Instant) -> Result<(), InitOrJoinError> {
        let has_timed_out = started.elapsed() >= JOIN_TIMEOUT;
        if let Some((_, why)) = &self.refusal
            && (self.is_refused_for_good() || has_timed_out)
        {
            return Err(InitOrJoinError::Refused { why: format!("this node was not admitted to the cluster: {why}") });
        }
        if has_timed_out {
            return Err(InitOrJoinError::Unreachable { why: self.failure_reason() });
        }
        Ok(())
    }

    fn failure_reason(&self) -> String {
        if self.has_leaderless_member {
            return NO_LEADER_MESSAGE.to_owned();
        }
        let waited = JOIN_TIMEOUT.as_secs();
        match self.errors.last() {
            Some(why) => {
                format!("no member was reached for {waited} s: {why}. If it runs, {}", enrol::UNREACHABLE_SERVER_ADVICE)
            }
            None if self.reached_count > 0 => format!("no reachable node has been in a cluster for {waited} s"),
            None => self.why_no_contact().unwrap_or_else(|| NO_CONTACT_MESSAGE.to_owned()),
        }
    }

    fn why_no_contact(&self) -> Option<String> {
        match &self.discovery_failure {
            Some(why) => Some(describe_failed_discovery(why)),
            None => self.self_contact_hint(),
        }
    }

    fn self_contact_hint(&self) -> Option<String> {
        let own = self.self_contact.as_ref()?;
        Some(format!(
            "the only contact point, {own}, is this node itself; on the member that created the token, set peer.listen \
             or peer.advertise to an address that other hosts can reach, restart it, and create another token"
        ))
    }
}
