//! Lets a node enter a cluster: waits for a token or an operator, and stores the result.

use super::handler::PeerRequestHandler;
use super::{Node, NodeError, build, datacenter, rejoin};
use crate::cluster::agent_entry::{self, AgentIdentity};
use crate::cluster::discovery::Discovery;
use crate::cluster::forming::{bootstrap_token, init};
use crate::cluster::identity::IdentityFiles;
use crate::cluster::init_or_join_requests::{
    InitOrJoin, InitOrJoinError, InitOrJoinHandle, InitOrJoinOutcome, InitOrJoinReceiver, InitOrJoinRequest,
};
use crate::cluster::new_node::{NewMembership, NewNodeConfig};
use crate::cluster::server_entry::{self, JoinParameters};
use crate::cluster::token::{Purpose, Token};
use konsul_api::text_formats::node::INIT_COMMAND;
use konsul_replication::durable;
use konsul_replication::storage::Identity;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

/// Pause after a failure of this host, such as a full disk.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// The service manager waits this long for a cluster that admits this node. An operator may have to act.
const READY_TIMEOUT: Duration = Duration::from_secs(10);
/// Added to what a node does that has discovery and no token.
pub(super) const DISCOVERY_LACKS_TOKEN: &str =
    "; discovery alone does not join, it needs a token in cluster.join_token_file";

/// The role of this host in the cluster that it has entered.
enum JoinedAs {
    Member(NewMembership),
    /// The host uses the cluster without being a member.
    Agent(AgentIdentity),
}

/// The sources of the tokens and requests with which a node enters a cluster.
pub(super) struct EntrySources<'a> {
    /// The token that the node had at its start.
    pub(super) token: Option<&'a Token>,
    /// The requests of operators.
    pub(super) requests: &'a mut InitOrJoinReceiver,
    /// Shows operators what the node does.
    pub(super) handle: &'a InitOrJoinHandle,
    /// Answers other nodes meanwhile.
    pub(super) handler: &'a PeerRequestHandler,
}

impl Node {
    /// Waits until this node has entered a cluster. If a client requested it, the caller answers that request when the node serves. With a
    /// token for agents this returns an error, because this process cannot go on without being a member.
    pub(super) async fn enter_cluster(
        &mut self,
        mut sources: EntrySources<'_>,
        stop: &CancellationToken,
    ) -> Result<(Identity, Option<InitOrJoinRequest>), NodeError> {
        let me = build::joining_node(&self.config, self.transport.tls().cloned());
        let discovery = Discovery::new(&self.config.discovery, self.clock, self.metrics.discovery.clone());
        loop {
            let (joined, request) = tokio::select! {
                () = stop.cancelled() => return Err(NodeError::StoppedBeforeJoin),
                attempt = self.join_or_form(&me, &discovery, &mut sources) => attempt,
            };
            let stored = match joined {
                Ok(JoinedAs::Member(membership)) => self.store_new_membership(membership).await,
                Ok(JoinedAs::Agent(identity)) => match identity.store(&self.config.storage.data_dir) {
                    Ok(()) => {
                        rejoin::remove_token(&self.config.storage.data_dir);
                        if let Some(request) = request {
                            request.reply(Ok(InitOrJoinOutcome { cluster_id: identity.cluster_id, node_id: 0 }));
                        }
                        return Err(NodeError::JoinedAsAgent);
                    }
                    Err(error) => Err(InitOrJoinError::failed(&error)),
                },
                Err(error) => Err(error),
            };
            // A failure is reported to the operator who requested the attempt. The configured token is tried again after a pause.
            match (stored, request) {
                (Ok(identity), request) => {
                    sources.handle.set_starting_as_member();
                    return Ok((identity, request));
                }
                (Err(error), Some(request)) => {
                    tracing::warn!(%error, "this node is not in a cluster");
                    request.reply(Err(error));
                }
                (Err(error), None) => {
                    tracing::error!(%error, "this node is not in a cluster; it tries again");
                    sources.handle.set_available(format!("joining with a token; {error}"));
                    stop.run_until_cancelled(tokio::time::sleep(RETRY_DELAY)).await;
                }
            }
        }
    }

    /// Makes one attempt to enter a cluster: with the configured token, or at an operator's request, which interrupts an attempt with the
    /// token. Returns the result, and the request if there was one.
    async fn join_or_form(
        &self,
        me: &NewNodeConfig,
        discovery: &Discovery,
        sources: &mut EntrySources<'_>,
    ) -> (Result<JoinedAs, InitOrJoinError>, Option<InitOrJoinRequest>) {
        let request = match sources.token {
            Some(token) => {
                sources.handle.set_available("joining with a token");
                // A host that becomes an agent starts again, which must not look like a start that has failed.
                let is_agent = matches!(token.purpose(), Purpose::Agent { .. });
                let ready_after = if is_agent { Duration::ZERO } else { READY_TIMEOUT };
                let parameters = JoinParameters {
                    token,
                    preferred_contacts: &[],
                    discovery,
                    init_or_join_handle: sources.handle,
                    is_interactive: false,
                };
                let joining = self.join(me, sources.handler, parameters);
                tokio::select! {
                    biased;
                    request = sources.requests.next() => request,
                    joined = self.report_ready_if_slow(joining, ready_after) => return (joined, None),
                }
            }
            None => {
                self.report_waiting_for_operator(me, discovery, sources.handle);
                sources.requests.next().await
            }
        };
        let joined = self.handle_request(&request.kind, me, discovery, sources).await;
        (joined, Some(request))
    }

