//! Passes requests to form or join a cluster to a node that is in none. An operator makes them with `init` or `join`.
//!
//! The node handles one request at a time. A request that fails leaves the node unchanged, and it waits for the next one.  Knows
//! nothing about: how a cluster is formed or joined, HTTP.

use super::token::Token;
use crate::audit::Requester;
use konsul_api::sync::lock;
use konsul_replication::telemetry::chain;
use std::sync::{Arc, Mutex};
use tokio::sync::{mpsc, oneshot};

/// An operator's request to a node without a cluster.
#[derive(Debug)]
pub enum InitOrJoin {
    /// Form a new cluster.
    Init {
        /// The name of its datacenter; `None`: the configured or the default name.
        datacenter: Option<String>,
    },
    /// Join the cluster that this token is for.
    Join {
        token: Box<Token>,
        /// Members to ask (`host:port`), before those that the token and discovery name.
        preferred_contacts: Vec<String>,
    },
}

/// A request, with the channel to the client that waits for the result.
#[derive(Debug)]
pub struct InitOrJoinRequest {
    pub kind: InitOrJoin,
    reply: oneshot::Sender<Result<InitOrJoinOutcome, InitOrJoinError>>,
}

impl InitOrJoinRequest {
    /// Sends the result. A client that has disconnected can query the status instead.
    pub fn reply(self, result: Result<InitOrJoinOutcome, InitOrJoinError>) {
        drop(self.reply.send(result));
    }
}

/// The node is a member of this cluster and serves clients.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InitOrJoinOutcome {
    pub cluster_id: [u8; 16],
    pub node_id: u64,
}

/// The reason why a request failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InitOrJoinError {
    #[error("this node is busy: {activity}; see `konsulctl cluster status`")]
    Busy { activity: String },
    #[error("this node is busy: {activity}; see `konsulctl cluster status`")]
    Starting { activity: String },
    /// Another node refused the request.
    #[error("{why}")]
    Refused { why: String },
    /// No node that could answer was reached.
    #[error("{why}")]
    Unreachable { why: String },
    #[error("{why}")]
    Failed { why: String },
    #[error("this node is stopping")]
    Stopping,
}

impl InitOrJoinError {
    /// Returns the error for a failure of this host, with all its causes.
    pub fn failed(error: &(dyn std::error::Error + 'static)) -> InitOrJoinError {
        InitOrJoinError::Failed { why: chain(error) }
    }
}

/// Sends requests to the node and reports its status. Cheap to clone.
#[derive(Debug, Clone)]
pub struct InitOrJoinHandle {
    requests: mpsc::Sender<InitOrJoinRequest>,
    activity: Arc<Mutex<InitOrJoinActivity>>,
    /// The client whose request was accepted last.
    requester: Arc<Mutex<Option<Requester>>>,
}

/// The current activity of the node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InitOrJoinActivity {
    /// Description for the health check and the status.
    pub description: String,
    /// Whether the node would accept a request now.
    pub is_idle: bool,
    /// Whether the node is busy only because it has just started.
    pub is_starting: bool,
    /// Addresses that may belong to members.
    pub contacts: Vec<String>,
    /// Whether the node is a member already, and still waits for the state.
    pub has_joined: bool,
}

impl InitOrJoinActivity {
    fn into_refusal(self) -> InitOrJoinError {
        let activity = self.description;
        if self.is_starting { InitOrJoinError::Starting { activity } } else { InitOrJoinError::Busy { activity } }
    }
}

/// Receives the requests in the node.
#[derive(Debug)]
pub struct InitOrJoinReceiver {
    queue: mpsc::Receiver<InitOrJoinRequest>,
}

/// Creates both sides of the channel for entry requests.
pub fn init_or_join_channel() -> (InitOrJoinHandle, InitOrJoinReceiver) {
    // With a capacity of one, a second client gets the error that the node is busy.
    let (requests, queue) = mpsc::channel(1);
    let activity = InitOrJoinActivity {
        description: "starting".to_owned(),
        is_idle: false,
        is_starting: true,
        contacts: Vec::new(),
        has_joined: false,
    };
    let handle = InitOrJoinHandle { requests, activity: Arc::new(Mutex::new(activity)), requester: Arc::default() };
    (handle, InitOrJoinReceiver { queue })
}

