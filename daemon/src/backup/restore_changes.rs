//! Records what a restore has changed, so that the error of a failed one can say it.

use std::collections::BTreeMap;
use std::fmt;

/// A part of the state that a restore changes, in the order of these changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum RestorePart {
    AccessControl,
    Settings,
    Registrations,
    Tenants,
    LockHolders,
    Keys,
}

/// The extent to which a part has changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Extent {
    /// Its writes have begun. Those without a response may still be committed.
    Unknown,
    Complete,
}

/// The parts that a restore has changed, or may have changed. `Display` gives the end of an error message.
#[derive(Debug, Default)]
pub struct RestoreChanges(BTreeMap<RestorePart, Extent>);

impl RestoreChanges {
    /// Records that this part may change from now on. After a crash, the log shows how far the restore came.
    pub fn begin(&mut self, part: RestorePart) {
        tracing::info!(?part, "the restore continues with the next part");
        self.0.insert(part, Extent::Unknown);
    }

    /// Records that this part is either completely restored or certainly unchanged.
    pub fn end(&mut self, part: RestorePart, has_changed: bool) {
        if has_changed {
            self.0.insert(part, Extent::Complete);
        } else {
            self.0.remove(&part);
        }
    }

    /// Whether the restore may have succeeded after all.
    pub fn may_have_replaced_keys(&self) -> bool {
        self.0.contains_key(&RestorePart::Keys)
    }
}

fn describe(part: RestorePart, extent: Extent) -> &'static str {
    match (part, extent) {
        (RestorePart::AccessControl, Extent::Complete) => "access control was restored",
        (RestorePart::AccessControl, Extent::Unknown) => "access control may be partly restored",
        (RestorePart::Settings, Extent::Complete) => "settings were restored",
        (RestorePart::Settings, Extent::Unknown) => "settings may be partly restored",
        (RestorePart::Registrations, Extent::Complete) => "registrations were restored",
        (RestorePart::Registrations, Extent::Unknown) => "registrations may be partly restored",
        (RestorePart::Tenants, Extent::Complete) => "tenants were restored",
        (RestorePart::Tenants, Extent::Unknown) => "tenants may be partly restored",
        (RestorePart::LockHolders, Extent::Complete | Extent::Unknown) => "sessions that held locks may have ended",
        (RestorePart::Keys, Extent::Complete | Extent::Unknown) => "all keys may have been replaced",
    }
}

impl fmt::Display for RestoreChanges {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.is_empty() {
            return f.write_str("nothing was changed");
        }
        let mut parts: Vec<&str> = self.0.iter().map(|(part, extent)| describe(*part, *extent)).collect();
        if self.may_have_replaced_keys() {
            let advice = "Repeat the command only if `konsulctl audit` does not show this restore as ok";
            return write!(f, "the outcome of the restore is unknown: {}. {advice}", parts.join(", "));
        }
        parts.push("no key was replaced");
        write!(f, "the restore stopped halfway: {}. Repeat the command to complete it", parts.join(", "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_message_names_the_parts_that_have_changed_or_may_have() {
        let mut changes = RestoreChanges::default();
        changes.begin(RestorePart::Settings);
        changes.end(RestorePart::Settings, false);
        assert_eq!(changes.to_string(), "nothing was changed");
        changes.begin(RestorePart::Registrations);
        assert!(changes.to_string().contains(": registrations may be partly restored, no key was replaced. Repeat"));
        changes.end(RestorePart::Registrations, true);
        changes.begin(RestorePart::Keys);
        assert!(changes.to_string().contains("unknown: registrations were restored, all keys may have been replaced."));
    }
}
