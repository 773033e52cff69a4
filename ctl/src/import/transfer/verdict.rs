//! The verdict on an object of the source, and the report about those that were not written.

use serde::Serialize;

/// The decision of an import about an object or a setting of the source.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ImportDecision<T> {
    /// It is written in this form.
    Copied(T),
    /// No client will miss it, for this reason.
    NotNeeded(String),
    /// It is lost. The text has the reason and, if there is one, the next step.
    NotCopied(String),
}

/// An object or a setting of the source, with its verdict.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PlanItem<T> {
    /// Its kind and its name, as in `policy app`.
    pub(crate) label: String,
    pub(crate) decision: ImportDecision<T>,
}

impl<T> ImportDecision<T> {
    pub(crate) fn map<U>(self, convert: impl FnOnce(T) -> U) -> ImportDecision<U> {
        match self {
            Self::Copied(object) => ImportDecision::Copied(convert(object)),
            Self::NotNeeded(why) => ImportDecision::NotNeeded(why),
            Self::NotCopied(why) => ImportDecision::NotCopied(why),
        }
    }
}

/// An item for people to read: if it comes along, the text says how.
pub(crate) type DryRunItem = PlanItem<String>;

impl DryRunItem {
    pub(crate) fn copied(what: impl Into<String>, how: impl Into<String>) -> Self {
        Self { label: what.into(), decision: ImportDecision::Copied(how.into()) }
    }
}

impl<T> PlanItem<T> {
    /// Returns the line for a report if it stays behind.
    pub(crate) fn not_copied_message(self) -> Option<String> {
        let mut report = OmissionReport::default();
        report.record_decision(&self.label, self.decision);
        report.left.pop()
    }

    pub(crate) fn not_needed(what: impl Into<String>, why: impl Into<String>) -> Self {
        Self { label: what.into(), decision: ImportDecision::NotNeeded(why.into()) }
    }

    pub(crate) fn not_copied(what: impl Into<String>, why: impl Into<String>) -> Self {
        Self { label: what.into(), decision: ImportDecision::NotCopied(why.into()) }
    }
}

/// Everything that an import did not write, or that an operator has to know.
#[derive(Debug, Default, PartialEq, Eq, Serialize)]
pub(crate) struct OmissionReport {
    /// What stays behind, each with the reason.
    pub(crate) left: Vec<String>,
    /// What no client will miss, each with the reason.
    pub(crate) not_needed: Vec<String>,
    /// Differences that remain between the clusters, although nothing is lost.
    pub(crate) notes: Vec<String>,
}

impl OmissionReport {
    /// Returns the object if it comes along, and otherwise records the verdict.
    pub(crate) fn record_decision<T>(&mut self, what: &str, verdict: ImportDecision<T>) -> Option<T> {
        match verdict {
            ImportDecision::Copied(object) => return Some(object),
            ImportDecision::NotNeeded(why) => self.not_needed.push(format!("{what}: {why}")),
            ImportDecision::NotCopied(why) => self.record_not_copied(what, &why),
        }
        None
    }

    /// Records that something stays behind.
    pub(crate) fn record_not_copied(&mut self, what: &str, why: &str) {
        self.left.push(format!("{what}: {why}"));
    }

    /// Returns the lines that follow the summary of an import, each after a line break.
    pub(crate) fn describe(&self) -> String {
        let mut text: String = self.notes.iter().flat_map(|note| ["\n", note.as_str()]).collect();
        if !self.left.is_empty() {
            text.push_str(&format!("\nnot imported:\n  {}", self.left.join("\n  ")));
        }
        text
    }
}
