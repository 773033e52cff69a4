//! Lookups of hosts and services that need no permission, and the details of checks that they leave out.

use super::{AclGuard, Denied, Enforcement, Lookup, Visibility};
use crate::acl::refusals::MissingPermission;
use konsul_state::{ANONYMOUS_ACCESSOR, Check, Level, Permissions, Resource, Row, Rule};
use std::borrow::Cow;
use std::sync::{Arc, LazyLock};

/// What DNS and local clients may read without a permission.
pub(in crate::acl) static LOOKUP_PERMISSIONS: LazyLock<Permissions> = LazyLock::new(|| {
    Permissions::from_rules(&[Resource::Node, Resource::Service].map(|kind| Rule {
        resource: kind,
        name: String::new(),
        is_prefix: true,
        level: Level::Read,
    }))
});

/// Applies the rule of a cluster that allows local lookups. `is_local_lookup`: whether the request is one.
pub(in crate::acl) fn with_lookup_rule(mut guard: AclGuard, is_local_lookup: bool) -> AclGuard {
    let Some(Enforcement { token, lookup, .. }) = &mut guard.0 else { return guard };
    if is_local_lookup {
        *lookup = Lookup::Local { own: Arc::new(token.permissions.clone()) };
        Arc::make_mut(token).permissions.include(&LOOKUP_PERMISSIONS);
    } else if token.accessor == ANONYMOUS_ACCESSOR {
        *lookup = Lookup::NeedsToken;
    }
    guard
}

/// Shows the administrator of an agent the details of all checks that this agent runs.
pub(in crate::acl) fn with_own_host(mut guard: AclGuard, name: &Arc<str>) -> AclGuard {
    if let Some(enforcement) = &mut guard.0 {
        enforcement.own_host = Some(Arc::clone(name));
    }
    guard
}

/// Returns whether the client has no token, and is refused what the anonymous token does not allow.
pub fn is_enforced_anonymous(guard: &AclGuard) -> bool {
    matches!(&guard.0, Some(Enforcement { token, watch_mode: None, .. }) if token.accessor == ANONYMOUS_ACCESSOR)
}

/// Refuses a client that needs a token, and may see nothing in a list of these kinds of resources.
pub fn require_token_to_list(guard: &AclGuard, kinds: &[Resource]) -> Result<(), Denied> {
    let needs_token = matches!(&guard.0, Some(Enforcement { lookup: Lookup::NeedsToken, .. }));
    if !needs_token || kinds.iter().any(|kind| guard.visibility(*kind) != Visibility::Nothing) {
        return Ok(());
    }
    let missing = |kind: &Resource| MissingPermission::for_prefix(*kind, b"", Level::Read);
    kinds.first().map_or(Ok(()), |kind| Err(Denied { accessor: ANONYMOUS_ACCESSOR, missing: missing(kind) }))
}

/// Returns whether the client has the permission for all hosts and services, whichever exist. Then a list need not show the guard the rows
/// that it leaves out: none of them would mark the response as filtered, or be recorded in watch mode.
pub fn may_see_whole_catalog(guard: &AclGuard) -> bool {
    let Some(Enforcement { token, .. }) = &guard.0 else { return true };
    [Resource::Node, Resource::Service].into_iter().all(|kind| token.permissions.allows_reading_tree(kind, b""))
}

/// The checks of a service or host for which a client sees the output and definitions.
#[derive(PartialEq, Eq)]
enum CheckDetails {
    None,
    /// These report the state of a systemd unit, from which the hosts of a standby pair learn where their service runs.
    OfUnitChecks,
    All,
}

/// Details need a token, because they contain what an application has answered, and sometimes its secrets.
fn check_details(guard: &AclGuard, resource: Resource, name: &str) -> CheckDetails {
    let Some(Enforcement { token, lookup, watch_mode: None, .. }) = &guard.0 else { return CheckDetails::All };
    let name = name.as_bytes();
    let own = match lookup {
        _ if token.accessor == ANONYMOUS_ACCESSOR => return CheckDetails::None,
        Lookup::Local { own } if !own.allows(resource, name, Level::Read) => return CheckDetails::None,
        Lookup::Local { own } => own.as_ref(),
        Lookup::ByToken | Lookup::NeedsToken => &token.permissions,
    };
    if own.allows_only_lookup(resource, name) { CheckDetails::OfUnitChecks } else { CheckDetails::All }
}

/// Returns whether the client may see the output and the definitions of all checks of a service or host that it sees.
pub fn may_see_check_details(guard: &AclGuard, resource: Resource, name: &str) -> bool {
    check_details(guard, resource, name) == CheckDetails::All
}

fn hides_details_of(guard: &AclGuard, check: &Check<'_>) -> bool {
    let own_host = guard.0.as_ref().and_then(|enforcement| enforcement.own_host.as_deref());
    if own_host.is_some_and(|name| name.eq_ignore_ascii_case(check.node)) {
        return false;
    }
    let details = if check.service_id.is_empty() {
        check_details(guard, Resource::Node, check.node)
    } else {
        check_details(guard, Resource::Service, check.service_name)
    };
    match details {
        CheckDetails::None => true,
        CheckDetails::OfUnitChecks => check.kind != "unit",
        CheckDetails::All => false,
    }
}

/// Returns a check without the details that the client may not see.
pub fn shown_check<'r, 'v>(guard: &AclGuard, row: &'r Row<Check<'v>>) -> Cow<'r, Row<Check<'v>>> {
    if !hides_details_of(guard, &row.value) {
        return Cow::Borrowed(row);
    }
    let mut shown = row.clone();
    shown.value.output = "";
    shown.value.definition = "";
    Cow::Owned(shown)
}

/// Does the same for several checks.
pub fn shown_checks<'r, 'v>(guard: &AclGuard, rows: &'r [Row<Check<'v>>]) -> Cow<'r, [Row<Check<'v>>]> {
    if !rows.iter().any(|row| hides_details_of(guard, &row.value)) {
        return Cow::Borrowed(rows);
    }
    rows.iter().map(|row| shown_check(guard, row).into_owned()).collect()
}
