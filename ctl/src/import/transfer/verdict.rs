//! The verdict on an object of the source, and the report about those that were not written.

use serde::Serialize;

/// The decision of an import about an object or a setting of the source.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Verdict<T> {
    /// It is written in this form.
    ComesAlong(T),
    /// No client will miss it, for this reason.
    NotNeeded(String),
    /// It is lost. The text has the reason and, if there is one, the next step.
    StaysBehind(String),
}

/// An object or a setting of the source, with its verdict.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Item<T> {
    /// Its kind and its name, as in `policy app`.
    pub(crate) what: String,
    pub(crate) verdict: Verdict<T>,
}

impl<T> Verdict<T> {
    pub(crate) fn map<U>(self, convert: impl FnOnce(T) -> U) -> Verdict<U> {
        match self {
            Self::ComesAlong(object) => Verdict::ComesAlong(convert(object)),
            Self::NotNeeded(why) => Verdict::NotNeeded(why),
            Self::StaysBehind(why) => Verdict::StaysBehind(why),
        }
    }
}

/// An item for people to read: if it comes along, the text says how.
pub(crate) type Forecast = Item<String>;

impl Forecast {
    pub(crate) fn comes_along(what: impl Into<String>, how: impl Into<String>) -> Self {
        Self { what: what.into(), verdict: Verdict::ComesAlong(how.into()) }
    }
}

impl<T> Item<T> {
    /// Returns the line for a report if it stays behind.
    pub(crate) fn loss(self) -> Option<String> {
        let mut report = Report::default();
        report.record_verdict(&self.what, self.verdict);
        report.left.pop()
    }

    pub(crate) fn not_needed(what: impl Into<String>, why: impl Into<String>) -> Self {
        Self { what: what.into(), verdict: Verdict::NotNeeded(why.into()) }
    }

    pub(crate) fn stays_behind(what: impl Into<String>, why: impl Into<String>) -> Self {
        Self { what: what.into(), verdict: Verdict::StaysBehind(why.into()) }
    }
}

/// Everything that an import did not write, or that an operator has to know.
#[derive(Debug, Default, PartialEq, Eq, Serialize)]
pub(crate) struct Report {
    /// What stays behind, each with the reason.
    pub(crate) left: Vec<String>,
    /// What no client will miss, each with the reason.
    pub(crate) not_needed: Vec<String>,
    /// Differences that remain between the clusters, although nothing is lost.
    pub(crate) notes: Vec<String>,
}

impl Report {
    /// Returns the object if it comes along, and otherwise records the verdict.
    pub(crate) fn record_verdict<T>(&mut self, what: &str, verdict: Verdict<T>) -> Option<T> {
        match verdict {
            Verdict::ComesAlong(object) => return Some(object),
            Verdict::NotNeeded(why) => self.not_needed.push(format!("{what}: {why}")),
            Verdict::StaysBehind(why) => self.record_loss(what, &why),
        }
        None
    }

    /// Records that something stays behind.
    pub(crate) fn record_loss(&mut self, what: &str, why: &str) {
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
