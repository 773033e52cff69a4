//! Brings a node that is in no cluster into one: it forms a new cluster, or joins one with a token.
//!
//! A join token means that the cluster exists, and names its CA. With a bootstrap token there is no cluster yet: the nodes
//! that hold the token find each other, and the reachable one with the lowest address forms the cluster, once. Before that, a majority
//! of as many nodes as the token says must answer that they are in no cluster and let this node form one (see `founding_promise`).

use super::FoundingPromise;
use super::ca::{IssueTimeAndLifetime, SealingError, SealingKeys, Subject};
use super::datacenter::ReportedDatacenter;
use super::discovery::Discovery;
use super::enrol::{self, GrantedMembership, JoinOutcome, JoiningNode, RefusalCode};
use super::founding_promise::{FORM_CLUSTER_WINDOW, NonMember, NonMemberResponses};
use super::identity::{self, IdentityFiles};
use super::init_or_join_requests::{InitOrJoinError, InitOrJoinHandle};
use super::local_address::{self, NoAdvertiseAddress};
use super::quorum_loss_recovery::ReportedRetainedEntry;
use super::token::{self, Purpose, Token};
use crate::raft::{Consensus, ProposeError, SupportedVersions};
use crate::storage::Identity;
use crate::telemetry::chain;
use crate::tls::{MemberId, PeerTls, TlsCredentials};
use konsul_api::time::millis;
use konsul_state::{CreateJoinToken, JoinRole};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::time::Instant;

/// Time limit for joining at an operator's request. Joining as configured is tried without a limit.
pub(super) const JOIN_TIMEOUT: Duration = Duration::from_secs(30);
pub(super) const RETRY_DELAY_MIN: Duration = Duration::from_millis(100);
pub(super) const RETRY_DELAY_MAX: Duration = Duration::from_secs(5);
/// Node id of the first member.
const FIRST_NODE_ID: u64 = 1;
/// The error of a host that has no address to ask.
pub(super) const NO_CONTACT_MESSAGE: &str = "no contact point is known; specify one with `--via host:port`";
const NO_CONTACT_YET_MESSAGE: &str = "no contact point is known yet: specify one with --via, or configure discovery";

/// The node that wants to join or form a cluster.
#[derive(Debug, Clone)]
pub struct NewNodeConfig {
    pub name: String,
    /// The address that it publishes to other nodes; `None`: detected.
    pub advertised_rpc: Option<String>,
    pub http_url: String,
    /// The address that its peer listener is bound to.
    pub peer_listen: SocketAddr,
    pub data_dir: PathBuf,
    /// Path of the sealing keys if another program provides them; `None`: they are in the data directory.
    pub sealing_key_file: Option<PathBuf>,
    /// How long certificates are valid.
    pub cert_lifetime: Duration,
    /// Whether it may form a cluster.
    pub may_form_cluster: bool,
    /// The name of the datacenter in its configuration.
    pub datacenter: ReportedDatacenter,
    /// Its end of TLS, which has its certificate files if it brings some.
    pub tls: Option<PeerTls>,
}

/// The result: this node is in a cluster, or about to form one. The identity must be stored before anything else happens.
pub struct NewMembership {
    pub identity: Identity,
    pub tls_credentials: TlsCredentials,
    /// The address that other nodes connect to.
    pub rpc_address: String,
    /// The name of the datacenter of the cluster that it has joined.
    pub datacenter: ReportedDatacenter,
    /// Where the last recovery of that cluster has forked its log.
    pub last_retained_entry: ReportedRetainedEntry,
}

