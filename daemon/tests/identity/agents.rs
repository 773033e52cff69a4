//! Hosts that join as agents: the cluster knows their keys, and they are not members.

use crate::identity::node::{Node, now_ms, wait_for};
use konsul_state::{
    CheckStatus, CreateJoinToken, HostRows, JOIN_TOKEN_USES_UNLIMITED, JoinRole, RemoveAgent, SERF_HEALTH,
};
use konsuld::cluster::agent_entry::{self, AgentIdentity};
use konsuld::cluster::init_or_join_requests::InitOrJoinError;
use konsuld::cluster::token::{self, Purpose, Token};
use ring::rand::SystemRandom;
use std::time::Duration;
use tempfile::TempDir;

const CERT_LIFETIME: Duration = Duration::from_secs(3600);

/// Creates a token with which any number of hosts may join as agents.
async fn token(node: &Node) -> Token {
    let ca_pin = node.authority.active_ca_pin().unwrap().unwrap();
    let token = token::generate(Purpose::Agent { ca_pin }, vec![node.rpc.clone()], &SystemRandom::new()).unwrap();
    let create = CreateJoinToken {
        id: token.id().bytes(),
        public_key: token::public_key(&token),
        role: JoinRole::Agent,
        apps: "",
        uses_max: JOIN_TOKEN_USES_UNLIMITED,
        created_ms: now_ms(),
        expires_ms: now_ms() + 3_600_000,
        requested_by: "test",
        client_address: "",
    };
    node.consensus.propose(&create).await.unwrap();
    token
}

/// Joins as soon as the cluster has a leader.
async fn join(token: &Token, name: &str, dir: &TempDir) -> Result<AgentIdentity, InitOrJoinError> {
    loop {
        match agent_entry::try_join(token, name, None, dir.path()).await {
            Err(InitOrJoinError::Unreachable { .. }) => tokio::time::sleep(Duration::from_millis(50)).await,
            decided => return decided,
        }
    }
}

fn rows(node: &Node, name: &str) -> HostRows {
    node.consensus.state().view().unwrap().host_rows(name).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_joins_as_an_agent_and_its_name_is_free_after_its_removal() {
    let n1 = Node::bootstrap("n1", CERT_LIFETIME).await;
    let token = token(&n1).await;
    let (old, new) = (TempDir::new().unwrap(), TempDir::new().unwrap());
    let identity = join(&token, "web7", &old).await.unwrap();
    assert_eq!((identity.name.as_str(), &identity.servers), ("web7", &vec![n1.rpc.clone()]));
    // The host missed the response.
    assert_eq!(join(&token, "web7", &old).await, Ok(identity));
    assert_eq!(n1.consensus.status().members.len(), 1);
    wait_for("the leader registers the host", || {
        let rows = rows(&n1, "web7");
        let checks = rows.checks().unwrap();
        checks.iter().any(|check| check.value.id == SERF_HEALTH && check.value.status == CheckStatus::Passing)
    })
    .await;
    for (name, why) in [("Web7", "a host named \"Web7\" is running"), ("n1", "a member of the cluster is named \"n1\"")]
    {
        let error = join(&token, name, &new).await.unwrap_err();
        assert!(matches!(&error, InitOrJoinError::Refused { why: found } if found.contains(why)), "{error}");
    }
    let remove = RemoveAgent { name: "web7", now_ms: now_ms(), requested_by: "test", client_address: "" };
    assert!(n1.consensus.propose(&remove).await.unwrap().outcome);
    assert_eq!(rows(&n1, "web7"), HostRows::default());
    join(&token, "web7", &new).await.unwrap();
    n1.end().await;
}
