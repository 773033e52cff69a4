//! Prints for users at a terminal what a slow request waits for. Scripts get no such line.

use crate::{cluster::leaderless, context::Context};
use std::time::Duration;
use tokio::time;

/// Shorter waits are normal: an election takes about a second.
const NOTICE_DELAY: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Prints the note once, when a request has not been answered for a while. Never returns.
pub(crate) async fn report_slow_request(context: &Context) -> ! {
    if !context.output.is_terminal() {
        std::future::pending::<!>().await;
    }
    loop {
        time::sleep(POLL_INTERVAL).await;
        let Some(pending) = context.client.pending_request() else { continue };
        if pending.sent_at.elapsed() < NOTICE_DELAY {
            continue;
        }
        let timeout = pending.timeout;
        let leaderless = leaderless::fetch_status(&context.client).await.filter(|status| !status.has_quorum);
        // The request may have been answered in the meantime.
        if context.client.pending_request().is_none_or(|now| now.sent_at != pending.sent_at) {
            continue;
        }
        let text = match leaderless {
            // The server decides how long it waits, so the client's timeout would be a wrong promise.
            Some(status) => format!("waiting for a leader: {}", leaderless::describe_reachability(&status)),
            None if pending.is_blocking => continue,
            None => format!("waiting for the response to {}, for up to {timeout:?}", pending.description),
        };
        context.output.note(&text);
        std::future::pending::<!>().await;
    }
}