/// The reason why no cluster was formed.
#[derive(Debug, thiserror::Error)]
pub enum FormClusterError {
    #[error(transparent)]
    CreateCa(#[from] identity::CreateCaError),
    #[error("read the sealing keys")]
    Sealing(#[from] SealingError),
    #[error(transparent)]
    Address(#[from] NoAdvertiseAddress),
}

/// Returns this node's sealing keys.
pub fn sealing_keys(data_dir: &Path, file: Option<&Path>) -> Result<SealingKeys, SealingError> {
    match file {
        Some(path) => SealingKeys::external(path),
        None => SealingKeys::in_data_dir(data_dir),
    }
}

impl NewNodeConfig {
    /// Returns what its certificate files contain now, if it brings some.
    pub fn files(&self) -> Option<TlsCredentials> {
        self.tls.as_ref().and_then(PeerTls::file_credentials)
    }

    /// Creates a cluster with its CA, and this node's certificate. Everything is on disk when this returns. `toward`: a node that will join.
    pub fn form_cluster(&self, toward: Option<SocketAddr>, now_ms: u64) -> Result<NewMembership, FormClusterError> {
        let rpc_address = local_address::advertised_address(self.advertised_rpc.as_deref(), self.peer_listen, toward)?;
        let cluster_id = uuid::Uuid::new_v4().into_bytes();
        let mut keys = sealing_keys(&self.data_dir, self.sealing_key_file.as_deref())?;
        let member = MemberId { cluster_id, node_id: FIRST_NODE_ID };
        let first = Subject { member, name: self.name.clone(), extra_host_names: Vec::new() };
        let files = IdentityFiles::in_data_dir(&self.data_dir);
        let tls_credentials = identity::create_ca(
            &files,
            &mut keys,
            &first,
            IssueTimeAndLifetime { now_ms, lifetime: self.cert_lifetime },
        )?;
        tracing::info!(cluster = %uuid::Uuid::from_bytes(cluster_id), "forming a new cluster");
        let identity =
            Identity { cluster_id, node_id: FIRST_NODE_ID, name: self.name.clone(), is_founder: true, epoch: 0 };
        Ok(NewMembership {
            identity,
            tls_credentials,
            rpc_address,
            datacenter: ReportedDatacenter(None),
            last_retained_entry: ReportedRetainedEntry(None),
        })
    }
}

/// How long a bootstrap token can be used to join after the cluster was formed.
const BOOTSTRAP_TOKEN_TTL: Duration = Duration::from_secs(24 * 3600);

/// Registers a bootstrap token in the cluster that this node formed with it. Each other node can then join with it once.
pub async fn register_bootstrap_token(consensus: &Consensus, token: &Token, now_ms: u64) -> Result<(), ProposeError> {
    let Purpose::Bootstrap { node_count } = token.purpose() else { return Ok(()) };
    let known = consensus.state().view().and_then(|view| Ok(view.join_token(&token.id().bytes())?.is_some()));
    // This runs at each start, also after the cluster has deleted the expired token.
    let is_complete =
        usize::try_from(node_count).is_ok_and(|node_count| consensus.status().members.len() >= node_count);
    if known.unwrap_or(false) || node_count < 2 || is_complete {
        return Ok(());
    }
    let life_ms = millis(BOOTSTRAP_TOKEN_TTL);
    let create = CreateJoinToken {
        id: token.id().bytes(),
        public_key: token::public_key(token),
        role: JoinRole::Voter,
        uses_max: node_count - 1,
        created_ms: now_ms,
        expires_ms: now_ms.saturating_add(life_ms),
        requested_by: "bootstrap",
        client_address: "",
    };
    consensus.propose(&create).await.map(drop)
}

/// Parameters of joining with a token.
pub struct JoinParameters<'w> {
    pub token: &'w Token,
    /// Addresses to ask before those that the token and discovery name.
    pub preferred_contacts: &'w [String],
    pub discovery: &'w Discovery,
    pub init_or_join_handle: &'w InitOrJoinHandle,
    pub founding_promise: &'w FoundingPromise,
    /// Whether an operator requested it and waits. A refusal or a long silence is then reported instead of retried.
    pub is_interactive: bool,
}

/// The results of one round of requests.
#[derive(Debug, Default)]
struct JoinRoundResults {
    non_members: NonMemberResponses,
    /// The contact point at which this node has answered itself, as it does behind NAT.
    translated_address: Option<SocketAddr>,
    refusal: Option<(RefusalCode, String)>,
    reached_count: usize,
    /// Describes a member that a node with a bootstrap token has met in this or an earlier round.
    met_member: Option<&'static str>,
    /// The errors of the nodes that were not reached, in the order of the requests.
    errors: Vec<String>,
    /// The reason why discovery has found nothing.
    discovery_failure: Option<String>,
    /// A contact point that is this node itself: a member published an address that is valid on its own host only.
    self_contact: Option<String>,
}

/// The nodes to ask in a round.
#[derive(Debug, Default)]
struct Contacts {
    /// Contact points with their addresses. Several names of one node count once.
    others: Vec<(String, SocketAddr)>,
    /// A contact point that is this node itself.
    self_contact: Option<String>,
}

/// Joins with a token. Repeats its requests until this node is admitted, or may form the cluster.
pub async fn join_with_token(
    me: &NewNodeConfig,
    parameters: JoinParameters<'_>,
    now_ms: impl Fn() -> u64,
) -> Result<NewMembership, InitOrJoinError> {
    let failed = |error: &(dyn std::error::Error + 'static)| InitOrJoinError::Failed { why: chain(error) };
    // The key is the same after a crash, so that a token that was used with it can be used with it again.
    let key = IdentityFiles::in_data_dir(&me.data_dir).load_or_create_joining_key().map_err(|error| failed(&error))?;
    let mut applicant = JoiningNode {
        link: None,
        name: me.name.clone(),
        rpc_address: String::new(),
        http_url: me.http_url.clone(),
        wants_to_form_cluster: false,
        versions: SupportedVersions::THIS_BINARY,
        datacenter: me.datacenter.clone(),
        key,
        files: None,
    };
    let started = Instant::now();
    let (mut pause, mut reported) = (RETRY_DELAY_MIN, None);
    let mut late_promises: Option<NonMemberResponses> = None;
    loop {
        applicant.files = me.files();
        let Contacts { others: mut contacts, self_contact } = parameters.contacts(me.peer_listen).await;
        // Silent nodes can delay a round until its promises are too old. The next round renews them, and asks no other node.
        if let Some(late) = &late_promises {
            contacts.retain(|(_, address)| late.has_promised(*address));
        }
        let began = Instant::now();
        let toward = contacts.first().map(|(_, at)| *at);
        let rpc = local_address::advertised_address(me.advertised_rpc.as_deref(), me.peer_listen, toward);
        let discovery_failure = parameters.discovery.why_nothing_found();
        let mut round = JoinRoundResults { discovery_failure, self_contact, ..JoinRoundResults::default() };
        match rpc {
            Ok(rpc) => {
                applicant.rpc_address = rpc;
                if let Some(admitted) = parameters.try_contacts(&contacts, &applicant, &mut round).await {
                    return parameters.complete_join(me, applicant.rpc_address, *admitted);
                }
            }
            Err(error) if parameters.is_interactive => return Err(failed(&error)),
            Err(error) => round.errors.push(error.to_string()),
        }
        let has_promises = parameters.has_enough_promises(&applicant, &round);
        let is_late = began.elapsed() >= FORM_CLUSTER_WINDOW;
        if has_promises && !is_late && parameters.founding_promise.try_grant(&me.name) {
            return me.form_cluster(toward, now_ms()).map_err(|error| failed(&error));
        }
        applicant.wants_to_form_cluster = parameters.should_ask_to_form_cluster(me, &applicant, &round).await;
        if parameters.is_interactive {
            parameters.check_may_retry(&round, started)?;
        }
        let text = format!("joining with a token; {}", round.summary(contacts.len()));
        if reported.as_ref() != Some(&text) {
            tracing::info!(contacts = contacts.len(), reached = round.reached_count, "{text}");
            parameters.report_waiting_reason(&text);
            reported = Some(text);
            pause = RETRY_DELAY_MIN;
        }
        late_promises = (has_promises && is_late).then_some(round.non_members);
        tokio::time::sleep(pause.mul_f64(rand::random_range(0.75..1.25))).await;
        pause = (pause * 2).min(RETRY_DELAY_MAX);
    }
}

impl JoinParameters<'_> {
    /// Shows why this node has not joined yet. Unless an operator waits already, another token can be given meanwhile.
    pub(super) fn report_waiting_reason(&self, why: &str) {
        let advice = if self.is_interactive { "" } else { "; `konsulctl cluster join -` joins with another token" };
        self.init_or_join_handle.set_activity(format!("{why}{advice}"), !self.is_interactive);
    }

    /// Returns an error if an operator would wait in vain, because neither the request nor discovery can name a member. With a bootstrap
    /// token, this node may form the cluster alone.
    pub fn check_contacts(&self) -> Result<(), InitOrJoinError> {
        let has_contact =
            !self.preferred_contacts.is_empty() || !self.token.contacts().is_empty() || !self.discovery.is_off();
        if has_contact || !self.is_interactive || self.expected_node_count().is_some() {
            return Ok(());
        }
        Err(InitOrJoinError::Refused { why: NO_CONTACT_MESSAGE.to_owned() })
    }

    /// Returns the nodes to ask. Each address is contained once.
    async fn contacts(&self, listen: SocketAddr) -> Contacts {
        let found = self.discovery.find_contact_points().await;
        let named = self.preferred_contacts.iter().chain(self.token.contacts());
        let named: Vec<String> = named.cloned().chain(found.into_iter().map(|point| point.address)).collect();
        self.init_or_join_handle.set_contacts(named.clone());
        let mut contacts = Contacts::default();
        for name in named {
            // A name that cannot be resolved now may be resolvable in the next round.
            let Ok(addresses) = tokio::net::lookup_host(&name).await else { continue };
            let Some(address) = local_address::canonical_address(addresses, listen) else { continue };
            if local_address::is_own_peer_listener(address, listen) {
                contacts.self_contact = Some(name);
            } else if !contacts.others.iter().any(|(_, other)| *other == address) {
                contacts.others.push((name, address));
            }
        }
        contacts
    }

    async fn try_contacts(
        &self,
        contacts: &[(String, SocketAddr)],
        me: &JoiningNode,
        round: &mut JoinRoundResults,
    ) -> Option<Box<GrantedMembership>> {
        let promise = self.expected_node_count().map(|_| self.founding_promise);
        for (name, address) in contacts {
            match enrol::join(self.token, name, me, promise).await {
                Ok(JoinOutcome::Admitted(admitted)) => return Some(admitted),
                Ok(JoinOutcome::NotMember { allows_founding, process_id }) => {
                    round.reached_count += 1;
                    round.non_members.add(*address, NonMember { process_id, has_promised: allows_founding });
                }
                // A token for agents makes no members, and is not used here.
                Ok(JoinOutcome::NotLeader { .. } | JoinOutcome::AgentAdmitted { .. }) => round.reached_count += 1,
                Ok(JoinOutcome::Refused { code, why }) => {
                    round.reached_count += 1;
                    tracing::debug!(contact = %name, ?code, %why, "not admitted");
                    round.refusal = Some((code, why));
                }
                Err(error) => {
                    let why = chain(&error);
                    tracing::debug!(contact = %name, %why, "cannot reach a contact point");
                    round.errors.push(why);
                }
            }
        }
        round.translated_address = round.non_members.take(self.founding_promise.process_id);
        round.met_member = promise.and_then(FoundingPromise::describe_met_member);
        None
    }

    fn expected_node_count(&self) -> Option<usize> {
        match self.token.purpose() {
            Purpose::Join { .. } | Purpose::Agent { .. } | Purpose::Link { .. } => None,
            Purpose::Bootstrap { node_count } => usize::try_from(node_count).ok(),
        }
    }

    /// Returns whether this node should ask in the next round for the promise to let it form the cluster.
    async fn should_ask_to_form_cluster(
        &self,
        me: &NewNodeConfig,
        applicant: &JoiningNode,
        round: &JoinRoundResults,
    ) -> bool {
        let Some(nodes) = self.expected_node_count().filter(|_| me.may_form_cluster) else { return false };
        // The other nodes are known by their addresses, but the published address of this node may contain a name.
        let own = tokio::net::lookup_host(&applicant.rpc_address).await.ok();
        let own = own.and_then(|addresses| local_address::canonical_address(addresses, me.peer_listen));
        let own = round.translated_address.filter(|_| round.self_contact.is_none()).or(own);
        own.is_some_and(|own| round.non_members.is_lowest_of_majority(own, nodes))
    }

    /// Returns whether enough nodes promised in this round to let this node form the cluster.
    fn has_enough_promises(&self, applicant: &JoiningNode, round: &JoinRoundResults) -> bool {
        let needed = self.expected_node_count().map(|nodes| self.founding_promise.promises_needed(nodes));
        applicant.wants_to_form_cluster && needed.is_some_and(|needed| round.non_members.promise_count() >= needed)
    }

    fn check_may_retry(&self, round: &JoinRoundResults, started: Instant) -> Result<(), InitOrJoinError> {
        let waits = |code: RefusalCode| matches!(code, RefusalCode::TryLater);
        match &round.refusal {
            Some((code, why)) if !waits(*code) || started.elapsed() >= JOIN_TIMEOUT => {
                Err(InitOrJoinError::Refused { why: format!("this node was not admitted to the cluster: {why}") })
            }
            _ if started.elapsed() >= JOIN_TIMEOUT => Err(InitOrJoinError::Unreachable { why: round.failure_reason() }),
            _ => Ok(()),
        }
    }

    fn complete_join(
        &self,
        me: &NewNodeConfig,
        rpc_address: String,
        admitted: GrantedMembership,
    ) -> Result<NewMembership, InitOrJoinError> {
        let GrantedMembership { cluster_id, epoch, node_id, tls_credentials, datacenter, last_retained_entry } =
            admitted;
        let kept = IdentityFiles::in_data_dir(&me.data_dir).store(&tls_credentials);
        kept.map_err(|error| InitOrJoinError::Failed { why: chain(&error) })?;
        tracing::info!(node = node_id, cluster = %uuid::Uuid::from_bytes(cluster_id), "admitted to the cluster");
        let identity = Identity { cluster_id, node_id, name: me.name.clone(), is_founder: false, epoch };
        Ok(NewMembership { identity, tls_credentials, rpc_address, datacenter, last_retained_entry })
    }
}

/// Returns the message of a host that has no address to ask, although discovery is configured.
pub(super) fn describe_failed_discovery(why: &str) -> String {
    format!("discovery finds no contact point: {why}")
}

impl JoinRoundResults {
    fn summary(&self, contacts: usize) -> String {
        let reached = self.reached_count;
        let no_contact = || self.why_no_contact().unwrap_or_else(|| NO_CONTACT_YET_MESSAGE.to_owned());
        // Not the last error, because the order of SRV records is random, and each new summary is logged.
        match (&self.refusal, self.met_member, self.errors.iter().min()) {
            (Some((_, why)), ..) => format!("not admitted yet: {why}"),
            (None, Some(why), _) => why.to_owned(),
            (None, None, _) if contacts == 0 => no_contact(),
            (None, None, Some(error)) if reached == 0 => {
                let discovery = self.discovery_failure.as_ref().map(|why| format!("; {why}")).unwrap_or_default();
                format!(
                    "0 of {contacts} contact points answer ({error}){discovery}; check that these nodes run, and that this \
                     is their peer port (8300 by default)"
                )
            }
            (None, None, _) => format!("{reached} of {contacts} contact points answer, but none belongs to a cluster"),
        }
    }

    fn failure_reason(&self) -> String {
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
        self.discovery_failure.as_deref().map(describe_failed_discovery).or_else(|| self.self_contact_hint())
    }

    fn self_contact_hint(&self) -> Option<String> {
        let own = self.self_contact.as_ref()?;
        Some(format!(
            "the only contact point, {own}, is this node itself; on the member that created the token, set peer.listen \
             or peer.advertise to an address that other hosts can reach, restart it, and create another token"
        ))
    }
}
