//! Brings a node that is in no cluster into one: it forms a new cluster, or joins one with a token.
//!
//! A join token means that the cluster exists, and names its CA. With a bootstrap token there is no cluster yet: the nodes
//! that hold the token find each other, and the reachable one with the lowest address forms the cluster, once. Before that, a majority
//! of as many nodes as the token says must answer that they are in no cluster and let this node form one (see `founder`).

use super::FoundingPromise;
use super::ca::{IssuePeriod, SealingError, SealingKeys, Subject};
use super::datacenter::ReportedDatacenter;
use super::discovery::Discovery;
use super::enrol::{self, Admitted, Applicant, JoinOutcome, RefusalCode};
use super::entry_requests::{EnterError, EntryHandle};
use super::founding_promise::{FORM_WINDOW, Newcomers};
use super::identity::{self, IdentityFiles};
use super::local::{self, NoAddress};
use super::take_over::ReportedFork;
use super::token::{self, Purpose, Token};
use crate::raft::{Consensus, ProposeError, SupportedVersions};
use crate::storage::Identity;
use crate::telemetry::chain;
use crate::tls::{MemberId, TlsCredentials};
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
pub(super) const NO_CONTACT: &str = "no contact point is known; specify one with `--via host:port`";

/// The node that wants to join or form a cluster.
#[derive(Debug, Clone)]
pub struct Newcomer {
    pub name: String,
    /// The address that it publishes to other nodes; `None`: detected.
    pub rpc: Option<String>,
    pub http: String,
    /// The address that its peer listener is bound to.
    pub listen: SocketAddr,
    pub data_dir: PathBuf,
    /// Path of the sealing keys if another program provides them; `None`: they are in the data directory.
    pub sealing_key_file: Option<PathBuf>,
    /// How long certificates are valid.
    pub cert_lifetime: Duration,
    /// Whether it may form a cluster.
    pub may_form: bool,
    /// The name of the datacenter in its configuration.
    pub datacenter: ReportedDatacenter,
}

/// The result: this node is in a cluster, or about to form one. The identity must be stored before anything else happens.
pub struct ClusterEntry {
    pub identity: Identity,
    pub material: TlsCredentials,
    /// The address that other nodes connect to.
    pub rpc: String,
    /// The name of the datacenter of the cluster that it has joined.
    pub datacenter: ReportedDatacenter,
    /// Where the last recovery of that cluster has forked its log.
    pub fork: ReportedFork,
}

