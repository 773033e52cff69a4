//! The findings of the leader's autopilot. The leader publishes them, and every node can read them.

use super::super::messages::{EncodedAutopilotReport, Request};
use super::Membership;
use bytes::Bytes;
use konsul_api::sync::lock;
use std::time::Duration;

/// Time limit for the leader's response with its report.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);

impl Membership {
    /// Publishes the report that other members receive on request. Only the leader of this term calls this.
    pub fn publish_autopilot_report(&self, term: u64, report: Bytes) {
        *lock(&self.autopilot_report) = Some((term, report));
    }

    /// Returns the report of the term that this node leads.
    pub(in crate::raft) fn own_autopilot_report(&self) -> Option<Bytes> {
        let term = self.replica.leading_term()?;
        let report = lock(&self.autopilot_report);
        let (report_term, report) = report.as_ref()?;
        (*report_term == term).then(|| report.clone())
    }

    /// Returns the last report of the leader's autopilot. This works on every node. `None` means that there is no leader, or that it has
    /// published nothing yet.
    pub async fn fetch_autopilot_report(&self) -> Option<Bytes> {
        if let Some(report) = self.own_autopilot_report() {
            return Some(report);
        }
        let leader = self.replica.claimed_leader()?;
        self.replica
            .call(&leader, &Request::AutopilotReport, REPORT_TIMEOUT)
            .await
            .ok()
            .map(|EncodedAutopilotReport(report)| report)
    }
}
