//! What the move does to one object, setting or behaviour of Consul.

use crate::{
    import::transfer::{self, Forecast},
    migration::loss::{LossKind, Losses},
};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verdict {
    ComesAlong,
    NotNeeded,
    /// It serves a feature that Konsul lacks, and is only missed if the cluster has a loss of this kind.
    OnlyForFeature(LossKind),
    /// Only the operator can judge it, because Consul does not show whether a client depends on it.
    Differs,
    /// It needs Consul's files or unit until `migrate finish`.
    UntilFinish,
    /// This run lacks the means to examine it.
    NotExamined,
    /// A part of the configuration cannot be read, and may contain any loss.
    Unreadable,
    StaysBehind(LossKind),
    /// `prepare` refuses the host.
    Fatal,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Finding {
    pub(crate) what: String,
    /// How it comes along, or why it does not.
    pub(crate) detail: String,
    pub(crate) verdict: Verdict,
}

impl Verdict {
    pub(crate) fn finding(self, what: impl Into<String>, detail: impl Into<String>) -> Finding {
        Finding { what: what.into(), detail: detail.into(), verdict: self }
    }
}

impl Finding {
    /// Converts the verdict of an import, whose losses have this kind.
    pub(crate) fn from_import(kind: LossKind, item: Forecast) -> Self {
        match item.verdict {
            transfer::Verdict::ComesAlong(how) => Verdict::ComesAlong.finding(item.what, how),
            transfer::Verdict::NotNeeded(why) => Verdict::NotNeeded.finding(item.what, why),
            transfer::Verdict::StaysBehind(why) => Verdict::StaysBehind(kind).finding(item.what, why),
        }
    }

    /// Returns the kind if it stays behind.
    pub(crate) fn loss(&self) -> Option<LossKind> {
        if let Verdict::StaysBehind(kind) = self.verdict { Some(kind) } else { None }
    }

    pub(crate) fn line(&self) -> String {
        format!("{}: {}", konsul_api::text::escape_name(self.what.as_bytes()), self.detail)
    }
}

pub(crate) fn losses(findings: &[Finding]) -> Losses {
    findings.iter().filter_map(|finding| Some((finding.loss()?, finding.line()))).collect()
}
