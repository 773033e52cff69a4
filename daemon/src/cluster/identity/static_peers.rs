//! Gives a cluster of static peers its own CA, when it issues its first join token.
//!
//! From then on, other hosts than the servers have certificates of the operator's CA. So each server needs the proof of its membership
//! first. It fetches the sealing key from the others, and issues that certificate itself (see `renewer`).

use super::cluster_ca::{ClusterCa, ClusterCaError};
use super::message::TrustState;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How long the servers may take to get their certificates.
const CERTIFICATES_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

impl ClusterCa {
    /// Creates a CA for a cluster of static peers if it needs one, and waits until every server has a certificate of it. The servers can
    /// then admit hosts with tokens. It is safe to repeat this.
    pub async fn enable_join_tokens(&self) -> Result<(), ClusterCaError> {
        self.create_record_unless_usable().await?;
        let deadline = Instant::now() + CERTIFICATES_TIMEOUT;
        loop {
            let states = trust_states(self).await?;
            // A server without a certificate reports the expiry 0.
            let without_certificate = states.into_iter().find(|(_, state)| state.not_after_ms == 0);
            let Some((name, _)) = without_certificate else { return Ok(()) };
            if Instant::now() >= deadline {
                return Err(ClusterCaError::ServerNotReady {
                    name,
                    why: "it has no sealing key; see its log".to_owned(),
                });
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Creates a CA, unless a member has the key of the present one. A record without a key is from a restored state.
    pub(super) async fn create_record_unless_usable(&self) -> Result<(), ClusterCaError> {
        // Read first, so that a CA which another member creates meanwhile is not replaced.
        let stored = self.read_record()?;
        let states = trust_states(self).await?;
        if let Some(stored) = &stored
            && states.iter().any(|(_, state)| state.sealing_key_ids.contains(&stored.record.active().sealing_key_id))
        {
            return Ok(());
        }
        match self.create_record(stored.map_or(0, |stored| stored.index)).await {
            Ok(_) | Err(ClusterCaError::ConcurrentChange) => Ok(()),
            Err(error) => Err(error),
        }
    }
}

/// Returns the state of each member, with its name. It is an error if one does not answer.
async fn trust_states(ca: &ClusterCa) -> Result<Vec<(String, TrustState)>, ClusterCaError> {
    let reports = ca.poll_members().await.into_iter().map(|report| match report.state {
        Ok(state) => Ok((report.name, state)),
        Err(why) => Err(ClusterCaError::ServerNotReady { name: report.name, why }),
    });
    reports.collect()
}
