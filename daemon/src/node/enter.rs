//! Lets a node enter a cluster: waits for a token or an operator, and stores the result.

use super::handler::Handler;
use super::{Node, NodeError, build, datacenter, rejoin};
use crate::cluster::agent_entry::{self, AgentIdentity};
use crate::cluster::discovery::Discovery;
use crate::cluster::entry::{self, ClusterEntry, JoinParameters, Newcomer};
use crate::cluster::entry_requests::{EnterError, EntryHandle, EntryKind, EntryOutcome, EntryRequest, EntryRequests};
use crate::cluster::existing_cluster::find_member;
use crate::cluster::identity::IdentityFiles;
use crate::cluster::token::{Purpose, Token};
use crate::durable;
use crate::storage::Identity;
use crate::telemetry::chain;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

/// Pause after a failure of this host, such as a full disk.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// The service manager waits this long for a cluster that admits this node. An operator may have to act.
const READY_TIMEOUT: Duration = Duration::from_secs(10);

/// The role of this host in the cluster that it has entered.
enum Role {
    Member(ClusterEntry),
    /// The host uses the cluster without being a member.
    Agent(AgentIdentity),
}

impl Node {
    /// Waits until this node has entered a cluster. If a client requested it, the caller answers that request when the node serves. With a
    /// token for agents this returns an error, because this process cannot go on without being a member.
    pub(super) async fn enter(
        &mut self,
        handler: &Handler,
        (entry_handle, requests): (&EntryHandle, &mut EntryRequests),
        token: Option<&Arc<Token>>,
        stop: &CancellationToken,
    ) -> Result<(Identity, Option<EntryRequest>), NodeError> {
        let me = build::newcomer(&self.config);
        let discovery = Discovery::new(&self.config.discovery, self.clock, self.metrics.discovery.clone());
        loop {
            let got = tokio::select! {
                () = stop.cancelled() => return Err(NodeError::Stopped),
                got = self.join_or_form(&me, &discovery, handler, (entry_handle, requests), token) => got,
            };
            let (entered, requested) = got;
            let kept = match entered {
                Ok(Role::Member(entry)) => self.store_entry(entry).await,
                Ok(Role::Agent(identity)) => match identity.store(&self.config.storage.data_dir) {
                    Ok(()) => {
                        rejoin::remove_token(&self.config.storage.data_dir);
                        if let Some(requested) = requested {
                            requested.reply(Ok(EntryOutcome { cluster_id: identity.cluster_id, node_id: 0 }));
                        }
                        return Err(NodeError::JoinedAsAgent);
                    }
                    Err(error) => Err(EnterError::Failed { why: chain(&error) }),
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
                    stop.run_until_cancelled(tokio::time::sleep(RETRY_DELAY)).await;
                }
            }
        }
    }

    async fn join_or_form(
        &self,
        me: &Newcomer,
        discovery: &Discovery,
        handler: &Handler,
        (entry_handle, requests): (&EntryHandle, &mut EntryRequests),
        token: Option<&Arc<Token>>,
    ) -> (Result<Role, EnterError>, Option<EntryRequest>) {
        let parameters = |token, via, is_interactive| JoinParameters {
            token,
            via,
            discovery,
            entry_handle,
            promise: handler.promise(),
            is_interactive,
        };
        let requested = match token {
            Some(token) => {
                entry_handle.set_activity("joining with a token", true);
                // A host that becomes an agent starts again, which must not look like a start that has failed.
                let is_agent = matches!(token.purpose(), Purpose::Agent { .. });
                let limit = if is_agent { Duration::ZERO } else { READY_TIMEOUT };
                let joined = self.join(me, parameters(token, &[], false));
                tokio::select! {
                    biased;
                    requested = requests.next() => requested,
                    joined = self.report_ready(joined, limit) => return (joined, None),
                }
            }
            None => {
                entry_handle.set_activity("waiting for `konsulctl cluster init` or `konsulctl cluster join`", true);
                let init =
                    if me.may_form { "run `konsulctl cluster init` on this host to form one, or " } else { "run " };
                tracing::info!("this node is not in a cluster yet: {init}`konsulctl cluster join -` to join one");
                // Only an operator can continue from here, and may need the start to be complete: systemd must regard the node as ready.
                self.supervisor.force_ready_for_operator();
                requests.next().await
            }
        };
        entry_handle.set_activity("joining or forming a cluster", false);
        let entered = match &requested.kind {
            EntryKind::Init if token.is_some() => Err(EnterError::Busy { activity: "joining with a token".to_owned() }),
            EntryKind::Init if !me.may_form => {
                let why = "this node cannot form a cluster, because `cluster.form` is \"never\"".to_owned();
                Err(EnterError::Refused { why })
            }
            EntryKind::Init => match find_member(&discovery.round().await).await {
                Some(why) => Err(EnterError::Refused { why }),
                None => {
                    let founded = me.form_cluster(self.clock.wall().as_millis());
                    founded.map(Role::Member).map_err(|error| EnterError::Failed { why: chain(&error) })
                }
            },
            EntryKind::Join { token, via } => {
                handler.set_token(Arc::new(Token::clone(token)));
                self.join(me, parameters(token, via, true)).await
            }
        };
        (entered, Some(requested))
    }

    /// Waits for a cluster that admits this node. If that takes longer than `limit`, the node is reported as ready.
    pub(super) async fn report_ready<T>(&self, joined: impl Future<Output = T>, limit: Duration) -> T {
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
    async fn join(&self, me: &Newcomer, parameters: JoinParameters<'_>) -> Result<Role, EnterError> {
        parameters.check_contacts()?;
        if let Purpose::Agent { .. } = parameters.token.purpose() {
            return agent_entry::join(&parameters, &me.name, &me.data_dir).await.map(Role::Agent);
        }
        entry::join_with_token(me, parameters, || self.clock.wall().as_millis()).await.map(Role::Member)
    }

    /// Stores everything that a member must not forget, before this node acts as one.
    async fn store_entry(&mut self, entry: ClusterEntry) -> Result<Identity, EnterError> {
        let failed = |error: &(dyn std::error::Error + 'static)| EnterError::Failed { why: chain(error) };
        let ClusterEntry { identity, material, rpc, datacenter: reported, .. } = entry;
        datacenter::store(&self.config, &reported).map_err(|error| failed(&error))?;
        durable::write(&build::address_file(&self.config), rpc.as_bytes()).map_err(|error| failed(&error))?;
        let tls = self.transport.tls().expect("a cluster that is entered is encrypted");
        tls.replace_credentials(&material).map_err(|error| failed(&error))?;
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
pub(super) fn reply_entered(requested: Option<EntryRequest>, identity: &Identity) {
    if let Some(requested) = requested {
        requested.reply(Ok(EntryOutcome { cluster_id: identity.cluster_id, node_id: identity.node_id }));
    }
}
