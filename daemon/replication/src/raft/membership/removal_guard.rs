//! Decides whether the cluster can do without a vote. These are pure rules with their error messages.
//!
//! There are two kinds of refusal. One is final: the remaining voters could not commit anything, including this change. The other is a
//! warning: the cluster would continue, but tolerate fewer failures than before. `force` overrides the warning.

use konsul_api::number::majority;
use konsul_api::number::to_u64;
use std::fmt::Write as _;

/// A voter as the leader sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Voter {
    pub(super) id: u64,
    pub(super) name: String,
    /// Whether it answered recently, and keeps up.
    pub(super) is_alive: bool,
}

/// The reason why a change is refused.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct RemovalRefusal {
    pub(super) reason: String,
    /// Whether `force` overrides the refusal.
    pub(super) can_be_forced: bool,
}

/// Returns how many of the voters that are alive may still fail.
pub(super) fn failure_tolerance(voters: &[Voter]) -> usize {
    count_alive(voters).saturating_sub(majority(voters.len()))
}

fn count_alive(voters: &[Voter]) -> usize {
    voters.iter().filter(|voter| voter.is_alive).count()
}

/// Decides whether `voters` can do without the vote of `gone`. `fewest` is the minimum number of remaining voters that an operator has
/// configured; 0: no limit. The remaining voters must have a quorum. Unless `force` is set, they must also meet that minimum, and still
/// tolerate a failure if the cluster does now.
pub(super) fn check_removal(voters: &[Voter], gone: u64, fewest: u64, force: bool) -> Result<(), RemovalRefusal> {
    let rest: Vec<Voter> = voters.iter().filter(|voter| voter.id != gone).cloned().collect();
    let name = voters.iter().find(|voter| voter.id == gone).map_or("the node", |voter| voter.name.as_str());
    let left = rest.len();
    let answering = count_alive(&rest);
    let needed = majority(rest.len());
    if rest.is_empty() {
        let reason = format!(
            "{name} is the only voter, so the cluster cannot continue without it. Add another node first, or, to end \
             the cluster, stop the process and delete its data"
        );
        return Err(RemovalRefusal { reason, can_be_forced: false });
    }
    if answering < needed {
        let mut reason = format!(
            "without {name}, {left} {} would be left, of which {answering} {} but {needed} have to: the cluster would \
             stop.",
            plural(left, "voter", "voters"),
            plural(answering, "answers", "answer"),
        );
        let silent: Vec<&str> = rest.iter().filter(|voter| !voter.is_alive).map(|voter| voter.name.as_str()).collect();
        write!(reason, " First start or remove: {}", silent.join(", ")).expect("a String takes everything");
        return Err(RemovalRefusal { reason, can_be_forced: false });
    }
    if force {
        return Ok(());
    }
    let tolerance_now = failure_tolerance(voters);
    let tolerance_after = answering - needed;
    if tolerance_now > 0 && tolerance_after == 0 {
        let reason = format!(
            "without {name}, {left} {} would be left, of which {answering} {} and {needed} have to: none of them could \
             fail, but now {tolerance_now} can. Add another node first, or use --force",
            plural(left, "voter", "voters"),
            plural(answering, "answers", "answer"),
        );
        return Err(RemovalRefusal { reason, can_be_forced: true });
    }
    if to_u64(left) < fewest {
        let reason = format!(
            "without {name}, {left} {} would be left, fewer than autopilot's MinQuorum, {fewest}. Add another node \
             first, lower MinQuorum (`konsulctl autopilot set --min-quorum {left}`), or use --force",
            plural(left, "voter", "voters"),
        );
        return Err(RemovalRefusal { reason, can_be_forced: true });
    }
    Ok(())
}

fn plural<'t>(n: usize, one: &'t str, many: &'t str) -> &'t str {
    if n == 1 { one } else { many }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns voters with ids and names from 1. `+` stands for a voter that is alive, `-` for a dead one.
    fn voters_from_pattern(pattern: &str) -> Vec<Voter> {
        let voter = |(at, c)| Voter { id: at, name: format!("n{at}"), is_alive: c == '+' };
        (1..).zip(pattern.chars()).map(voter).collect()
    }

    #[derive(Debug, PartialEq)]
    enum RemovalDecision {
        Allowed,
        NeedsForce,
        Refused,
    }
    use RemovalDecision::{Allowed, NeedsForce, Refused};

    fn decide_removal(pattern: &str, gone: u64, fewest: u64) -> RemovalDecision {
        let forced = check_removal(&voters_from_pattern(pattern), gone, fewest, true).is_ok();
        match check_removal(&voters_from_pattern(pattern), gone, fewest, false) {
            Ok(()) => Allowed,
            Err(refusal) => {
                assert_eq!(refusal.can_be_forced, forced, "{pattern} without {gone}: {}", refusal.reason);
                assert!(refusal.reason.contains(&format!("n{gone}")), "{}", refusal.reason);
                if forced { NeedsForce } else { Refused }
            }
        }
    }

    #[test]
    fn the_number_and_health_of_the_remaining_voters_decide_whether_a_removal_is_allowed() {
        let table = [
            ("+", 1, 0, Refused),
            ("++", 2, 0, Allowed),
            ("+-", 1, 0, Refused),
            ("+-", 2, 0, Allowed),
            ("+++", 3, 0, NeedsForce),
            ("++-", 3, 0, Allowed),
            ("++-", 2, 0, Refused),
            ("++++", 4, 0, Allowed),
            ("+++-", 4, 0, Allowed),
            ("+++-", 3, 0, Allowed),
            ("+++++", 5, 0, Allowed),
            ("++++-", 4, 0, NeedsForce),
            ("+++--", 5, 0, Allowed),
            ("+++--", 1, 0, Refused),
            ("+++++", 5, 5, NeedsForce),
            ("+++++", 5, 4, Allowed),
            ("++-", 3, 3, NeedsForce),
        ];
        for (pattern, gone, fewest, expected) in table {
            assert_eq!(decide_removal(pattern, gone, fewest), expected, "{pattern} without {gone}, at least {fewest}");
        }
    }

    #[test]
    fn a_refusal_contains_the_numbers_and_the_next_step() {
        let why = |pattern, gone, fewest| {
            check_removal(&voters_from_pattern(pattern), gone, fewest, false).unwrap_err().reason
        };
        assert_eq!(
            why("+++--", 1, 0),
            "without n1, 4 voters would be left, of which 2 answer but 3 have to: the cluster would stop. First start or \
             remove: n4, n5"
        );
        assert_eq!(
            why("+++", 3, 0),
            "without n3, 2 voters would be left, of which 2 answer and 2 have to: none of them could fail, but now 1 can. \
             Add another node first, or use --force"
        );
        assert!(why("+++++", 5, 5).contains("--min-quorum 4"));
    }
}
