//! The format in which the state of a systemd unit travels: from `konsulctl` into the unit's status line, and from the check of that unit
//! into its output in the catalog. Both are texts, so a report is a text for people, followed by its values:
//!
//! ```text
//! TEXT [state=WORD unit=NAME key=KEY new-key=KEY cause=REST]
//! ```
//!
//! All but `state` are optional. Only this module reads that.

use std::fmt;

/// The beginning of the text of a standby.
pub const STANDBY_TEXT: &str = "standby: waiting for the lock";
/// The beginning of the text of a unit that drains.
pub const DRAINING_TEXT: &str = "draining before its stop";
/// The status of a watch that has applied the newest state.
pub const APPLIED_TEXT: &str = "up to date";
/// The beginning of the status of a watch that cannot apply a change.
pub const UNAPPLIED_TEXT: &str = "a change is not applied: ";

/// The beginning of the name of a holder unit that runs a service on one host at a time.
const HOLDER_PREFIX: &str = "konsul-failover@";
/// Follows the name of an application in that of its [`settings_service`].
const SETTINGS_SUFFIX: &str = "-settings";

/// Returns the service that this unit guards, if it is the holder unit of a standby pair.
pub fn guarded_service(unit: &str) -> Option<&str> {
    unit.strip_prefix(HOLDER_PREFIX)
}

/// Returns the name of the service whose check reports a change that a host cannot apply to this application.
pub fn settings_service(name: &str) -> String {
    format!("{name}{SETTINGS_SUFFIX}")
}

/// Returns the application whose [`settings_service`] has this name.
pub fn app_of_settings_service(service: &str) -> Option<&str> {
    service.strip_suffix(SETTINGS_SUFFIX)
}

/// Returns the holder unit that the output of a check describes. An output without values names it only in its text.
pub fn holder_of(output: &str) -> Option<&str> {
    let names = match UnitReport::parse(output) {
        Some(UnitReport { unit, .. }) if !unit.is_empty() => unit,
        Some(_) | None => output,
    };
    let mut words = names.split([' ', '(', ')']).map(|word| word.trim_end_matches(':'));
    words.find(|word| guarded_service(word).is_some())
}

/// Returns a key in the form that it has in a report, where a space would end it.
pub fn key_word(key: &str) -> String {
    key.replace(' ', "%20")
}

/// The state of a unit, beyond passing or failing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UnitState {
    /// A holder has its lock.
    Active,
    /// A holder waits for its lock, and is ready to take over.
    Standby,
    /// A holder waits for its lock, but has a reason to doubt that it could take over.
    Failed,
    /// The service of a holder runs without the lock.
    Unguarded,
    /// A holder does not run.
    Stopped,
    /// A service has ended with a failure.
    Crashed,
    /// `konsulctl drain` delays the stop of a service.
    Draining,
    /// A watch cannot apply a change.
    Unapplied,
}

impl UnitState {
    const ALL: [UnitState; 8] = [
        Self::Active,
        Self::Standby,
        Self::Failed,
        Self::Unguarded,
        Self::Stopped,
        Self::Crashed,
        Self::Draining,
        Self::Unapplied,
    ];

    fn word(self) -> &'static str {
        match self {
            Self::Active => "active",
            Self::Standby => "standby",
            Self::Failed => "failed",
            Self::Unguarded => "unguarded",
            Self::Stopped => "stopped",
            Self::Crashed => "crashed",
            Self::Draining => "draining",
            Self::Unapplied => "unapplied",
        }
    }

    /// Returns the state that a status line or the output of a check reports.
    pub fn of(text: &str) -> Option<UnitState> {
        UnitReport::parse(text).map(|report| report.state)
    }

    /// Returns whether a holder waits for its lock.
    pub fn is_waiting(self) -> bool {
        matches!(self, Self::Standby | Self::Failed | Self::Unguarded)
    }
}

/// A status line, or the output of a check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UnitReport<'t> {
    /// The part for people.
    pub text: &'t str,
    /// The state.
    pub state: UnitState,
    /// The name of the unit; empty: the report is that unit's own status line.
    pub unit: &'t str,
    /// The key that a holder has locked or would lock, as a [`key_word`]; empty: unknown, or it can take no lock.
    pub key: &'t str,
    /// The newest key of a holder that locks several. `key` is the oldest one then, because a holder of 1.1.0 takes no lock while
    /// another host reports a different `key`.
    pub new_key: &'t str,
    /// Why a holder has failed; empty: the text says it.
    pub cause: &'t str,
}

