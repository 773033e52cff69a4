//! What the move does to one object, setting or behaviour of Consul.

use crate::{
    import::transfer::{self, DryRunItem},
    migration::loss::{LossKind, Losses},
};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MigrationImpact {
    Copied,
    NotNeeded,
    /// It serves a feature that Konsul lacks, and is only missed if the cluster has a loss of this kind.
    LostIfFeatureUsed(LossKind),
    /// Only the operator can judge it, because Consul does not show whether a client depends on it.
    BehaviorDiffers,
    /// It needs Consul's files or unit until `migrate finish`.
    NeedsConsulUntilFinish,
    /// This run lacks the means to examine it.
    NotExamined,
    /// A part of the configuration cannot be read, and may contain any loss.
    UnreadableConfig,
    Lost(LossKind),
    /// `prepare` refuses the host.
    BlocksPrepare,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Finding {
    pub(crate) subject: String,
    /// How it comes along, or why it does not.
    pub(crate) detail: String,
    pub(crate) impact: MigrationImpact,
}

impl MigrationImpact {
    pub(crate) fn into_finding(self, what: impl Into<String>, detail: impl Into<String>) -> Finding {
        Finding { subject: what.into(), detail: detail.into(), impact: self }
    }
}

impl Finding {
    /// Converts the verdict of an import, whose losses have this kind.
    pub(crate) fn from_dry_run_item(kind: LossKind, item: DryRunItem) -> Self {
        match item.decision {
            transfer::ImportDecision::Copied(how) => MigrationImpact::Copied.into_finding(item.label, how),
            transfer::ImportDecision::NotNeeded(why) => MigrationImpact::NotNeeded.into_finding(item.label, why),
            transfer::ImportDecision::NotCopied(why) => MigrationImpact::Lost(kind).into_finding(item.label, why),
        }
    }

    /// Returns the kind if it stays behind.
    pub(crate) fn loss_kind(&self) -> Option<LossKind> {
        if let MigrationImpact::Lost(kind) = self.impact { Some(kind) } else { None }
    }

    pub(crate) fn report_line(&self) -> String {
        format!("{}: {}", konsul_api::text::escape_single_line(self.subject.as_bytes()), self.detail)
    }
}

pub(crate) fn collect_losses(findings: &[Finding]) -> Losses {
    findings.iter().filter_map(|finding| Some((finding.loss_kind()?, finding.report_line()))).collect()
}
