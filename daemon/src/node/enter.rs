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
use crate::durable;
use crate::storage::Identity;
use crate::telemetry::chain;
use konsul_api::text_formats::node::INIT_COMMAND;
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

impl Node {
    /// Waits until this node has entered a cluster. If a client requested it, the caller answers that request when the node serves. With a
    /// token for agents this returns an error, because this process cannot go on without being a member.
    pub(super) async fn enter_cluster(
        &mut self,
        handler: &PeerRequestHandler,
        (entry_handle, requests): (&InitOrJoinHandle, &mut InitOrJoinReceiver),
        token: Option<&Arc<Token>>,
        stop: &CancellationToken,
    ) -> Result<(Identity, Option<InitOrJoinRequest>), NodeError> {
        let me = build::joining_node(&self.config, self.transport.tls().cloned());
        let discovery = Discovery::new(&self.config.discovery, self.clock, self.metrics.discovery.clone());
        loop {
            let got = tokio::select! {
                () = stop.cancelled() => return Err(NodeError::StoppedBeforeJoin),
                got = self.join_or_form(&me, &discovery, handler, (entry_handle, requests), token) => got,
            };
            let (entered, requested) = got;
            let kept = match entered {
                Ok(JoinedAs::Member(entry)) => self.store_new_membership(entry).await,
                Ok(JoinedAs::Agent(identity)) => match identity.store(&self.config.storage.data_dir) {
                    Ok(()) => {
                        rejoin::remove_token(&self.config.storage.data_dir);
                        if let Some(requested) = requested {
                            requested.reply(Ok(InitOrJoinOutcome { cluster_id: identity.cluster_id, node_id: 0 }));
                        }
                        return Err(NodeError::JoinedAsAgent);
                    }
                    Err(error) => Err(InitOrJoinError::Failed { why: chain(&error) }),
                },
                Err(error) => Err(error),
            };
            match (kept, requested) {
                (Ok(identity), requested) => {
                    entry_handle.set_activity("starting as a member", false);
                    return Ok((identity, requested));
                }
                (Err(error), Some(requested)) => {
                    tracing::warn!(%error, "this node is not in a cluster");
                    requested.reply(Err(error));
                }
                (Err(error), None) => {
                    tracing::error!(%error, "this node is not in a cluster; it tries again");
                    entry_handle.set_activity(format!("joining with a token; {error}"), true);
                    stop.run_until_cancelled(tokio::time::sleep(RETRY_DELAY)).await;
                }
            }
        }
    }

    async fn join_or_form(
        &self,
        me: &NewNodeConfig,
        discovery: &Discovery,
        handler: &PeerRequestHandler,
        (init_or_join_handle, requests): (&InitOrJoinHandle, &mut InitOrJoinReceiver),
        token: Option<&Arc<Token>>,
    ) -> (Result<JoinedAs, InitOrJoinError>, Option<InitOrJoinRequest>) {
        let parameters = |token, preferred_contacts, is_interactive| JoinParameters {
            token,
            preferred_contacts,
            discovery,
            init_or_join_handle,
            is_interactive,
        };
        let requested = match token {
            Some(token) => {
                init_or_join_handle.set_activity("joining with a token", true);
                // A host that becomes an agent starts again, which must not look like a start that has failed.
                let is_agent = matches!(token.purpose(), Purpose::Agent { .. });
                let limit = if is_agent { Duration::ZERO } else { READY_TIMEOUT };
                let joined = self.join(me, handler, parameters(token, &[], false));
                tokio::select! {
                    biased;
                    requested = requests.next() => requested,
                    joined = self.report_ready_if_slow(joined, limit) => return (joined, None),
                }
            }
            None => {
                let lack = if discovery.is_off() { "" } else { DISCOVERY_LACKS_TOKEN };
                init_or_join_handle
                    .set_activity(format!("waiting for `{INIT_COMMAND}` or `konsulctl cluster join`{lack}"), true);
                let init = if me.may_form_cluster {
                    "run `konsulctl cluster init` on this host to form one, or "
                } else {
                    "run "
                };
                tracing::info!("this node is not in a cluster yet: {init}`konsulctl cluster join -` to join one{lack}");
                // Only an operator can continue from here, and may need the start to be complete: systemd must regard the node as ready.
                self.supervisor.force_ready_for_operator();
                requests.next().await
            }
        };
        init_or_join_handle.set_activity("joining or forming a cluster", false);
        let entered = match &requested.kind {
            InitOrJoin::Init { .. } if token.is_some() => {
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
                handler.set_join_token(Arc::new(Token::clone(token)));
                self.join(me, handler, parameters(token, preferred_contacts, true)).await
            }
        };
        (entered, Some(requested))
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
        let failed = |error: &(dyn std::error::Error + 'static)| InitOrJoinError::Failed { why: chain(error) };
        let NewMembership { identity, tls_credentials, rpc_address, datacenter: reported, .. } = entry;
        datacenter::store_name(&self.config, &reported).map_err(|error| failed(&error))?;
        durable::write(&build::detected_address_path(&self.config), rpc_address.as_bytes())
            .map_err(|error| failed(&error))?;
        let tls = self.transport.tls().expect("a cluster that is entered is encrypted");
        tls.replace_credentials(&tls_credentials).map_err(|error| failed(&error))?;
        let member = self.storage.become_member(identity.clone());
        member.await.map_err(|error| failed(&error))?;
        let files = IdentityFiles::in_data_dir(&self.config.storage.data_dir);
        if let Err(error) = files.remove_joining_key() {
            tracing::debug!(%error, "the key for joining was not removed");
        }
        Ok(identity)
    }
}

/// Answers the client that requested the entry into a cluster.
pub(super) fn reply_to_init_or_join(requested: Option<InitOrJoinRequest>, identity: &Identity) {
    if let Some(requested) = requested {
        requested.reply(Ok(InitOrJoinOutcome { cluster_id: identity.cluster_id, node_id: identity.node_id }));
    }
}
