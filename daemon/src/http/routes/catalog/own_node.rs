//! The entry of the client's host in the catalog. The leader registers every member and every agent; see
//! `leader::members` and `leader::agents`.

use crate::http::context::MemberContext;
use crate::http::protocol::error::ApiError;
use konsul_replication::raft::Consistency;
use konsul_replication::watch::Topic;
use konsul_state::WatchKind;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// How long a leader may take to register a host.
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(7);

/// Waits until the catalog has this host. Returns at once, unless the host has just joined.
pub(crate) async fn wait_until_registered(context: &MemberContext, host: &str) -> Result<(), ApiError> {
    if is_registered(context, host, Consistency::Stale).await? {
        return Ok(());
    }
    let until = Instant::now() + REGISTRATION_TIMEOUT;
    let topic = Topic::key(WatchKind::Nodes, host.to_ascii_lowercase().as_bytes());
    let mut watch = context.cluster.consensus.watches().subscribe(vec![topic]);
    // Without a leader, this read waits for one, and then returns the error.
    while !is_registered(context, host, Consistency::Strong).await? {
        if timeout_at(until, watch.changed()).await.is_err() {
            let text = "this host is not in the catalog yet, where the leader registers it; try again";
            return Err(ApiError::timed_out(text));
        }
    }
    Ok(())
}

async fn is_registered(context: &MemberContext, host: &str, consistency: Consistency) -> Result<bool, ApiError> {
    Ok(context.view(consistency).await?.node(host)?.is_some())
}