impl InitOrJoinHandle {
    /// Sends a request, and waits until the node is in a cluster and serves clients, or until it failed.
    pub async fn request(&self, kind: InitOrJoin, by: Requester) -> Result<InitOrJoinOutcome, InitOrJoinError> {
        let activity = self.activity();
        if !activity.is_idle {
            return Err(activity.into_refusal());
        }
        let (reply, outcome) = oneshot::channel();
        let Ok(queue_slot) = self.requests.try_reserve() else {
            return Err(activity.into_refusal());
        };
        // Set before the node takes the request, because a node that forms a cluster records who requested it.
        *lock(&self.requester) = Some(by);
        queue_slot.send(InitOrJoinRequest { kind, reply });
        outcome.await.unwrap_or(Err(InitOrJoinError::Stopping))
    }

    /// Returns the client whose request was accepted last; `None`: the node joined or formed its cluster as configured.
    pub fn requester(&self) -> Option<Requester> {
        lock(&self.requester).clone()
    }

    /// Returns the current activity of the node.
    pub fn activity(&self) -> InitOrJoinActivity {
        lock(&self.activity).clone()
    }

    /// Reports an activity during which the node accepts a request.
    pub fn set_available(&self, description: impl Into<String>) {
        let mut activity = lock(&self.activity);
        activity.description = description.into();
        activity.is_idle = true;
        activity.is_starting = false;
    }

    /// Reports an activity during which the node refuses requests.
    pub fn set_busy(&self, description: impl Into<String>) {
        let mut activity = lock(&self.activity);
        activity.description = description.into();
        activity.is_idle = false;
        activity.is_starting = false;
    }

    /// Reports that the node has a cluster on its disk, and starts.
    pub fn set_starting_as_member(&self) {
        self.set_busy("starting as a member");
        lock(&self.activity).is_starting = true;
    }

    /// Reports that the node is a member. It serves clients as soon as it has received the state of its cluster.
    pub fn set_joined(&self) {
        self.set_busy("it has joined its cluster, and waits until a leader has sent the state");
        lock(&self.activity).has_joined = true;
    }

    /// Reports that the node has the state of its cluster, and why that cluster is not complete.
    pub fn set_incomplete(&self, why: String) {
        self.set_busy(why);
        lock(&self.activity).has_joined = false;
    }

    /// Sets the addresses that may belong to members.
    pub fn set_contacts(&self, contacts: Vec<String>) {
        lock(&self.activity).contacts = contacts;
    }
}

impl InitOrJoinReceiver {
    /// Waits for the next request. Cancel safe.
    pub async fn next(&mut self) -> InitOrJoinRequest {
        match self.queue.recv().await {
            Some(requested) => requested,
            // All clients are gone.
            None => std::future::pending().await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_idle_node_accepts_one_init_or_join_request_at_a_time() {
        let (entry_handle, mut wishes) = init_or_join_channel();
        let by = |who: &str| Requester {
            actor: who.to_owned(),
            address: "admin socket".to_owned(),
            wants_open_cluster: true,
        };
        assert_eq!(
            entry_handle.request(InitOrJoin::Init { datacenter: None }, by("a")).await,
            Err(InitOrJoinError::Starting { activity: "starting".to_owned() })
        );
        entry_handle.set_available("waiting");
        assert_eq!(entry_handle.requester(), None, "nothing was taken yet");
        let first = tokio::spawn({
            let (entry_handle, by) = (entry_handle.clone(), by("b"));
            async move { entry_handle.request(InitOrJoin::Init { datacenter: None }, by).await }
        });
        let requested = wishes.next().await;
        assert_eq!(entry_handle.requester(), Some(by("b")));
        entry_handle.set_busy("forming");
        assert_eq!(
            entry_handle.request(InitOrJoin::Init { datacenter: None }, by("c")).await,
            Err(InitOrJoinError::Busy { activity: "forming".to_owned() })
        );
        let entered = InitOrJoinOutcome { cluster_id: [7; 16], node_id: 1 };
        requested.reply(Ok(entered.clone()));
        assert_eq!(first.await.unwrap(), Ok(entered));
        entry_handle.set_available("waiting");
        drop(wishes);
        assert!(matches!(
            entry_handle.request(InitOrJoin::Init { datacenter: None }, by("d")).await,
            Err(InitOrJoinError::Busy { .. })
        ));
    }
}