    fn report_waiting_for_operator(&self, me: &NewNodeConfig, discovery: &Discovery, handle: &InitOrJoinHandle) {
        let lack = if discovery.is_off() { "" } else { DISCOVERY_LACKS_TOKEN };
        handle.set_available(format!("waiting for `{INIT_COMMAND}` or `konsulctl cluster join`{lack}"));
        let init =
            if me.may_form_cluster { "run `konsulctl cluster init` on this host to form one, or " } else { "run " };
        tracing::info!("this node is not in a cluster yet: {init}`konsulctl cluster join -` to join one{lack}");
        // Only an operator can continue from here, and may need the start to be complete: systemd must regard the node as ready.
        self.supervisor.force_ready_for_operator();
    }

    /// Forms or joins a cluster at the request of an operator.
    async fn handle_request(
        &self,
        request: &InitOrJoin,
        me: &NewNodeConfig,
        discovery: &Discovery,
        sources: &EntrySources<'_>,
    ) -> Result<JoinedAs, InitOrJoinError> {
        sources.handle.set_busy("joining or forming a cluster");
        match request {
            InitOrJoin::Init { .. } if sources.token.is_some() => {
                Err(InitOrJoinError::Busy { activity: "joining with a token".to_owned() })
            }
            InitOrJoin::Init { .. } if !me.may_form_cluster => {
                let why = "this node cannot form a cluster, because `cluster.form` is \"never\"".to_owned();
                Err(InitOrJoinError::Refused { why })
            }
            InitOrJoin::Init { datacenter } => {
                init::form(me, discovery, datacenter.clone(), self.clock.wall().as_millis()).await.map(JoinedAs::Member)
            }
            InitOrJoin::Join { token, preferred_contacts } => {
                sources.handler.set_join_token(Arc::new(Token::clone(token)));
                let init_or_join_handle = sources.handle;
                let parameters =
                    JoinParameters { token, preferred_contacts, discovery, init_or_join_handle, is_interactive: true };
                self.join(me, sources.handler, parameters).await
            }
        }
    }

    /// Waits for a cluster that admits this node. If that takes longer than `limit`, the node is reported as ready.
    pub(super) async fn report_ready_if_slow<T>(&self, joined: impl Future<Output = T>, limit: Duration) -> T {
        let mut joined = pin!(joined);
        match timeout(limit, &mut joined).await {
            Ok(joined) => joined,
            Err(_elapsed) => {
                self.supervisor.force_ready_for_operator();
                joined.await
            }
        }
    }

    /// Joins with a token, which determines the role of this host.
    async fn join(
        &self,
        me: &NewNodeConfig,
        handler: &PeerRequestHandler,
        parameters: JoinParameters<'_>,
    ) -> Result<JoinedAs, InitOrJoinError> {
        parameters.check_contacts()?;
        match parameters.token.purpose() {
            Purpose::Agent { .. } => agent_entry::join(&parameters, me).await.map(JoinedAs::Agent),
            Purpose::Join { .. } | Purpose::Link { .. } => {
                server_entry::join(me, parameters).await.map(JoinedAs::Member)
            }
            Purpose::Bootstrap { node_count } => {
                let entering =
                    bootstrap_token::form_or_join(me, parameters, node_count, &handler.forming.bootstrap, self.clock);
                Box::pin(entering).await.map(JoinedAs::Member)
            }
        }
    }

    /// Stores everything that a member must not forget, before this node acts as one.
    async fn store_new_membership(&mut self, entry: NewMembership) -> Result<Identity, InitOrJoinError> {
        let NewMembership { identity, tls_credentials, rpc_address, datacenter: reported, .. } = entry;
        datacenter::store_name(&self.config, &reported).map_err(|error| InitOrJoinError::failed(&error))?;
        durable::write(&build::detected_address_path(&self.config), rpc_address.as_bytes())
            .map_err(|error| InitOrJoinError::failed(&error))?;
        let tls = self.transport.tls().expect("a cluster that is entered is encrypted");
        tls.replace_credentials(&tls_credentials).map_err(|error| InitOrJoinError::failed(&error))?;
        let member = self.storage.become_member(identity.clone());
        member.await.map_err(|error| InitOrJoinError::failed(&error))?;
        let files = IdentityFiles::in_data_dir(&self.config.storage.data_dir);
        if let Err(error) = files.remove_joining_key() {
            tracing::debug!(%error, "the key for joining was not removed");
        }
        Ok(identity)
    }
}

/// Answers the client that requested the entry into a cluster.
pub(super) fn reply_to_init_or_join(request: Option<InitOrJoinRequest>, identity: &Identity) {
    if let Some(request) = request {
        request.reply(Ok(InitOrJoinOutcome { cluster_id: identity.cluster_id, node_id: identity.node_id }));
    }
}
