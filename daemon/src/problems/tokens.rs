//! Tokens of applications that expire soon, and a cluster that requires none.

use super::wording::with_effect;
use crate::acl::{AclGuard, token_label};
use crate::cluster::forming::access::is_confirmed_open;
use konsul_api::problems::{Explanation, Problem, ProblemReason, Severity, TOKENS_EXPIRING};
use konsul_api::time::rfc3339;
use konsul_state::{AclMode, AclToken, Level, Resource, StateError, View};

const DAY_MS: u64 = 24 * 3_600_000;
/// A token that lasts no longer is meant to expire: it is for one day of work, or a program replaces it.
const SHORT_LIFETIME_MS_MAX: u64 = DAY_MS;
/// The warning begins this long before the end, but not before the last quarter of the lifetime.
const WARNING_MS_MAX: u64 = 7 * DAY_MS;
/// The most tokens that the problem names.
const LISTED_TOKENS_MAX: usize = 5;

pub(super) fn find_problem(view: &View, guard: &AclGuard, now_ms: u64) -> Result<Option<Problem>, StateError> {
    if view.acl_mode()? == AclMode::Off {
        return Ok(None);
    }
    let tokens = view.acl_tokens()?.into_iter().map(|row| row.value);
    Ok(problem(tokens, guard.allows(Resource::Acl, b"", Level::Read), now_ms))
}

/// Reports a cluster that is open without an operator's decision, as releases before 2.0 have formed it.
pub(super) fn find_open_cluster(view: &View) -> Result<Option<Problem>, StateError> {
    if view.acl_mode()? == AclMode::On || is_confirmed_open(view)? {
        return Ok(None);
    }
    let text = with_effect("access control is not enforced", "every client can read and change all keys and services");
    Ok(Some(Problem::new("cluster-open".to_owned(), ProblemReason::ClusterOpen, Severity::Warning, text)))
}

fn expires_soon(token: &AclToken<'_>, now_ms: u64) -> bool {
    let lifetime_ms = token.expires_ms.saturating_sub(token.created_ms);
    let left_ms = token.expires_ms.saturating_sub(now_ms);
    token.auth_method.is_empty()
        && lifetime_ms > SHORT_LIFETIME_MS_MAX
        && (1..=WARNING_MS_MAX.min(lifetime_ms / 4)).contains(&left_ms)
}

fn problem<'t>(tokens: impl Iterator<Item = AclToken<'t>>, may_see_names: bool, now_ms: u64) -> Option<Problem> {
    let mut expiring: Vec<AclToken<'t>> = tokens.filter(|token| expires_soon(token, now_ms)).collect();
    expiring.sort_by_key(|token| token.expires_ms);
    let text = match expiring.len() {
        0 => return None,
        1 => with_effect("an access token expires soon", "its clients will be refused"),
        count => with_effect(&format!("{count} access tokens expire soon"), "their clients will be refused"),
    };
    let describe = |token: &AclToken<'_>| {
        let name = if may_see_names { token_label(token) } else { "a token".to_owned() };
        format!("{name} expires at {}", rfc3339(token.expires_ms))
    };
    let cause = expiring.iter().take(LISTED_TOKENS_MAX).map(describe).collect::<Vec<_>>().join(", ");
    Some(Problem {
        output: cause.clone(),
        explanation: Explanation { cause, ..Explanation::default() },
        ..Problem::new(TOKENS_EXPIRING.to_owned(), ProblemReason::TokenExpiring, Severity::Warning, text)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token(lifetime_days: u64) -> AclToken<'static> {
        AclToken { description: "web", expires_ms: lifetime_days * DAY_MS, ..AclToken::default() }
    }

    #[test]
    fn only_a_long_lived_token_is_reported_and_only_near_its_end() {
        let last_moment = DAY_MS - 1;
        for (token, now_ms, expected) in [
            (token(90), 82 * DAY_MS, false),
            (token(90), 83 * DAY_MS, true),
            (token(90), 90 * DAY_MS, false),
            (token(4), 2 * DAY_MS, false),
            (token(4), 3 * DAY_MS, true),
            (token(1), last_moment, false),
            (token(0), last_moment, false),
            (AclToken { auth_method: "nomad", ..token(90) }, 89 * DAY_MS, false),
        ] {
            assert_eq!(expires_soon(&token, now_ms), expected, "{token:?} at {now_ms}");
        }
    }

    #[test]
    fn only_a_client_that_may_read_tokens_learns_their_names() {
        let names = |may_see| problem([token(90)].into_iter(), may_see, 89 * DAY_MS).unwrap().output.contains("(web)");
        assert_eq!([true, false].map(names), [true, false]);
    }
}
