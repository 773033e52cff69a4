//! Forms a cluster unattended, from nodes that hold the same bootstrap token.
//!
//! The nodes elect a founder before any of them creates data (`election`, `inquiry`). The founder creates the cluster, and the others join
//! it as with a join token. None serves clients before a majority has joined (`founder`).

mod election;
mod founder;
mod inquiry;
mod state;
mod token_file;
mod waiting_reason;

pub use founder::{register, until_complete};
pub use state::{BootstrapState, Member};
pub use token_file::{Founding, TokenFileError};

use crate::cluster::ca::spki_sha256;
use crate::cluster::identity::IdentityFiles;
use crate::cluster::init_or_join_requests::InitOrJoinError;
use crate::cluster::local_address::NoAdvertiseAddress;
use crate::cluster::new_node::{NewMembership, NewNodeConfig};
use crate::cluster::server_entry::{self, Contacts, JOIN_TIMEOUT, JoinParameters, RoundResults};
use election::{Contact, Election, NodeKey, Participant, Vote};
use inquiry::Inquiry;
use konsul_replication::clock::Clock;
use sha2::{Digest as _, Sha256};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;
use token_file::TokenState;
use tokio::task::JoinSet;
use tokio::time::Instant;

/// The pause between two rounds doubles while nothing changes.
const ROUND_INTERVAL_MIN: Duration = Duration::from_millis(50);
const ROUND_INTERVAL_MAX: Duration = Duration::from_secs(1);
/// An election normally ends within this time. Until then, a node does not report that others have not reached it.
const REPORT_DELAY: Duration = Duration::from_secs(2);
/// Members of other clusters are asked less often, because they limit the requests to join from each address.
const MEMBER_INQUIRY_INTERVAL: Duration = Duration::from_secs(10);

/// Forms the cluster of the token, or joins it. `node_count`: the number of nodes in the token.
pub async fn form_or_join(
    me: &NewNodeConfig,
    parameters: JoinParameters<'_>,
    node_count: u32,
    state: &BootstrapState,
    clock: Clock,
) -> Result<NewMembership, InitOrJoinError> {
    let stored = state.token_state(parameters.token.id());
    let mut progress = stored.unwrap_or_else(|| TokenState::Voting { vote: Vote::default(), contacts: Vec::new() });
    loop {
        match progress {
            TokenState::Voting { vote, contacts } => {
                state.begin_election(parameters.token, participant(me, node_count)?, vote, contacts);
                progress = ElectionRun::new(me, parameters, state).until_decided().await?;
            }
            TokenState::Founding(Founding { cluster_id, rpc_address, .. }) => {
                let formed = me.form_cluster(cluster_id, rpc_address, clock.wall().as_millis());
                return formed.map_err(|error| InitOrJoinError::failed(&error));
            }
            TokenState::Used { contacts } => {
                let contacts = [parameters.preferred_contacts, &contacts].concat();
                return server_entry::join(me, JoinParameters { preferred_contacts: &contacts, ..parameters }).await;
            }
        }
    }
}

/// Describes this node for the election. Creates its joining key on disk if there is none yet.
fn participant(me: &NewNodeConfig, node_count: u32) -> Result<Participant, InitOrJoinError> {
    let key = IdentityFiles::in_data_dir(&me.data_dir)
        .load_or_create_joining_key()
        .map_err(|error| InitOrJoinError::failed(&error))?;
    // With the name, hosts differ even if their image already contains a key.
    let hash = Sha256::new().chain_update(spki_sha256(&key)).chain_update(&me.name).finalize();
    Ok(Participant {
        key: NodeKey(hash[..16].try_into().expect("a SHA-256 has 32 bytes")),
        name: me.name.clone(),
        node_count: usize::try_from(node_count).expect("a token is for few nodes"),
        may_found: me.may_form_cluster,
    })
}

/// Sends the inquiries of an election. Each address has at most one open request, so a silent one delays no other.
struct ElectionRun<'a> {
    me: &'a NewNodeConfig,
    parameters: JoinParameters<'a>,
    state: &'a BootstrapState,
    requests: JoinSet<(String, Contact)>,
    asked_addresses: BTreeSet<String>,
}

/// An operator can end the election at any time, by giving this node another token.
impl Drop for ElectionRun<'_> {
    fn drop(&mut self) {
        self.state.with_election(Election::suspend);
    }
}

