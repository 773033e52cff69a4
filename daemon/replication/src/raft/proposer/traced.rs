//! Spans of a proposal: one in each trace that the proposal is part of.

use crate::telemetry::trace::{self, Parent, Span, SpanKind};
use std::time::SystemTime;

/// One span in each of several traces. The spans end when this value is dropped.
pub(super) struct ProposalSpans {
    spans: Vec<Span>,
    began: SystemTime,
}

impl ProposalSpans {
    pub(super) fn begin(part_of: &[Parent], kind: SpanKind, name: &'static str) -> ProposalSpans {
        ProposalSpans { spans: trace::children(part_of, kind, name), began: SystemTime::now() }
    }

    /// Returns the spans as parents for the work that is done for the proposal.
    pub(super) fn parents(&self) -> Vec<Parent> {
        self.spans.iter().map(Span::as_parent).collect()
    }

    pub(super) fn set_number_attribute(&mut self, key: &'static str, number: u64) {
        self.spans.iter_mut().for_each(|span| span.number(key, number));
    }

    pub(super) fn fail(&mut self, why: &'static str) {
        self.spans.iter_mut().for_each(|span| span.fail(why));
    }

    /// Records that the proposal was committed and applied, with the times as far as they are known.
    pub(super) fn record_applied(
        &mut self,
        index: u64,
        committed_at: Option<SystemTime>,
        applied_at: Option<(SystemTime, SystemTime)>,
    ) {
        self.set_number_attribute("konsul.index", index);
        for parent in self.parents() {
            if let Some(committed_at) = committed_at {
                trace::past(parent, "raft.commit", (self.began, committed_at));
            }
            if let Some(applied_at) = applied_at {
                trace::past(parent, "raft.apply", applied_at);
            }
        }
    }
}