/// The reason why no cluster was formed.
#[derive(Debug, thiserror::Error)]
pub enum FormError {
    #[error(transparent)]
    CreateCa(#[from] identity::CreateCaError),
    #[error("read the sealing keys")]
    Sealing(#[from] SealingError),
    #[error(transparent)]
    Address(#[from] NoAddress),
}

/// Returns this node's sealing keys.
pub fn sealing_keys(data_dir: &Path, file: Option<&Path>) -> Result<SealingKeys, SealingError> {
    match file {
        Some(path) => SealingKeys::external(path),
        None => SealingKeys::in_data_dir(data_dir),
    }
}

impl Newcomer {
    /// Creates a cluster with its CA, and this node's certificate. Everything is on disk when this returns.
    pub fn form_cluster(&self, now_ms: u64) -> Result<ClusterEntry, FormError> {
        let rpc = local::advertised(self.rpc.as_deref(), self.listen, None)?;
        let cluster_id = uuid::Uuid::new_v4().into_bytes();
        let mut keys = sealing_keys(&self.data_dir, self.sealing_key_file.as_deref())?;
        let member = MemberId { cluster_id, node_id: FIRST_NODE_ID };
        let first = Subject { member, name: self.name.clone(), hosts: Vec::new() };
        let files = IdentityFiles::in_data_dir(&self.data_dir);
        let material =
            identity::create_ca(&files, &mut keys, &first, IssuePeriod { now_ms, lifetime: self.cert_lifetime })?;
        tracing::info!(cluster = %uuid::Uuid::from_bytes(cluster_id), "forming a new cluster");
        let identity =
            Identity { cluster_id, node_id: FIRST_NODE_ID, name: self.name.clone(), is_founder: true, epoch: 0 };
        Ok(ClusterEntry { identity, material, rpc, datacenter: ReportedDatacenter(None), fork: ReportedFork(None) })
    }
}

/// How long a bootstrap token can be used to join after the cluster was formed.
const BOOTSTRAP_TOKEN_TTL: Duration = Duration::from_secs(24 * 3600);

/// Registers a bootstrap token in the cluster that this node formed with it. Each other node can then join with it once.
pub async fn register(consensus: &Consensus, token: &Token, now_ms: u64) -> Result<(), ProposeError> {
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
    pub via: &'w [String],
    pub discovery: &'w Discovery,
    pub entry_handle: &'w EntryHandle,
    pub promise: &'w FoundingPromise,
    /// Whether an operator requested it and waits. A refusal or a long silence is then reported instead of retried.
    pub is_interactive: bool,
}

/// The results of one round of requests.
#[derive(Debug, Default)]
struct Round {
    newcomers: Newcomers,
    refused: Option<(RefusalCode, String)>,
    reached: usize,
    /// The error of the last node that was not reached.
    last_error: Option<String>,
    /// A contact point that is this node itself: a member published an address that is valid on its own host only.
    own: Option<String>,
}

/// The nodes to ask in a round.
#[derive(Debug, Default)]
struct Contacts {
    /// Contact points with their addresses. Several names of one node count once.
    others: Vec<(String, SocketAddr)>,
    /// A contact point that is this node itself.
    own: Option<String>,
}

/// Joins with a token. Repeats its requests until this node is admitted, or may form the cluster.
pub async fn join_with_token(
    me: &Newcomer,
    parameters: JoinParameters<'_>,
    now_ms: impl Fn() -> u64,
) -> Result<ClusterEntry, EnterError> {
    let failed = |error: &(dyn std::error::Error + 'static)| EnterError::Failed { why: chain(error) };
    // The key is the same after a crash, so that a token that was used with it can be used with it again.
    let key = IdentityFiles::in_data_dir(&me.data_dir).joining_key().map_err(|error| failed(&error))?;
    let mut applicant = Applicant {
        name: me.name.clone(),
        rpc: String::new(),
        http: me.http.clone(),
        wants_to_form: false,
        versions: SupportedVersions::THIS_BINARY,
        datacenter: me.datacenter.clone(),
        key,
    };
    let started = Instant::now();
    let (mut pause, mut reported) = (RETRY_DELAY_MIN, None);
    loop {
        let began = Instant::now();
        let Contacts { others: contacts, own } = parameters.contacts(me.listen).await;
        let rpc = local::advertised(me.rpc.as_deref(), me.listen, contacts.first().map(|(_, at)| *at));
        let mut round = Round { own, ..Round::default() };
        match rpc {
            Ok(rpc) => {
                applicant.rpc = rpc;
                if let Some(admitted) = parameters.try_contacts(&contacts, &applicant, &mut round).await {
                    return parameters.entered(me, applicant.rpc, *admitted);
                }
            }
            Err(error) if parameters.is_interactive => return Err(failed(&error)),
            Err(error) => round.last_error = Some(error.to_string()),
        }
        if parameters.may_form(&applicant, &round) && began.elapsed() < FORM_WINDOW && parameters.promise.give(&me.name)
        {
            return me.form_cluster(now_ms()).map_err(|error| failed(&error));
        }
        applicant.wants_to_form = parameters.should_form(me, &applicant, &round).await;
        if parameters.is_interactive {
            parameters.check_give_up(&round, started)?;
        }
        let text = round.summary(contacts.len());
        if reported.as_ref() != Some(&text) {
            tracing::info!(contacts = contacts.len(), reached = round.reached, "{text}");
            parameters.report(&text);
            reported = Some(text);
            pause = RETRY_DELAY_MIN;
        }
        tokio::time::sleep(pause.mul_f64(rand::random_range(0.75..1.25))).await;
        pause = (pause * 2).min(RETRY_DELAY_MAX);
    }
}

impl JoinParameters<'_> {
    /// Shows why this node has not joined yet. Unless an operator waits already, another token can be given meanwhile.
    pub(super) fn report(&self, why: &str) {
        let advice = if self.is_interactive { "" } else { "; `konsulctl cluster join -` joins with another token" };
        self.entry_handle.set_activity(format!("{why}{advice}"), !self.is_interactive);
    }

    /// Returns an error if an operator would wait in vain, because neither the request nor discovery can name a member. With a bootstrap
    /// token, this node may form the cluster alone.
    pub fn check_contacts(&self) -> Result<(), EnterError> {
        let has_contact = !self.via.is_empty() || !self.token.contacts().is_empty() || !self.discovery.is_off();
        if has_contact || !self.is_interactive || self.nodes().is_some() {
            return Ok(());
        }
        Err(EnterError::Refused { why: NO_CONTACT.to_owned() })
    }

    /// Returns the nodes to ask. Each address is contained once.
    async fn contacts(&self, listen: SocketAddr) -> Contacts {
        let found = self.discovery.round().await;
        let named = self.via.iter().chain(self.token.contacts());
        let named: Vec<String> = named.cloned().chain(found.into_iter().map(|point| point.address)).collect();
        self.entry_handle.contacts(named.clone());
        let mut contacts = Contacts::default();
        for name in named {
            // A name that cannot be resolved now may be resolvable in the next round.
            let Ok(addresses) = tokio::net::lookup_host(&name).await else { continue };
            let Some(address) = local::canonical_address(addresses, listen) else { continue };
            if local::is_own(address, listen) {
                contacts.own = Some(name);
            } else if !contacts.others.iter().any(|(_, other)| *other == address) {
                contacts.others.push((name, address));
            }
        }
        contacts
    }

    async fn try_contacts(
        &self,
        contacts: &[(String, SocketAddr)],
        me: &Applicant,
        round: &mut Round,
    ) -> Option<Box<Admitted>> {
        for (name, address) in contacts {
            match enrol::join(self.token, name, me).await {
                Ok(JoinOutcome::Admitted(admitted)) => return Some(admitted),
                Ok(JoinOutcome::NotMember { promised }) => {
                    round.reached += 1;
                    round.newcomers.add(*address, promised);
                }
                // A token for agents makes no members, and is not used here.
                Ok(JoinOutcome::NotLeader { .. } | JoinOutcome::AgentAdmitted { .. }) => round.reached += 1,
                Ok(JoinOutcome::Refused { code, why }) => {
                    round.reached += 1;
                    tracing::debug!(contact = %name, ?code, %why, "not admitted");
                    round.refused = Some((code, why));
                }
                Err(error) => {
                    let why = chain(&error);
                    tracing::debug!(contact = %name, %why, "cannot reach a contact point");
                    round.last_error = Some(why);
                }
            }
        }
        None
    }

    fn nodes(&self) -> Option<usize> {
        match self.token.purpose() {
            Purpose::Join { .. } | Purpose::Agent { .. } => None,
            Purpose::Bootstrap { node_count } => usize::try_from(node_count).ok(),
        }
    }

    /// Returns whether this node should ask in the next round for the promise to let it form the cluster.
    async fn should_form(&self, me: &Newcomer, applicant: &Applicant, round: &Round) -> bool {
        let Some(nodes) = self.nodes().filter(|_| me.may_form) else { return false };
        // The other nodes are known by their addresses, but the published address of this node may contain a name.
        let own = tokio::net::lookup_host(&applicant.rpc).await.ok();
        let own = own.and_then(|addresses| local::canonical_address(addresses, me.listen));
        own.is_some_and(|own| round.newcomers.is_founder(own, nodes))
    }

    /// Returns whether a majority promised in this round to let this node form the cluster.
    fn may_form(&self, applicant: &Applicant, round: &Round) -> bool {
        applicant.wants_to_form && self.nodes().is_some_and(|nodes| round.newcomers.have_promised(nodes))
    }

    fn check_give_up(&self, round: &Round, started: Instant) -> Result<(), EnterError> {
        let waits = |code: RefusalCode| matches!(code, RefusalCode::TryLater);
        match &round.refused {
            Some((code, why)) if !waits(*code) || started.elapsed() >= JOIN_TIMEOUT => {
                Err(EnterError::Refused { why: format!("this node was not admitted to the cluster: {why}") })
            }
            _ if started.elapsed() >= JOIN_TIMEOUT => Err(EnterError::Unreachable { why: round.failure_reason() }),
            _ => Ok(()),
        }
    }

    fn entered(&self, me: &Newcomer, rpc: String, admitted: Admitted) -> Result<ClusterEntry, EnterError> {
        let Admitted { cluster_id, epoch, node_id, material, datacenter, fork } = admitted;
        let kept = IdentityFiles::in_data_dir(&me.data_dir).store(&material);
        kept.map_err(|error| EnterError::Failed { why: chain(&error) })?;
        tracing::info!(node = node_id, cluster = %uuid::Uuid::from_bytes(cluster_id), "admitted to the cluster");
        let identity = Identity { cluster_id, node_id, name: me.name.clone(), is_founder: false, epoch };
        Ok(ClusterEntry { identity, material, rpc, datacenter, fork })
    }
}

impl Round {
    fn summary(&self, contacts: usize) -> String {
        match (&self.refused, contacts) {
            (Some((_, why)), _) => format!("joining with a token; not admitted yet: {why}"),
            (None, 0) => match self.self_contact_hint() {
                Some(why) => format!("joining with a token; {why}"),
                None => "joining with a token; no contact point is known yet: specify one with --via, or configure \
                         discovery"
                    .to_owned(),
            },
            (None, _) => {
                format!(
                    "joining with a token; {} of {contacts} contact points answer, but none belongs to a cluster",
                    self.reached
                )
            }
        }
    }

    fn failure_reason(&self) -> String {
        let waited = JOIN_TIMEOUT.as_secs();
        match &self.last_error {
            Some(why) => format!("no member was reached for {waited} s: {why}"),
            None if self.reached > 0 => format!("no reachable node has been in a cluster for {waited} s"),
            None => self.self_contact_hint().unwrap_or_else(|| NO_CONTACT.to_owned()),
        }
    }

    fn self_contact_hint(&self) -> Option<String> {
        let own = self.own.as_ref()?;
        Some(format!(
            "the only contact point, {own}, is this node itself; on the member that created the token, set peer.listen \
             or peer.advertise to an address that other hosts can reach, restart it, and create another token"
        ))
    }
}
