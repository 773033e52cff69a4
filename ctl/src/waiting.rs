//! Prints for users at a terminal what a slow request waits for, and how long that may take. Scripts get no such line.

use crate::{cluster::leaderless, context::Context};
use std::{convert::Infallible, time::Duration};
use tokio::time;

/// Shorter waits are normal: an election takes about a second.
const QUIET: Duration = Duration::from_secs(2);
const LOOK: Duration = Duration::from_millis(200);

/// Prints the note once, when a request has not been answered for a while. Never returns.
pub(crate) async fn tell(context: &Context) -> Infallible {
    if !context.output.is_watched() {
        return std::future::pending().await;
    }
    loop {
        time::sleep(LOOK).await;
        let waits = |since: std::time::Instant| since.elapsed() >= QUIET;
        let Some(pending) = context.client.pending().filter(|pending| waits(pending.since)) else { continue };
        let patience = pending.patience;
        let leaderless = leaderless::look(&context.client).await.filter(|status| !status.has_quorum);
        // The request may have been answered in the meantime.
        if context.client.pending().is_none_or(|now| now.since != pending.since) {
            continue;
        }
        let text = match leaderless {
            Some(status) => {
                format!("waiting for a leader, for up to {patience:?}: {}", leaderless::reachable(&status))
            }
            None if pending.is_blocking => continue,
            None => format!("waiting for the response to {}, for up to {patience:?}", pending.what),
        };
        context.output.note(&text);
        return std::future::pending().await;
    }
}
