//! Finds the servers of an agent again, after none of those that it knows answers: by discovery, by the token in its file, or by one
//! that an operator gives.

use super::{read_token_file, rejoin};
use crate::cluster::agent_entry::{self, AgentIdentity};
use crate::cluster::discovery::Discovery;
use crate::cluster::init_or_join_requests::{InitOrJoin, InitOrJoinError, InitOrJoinOutcome, InitOrJoinReceiver};
use crate::cluster::token::{Purpose, Token};
use crate::config::Config;
use crate::http::HostContext;
use crate::upstream::Upstream;
use konsul_replication::tls::PeerTls;
use std::path::PathBuf;
use std::time::Duration;

/// Pause between two searches.
const SEARCH_INTERVAL: Duration = Duration::from_secs(5);

pub(super) struct ServerSearch {
    pub(super) upstream: Upstream,
    pub(super) identity: AgentIdentity,
    pub(super) data_dir: PathBuf,
    /// The certificate files of this host, if it brings some.
    certificate: Option<PeerTls>,
    discovery: Discovery,
    token_file: Option<PathBuf>,
}

impl ServerSearch {
    pub(super) fn new(
        config: &Config,
        host: &HostContext,
        identity: AgentIdentity,
        certificate: Option<PeerTls>,
        upstream: Upstream,
    ) -> ServerSearch {
        ServerSearch {
            upstream,
            identity,
            data_dir: config.storage.data_dir.clone(),
            certificate,
            discovery: Discovery::new(&config.discovery, host.clock, host.metrics.discovery.clone()),
            token_file: config.cluster.join_token_file.clone(),
        }
    }

    /// Searches for servers whenever none can be reached, and handles requests to join. Returns when this host has joined another cluster.
    pub(super) async fn run(self, mut requests: InitOrJoinReceiver) {
        loop {
            tokio::select! {
                request = requests.next() => {
                    let InitOrJoin::Join { token, preferred_contacts } = &request.kind else { continue };
                    let joined = self.join(Token::clone(token).prepend_contacts(preferred_contacts.clone())).await;
                    let has_moved = joined.as_ref().is_ok_and(|joined| joined.cluster_id != self.identity.cluster_id);
                    request.reply(joined);
                    if has_moved {
                        return;
                    }
                }
                () = tokio::time::sleep(SEARCH_INTERVAL) => {
                    if self.upstream.servers_if_unreachable().is_some() {
                        self.upstream.add_servers(self.candidate_addresses().await);
                    }
                }
            }
        }
    }

    /// Returns addresses that may belong to servers. They prove themselves by the key of the cluster's CA.
    async fn candidate_addresses(&self) -> Vec<String> {
        let discovered = self.discovery.find_contact_points().await;
        let mut addresses: Vec<String> = discovered.into_iter().map(|point| point.address).collect();
        if let Some(token) = self.token_file.as_deref().and_then(read_token_file) {
            addresses.extend_from_slice(token.contacts());
        }
        addresses
    }

    /// Joins with a token for agents. In the same cluster, this host keeps its services, because it proves the same key. Any other token is
    /// only stored for the next start, because this process cannot become a member.
    async fn join(&self, token: Token) -> Result<InitOrJoinOutcome, InitOrJoinError> {
        if !matches!(token.purpose(), Purpose::Agent { .. }) {
            rejoin::store_token(&self.data_dir, &token).map_err(|error| InitOrJoinError::failed(&error))?;
            return Ok(InitOrJoinOutcome { cluster_id: self.identity.cluster_id, node_id: 0 });
        }
        let files = self.certificate.as_ref().and_then(PeerTls::file_credentials);
        let mut joined =
            agent_entry::join_again(&token, self.candidate_addresses().await, &self.identity, files).await?;
        let is_same_cluster = joined.cluster_id == self.identity.cluster_id;
        // The identity counts as unused only in another cluster. In the same one, a copy of this host may use the same key.
        joined.is_unused = !is_same_cluster;
        joined.store(&self.data_dir).map_err(|error| InitOrJoinError::failed(&error))?;
        if is_same_cluster {
            self.upstream.set_servers(joined.pin, joined.servers);
        }
        Ok(InitOrJoinOutcome { cluster_id: joined.cluster_id, node_id: 0 })
    }
}