impl<'a> ElectionRun<'a> {
    fn new(me: &'a NewNodeConfig, parameters: JoinParameters<'a>, state: &'a BootstrapState) -> ElectionRun<'a> {
        ElectionRun { me, parameters, state, requests: JoinSet::new(), asked_addresses: BTreeSet::new() }
    }

    /// Runs rounds of the election until there is a founder. Each round sends inquiries, pauses for the responses, advances the election,
    /// and reports why this node still waits.
    async fn until_decided(mut self) -> Result<TokenState, InitOrJoinError> {
        let started = Instant::now();
        let mut pause = ROUND_INTERVAL_MIN;
        let mut last_reported = String::new();
        loop {
            let Contacts { others, self_contact } = self.parameters.contacts(self.me.peer_listen).await;
            let sent = self.send_inquiries(others);
            tokio::time::sleep(pause.mul_f64(rand::random_range(0.75..1.25))).await;
            let has_news = self.record_responses();
            let state = self.state.advance_election().map_err(|error| InitOrJoinError::failed(&error))?;
            if !matches!(state, TokenState::Voting { .. }) {
                return Ok(state);
            }
            let discovery_failure = self.parameters.discovery.why_nothing_found();
            let round = RoundResults { discovery_failure, self_contact, ..RoundResults::default() };
            let unusable_records = self.parameters.discovery.unusable_records();
            let why = match sent {
                Ok(()) => {
                    self.state.with_election(|election| waiting_reason::describe(election, round, unusable_records))
                }
                Err(error) => error.to_string(),
            };
            if self.parameters.is_interactive && started.elapsed() >= JOIN_TIMEOUT {
                let why = format!("no cluster was formed within {} s: {why}", JOIN_TIMEOUT.as_secs());
                return Err(InitOrJoinError::Unreachable { why });
            }
            pause = if has_news { ROUND_INTERVAL_MIN } else { (pause * 2).min(ROUND_INTERVAL_MAX) };
            if why != last_reported && started.elapsed() >= REPORT_DELAY {
                let text = format!("joining with a token; {why}");
                tracing::info!("{text}");
                self.parameters.report_waiting_reason(&text);
                last_reported = why;
            }
        }
    }

    /// Gives the election the current addresses, and starts an inquiry to each contact that has no open one.
    fn send_inquiries(&mut self, discovered: Vec<(String, SocketAddr)>) -> Result<(), NoAdvertiseAddress> {
        let toward = self.state.with_election(|election| route_target(election, &discovered));
        let own_address = self.me.advertised_address(toward)?;
        let contacts = self.state.with_election(|election| {
            election.set_addresses(own_address.clone(), discovered.into_iter().map(|(name, _)| name).collect());
            election.contacts().clone()
        });
        let inquiry = Inquiry::new(self.parameters.token, self.me, &own_address);
        for (address, contact) in contacts {
            let has_open_request = !self.asked_addresses.insert(address.clone());
            if has_open_request {
                continue;
            }
            let inquiry = inquiry.clone();
            self.requests.spawn(async move {
                // Members of a cluster are asked less often.
                if matches!(contact, Contact::OtherCluster | Contact::UnknownCluster) {
                    tokio::time::sleep(MEMBER_INQUIRY_INTERVAL).await;
                }
                let updated_contact = inquiry.send(&address).await;
                (address, updated_contact)
            });
        }
        Ok(())
    }

    /// Records the requests that have ended. Returns whether a node has said something new.
    fn record_responses(&mut self) -> bool {
        let mut has_news = false;
        // A panic ends the process, and requests are cancelled only together with this value.
        while let Some(Ok((address, contact))) = self.requests.try_join_next() {
            self.asked_addresses.remove(&address);
            self.state.with_election(|election| {
                let has_answered = !matches!(contact, Contact::Silent(_));
                if has_answered && election.contacts().get(&address) != Some(&contact) {
                    has_news = true;
                }
                election.record_contact(&address, contact);
            });
        }
        has_news
    }
}

/// Returns the address whose route decides which address this node advertises. A node that answers is preferred, because a stale record may
/// lead into another network.
fn route_target(election: &Election, discovered: &[(String, SocketAddr)]) -> Option<SocketAddr> {
    let answering =
        discovered.iter().filter(|(name, _)| matches!(election.contacts().get(name), Some(Contact::Waiting(_))));
    let lowest_answering = answering.map(|(_, address)| *address).min();
    let first_learned = election.learned_addresses().iter().find_map(|address| address.parse().ok());
    let first_discovered = discovered.first().map(|(_, address)| *address);
    lowest_answering.or(first_learned).or(first_discovered)
}