impl<'t> UnitReport<'t> {
    /// Creates a report with no other value than its state.
    pub fn new(state: UnitState, text: &'t str) -> UnitReport<'t> {
        UnitReport { text, state, unit: "", key: "", new_key: "", cause: "" }
    }

    /// Returns the line of this report for a holder that locks these keys, of which the newest is last.
    pub fn to_line_with_keys(self, keys: &[String]) -> String {
        let key = keys.first().map(|key| key_word(key)).unwrap_or_default();
        let new_key = keys.iter().skip(1).next_back().map(|key| key_word(key)).unwrap_or_default();
        UnitReport { key: &key, new_key: &new_key, ..self }.to_string()
    }

    /// Parses `TEXT [state=WORD unit=UNIT key=KEY cause=CAUSE]`, in which the fields after the state are optional. Returns
    /// `None` for a text without a state, or with one that only a newer version knows.
    pub fn parse(line: &'t str) -> Option<UnitReport<'t>> {
        let (text, bracketed) = line.strip_suffix(']')?.rsplit_once(" [state=")?;
        let (before_cause, cause) = bracketed.split_once(" cause=").unwrap_or((bracketed, ""));
        let mut values = before_cause.split(' ');
        let word = values.next()?;
        let state = UnitState::ALL.into_iter().find(|state| state.word() == word)?;
        let named = |name| values.clone().find_map(|value| value.strip_prefix(name)).unwrap_or_default();
        Some(UnitReport { text, state, unit: named("unit="), key: named("key="), new_key: named("new-key="), cause })
    }
}

impl fmt::Display for UnitReport<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} [state={}", self.text, self.state.word())?;
        if !self.unit.is_empty() {
            write!(f, " unit={}", self.unit)?;
        }
        if !self.key.is_empty() {
            write!(f, " key={}", self.key)?;
        }
        if !self.new_key.is_empty() {
            write!(f, " new-key={}", self.new_key)?;
        }
        if !self.cause.is_empty() {
            // A cause may quote the report of another unit.
            write!(f, " cause={}", self.cause.replace(" [state=", " (state="))?;
        }
        write!(f, "]")
    }
}

/// Returns the part of a check's output that is meant for people.
pub fn text_of(output: &str) -> &str {
    UnitReport::parse(output).map_or(output, |report| report.text)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Hosts of different versions exchange these lines, so lines are only added.
    #[test]
    fn each_state_keeps_its_format() {
        let of_unit = |state| UnitReport { unit: "a.service", ..UnitReport::new(state, "text") };
        for (line, report) in [
            ("text [state=active unit=a.service]", of_unit(UnitState::Active)),
            ("text [state=active unit=a.service key=a/b]", UnitReport { key: "a/b", ..of_unit(UnitState::Active) }),
            (
                "text [state=active unit=a.service key=a new-key=b]",
                UnitReport { key: "a", new_key: "b", ..of_unit(UnitState::Active) },
            ),
            ("text [state=standby unit=a.service]", of_unit(UnitState::Standby)),
            ("text [state=failed unit=a.service]", of_unit(UnitState::Failed)),
            ("text [state=unguarded unit=a.service]", of_unit(UnitState::Unguarded)),
            ("text [state=stopped unit=a.service]", of_unit(UnitState::Stopped)),
            ("text [state=crashed unit=a.service]", of_unit(UnitState::Crashed)),
            ("text [state=draining unit=a.service]", of_unit(UnitState::Draining)),
            ("text [state=unapplied]", UnitReport::new(UnitState::Unapplied, "text")),
            (
                "text [state=failed cause=no unit=b [1]]",
                UnitReport { cause: "no unit=b [1]", ..UnitReport::new(UnitState::Failed, "text") },
            ),
        ] {
            assert_eq!(report.to_string(), line);
            assert_eq!(UnitReport::parse(line), Some(report));
        }
    }

    #[test]
    fn only_known_values_count() {
        for (line, expected) in [
            ("a.service: inactive (dead)", None),
            ("text [state=of-a-newer-version]", None),
            ("text [state=standby newer=value]", Some(UnitState::Standby)),
        ] {
            assert_eq!(UnitState::of(line), expected, "{line}");
        }
    }

    #[test]
    fn a_quoted_report_does_not_change_the_state() {
        let quoted = "held by x [state=active]";
        let report = UnitReport { cause: quoted, ..UnitReport::new(UnitState::Failed, quoted) };
        assert_eq!(UnitState::of(&report.to_string()), Some(UnitState::Failed));
    }
}
