//! The permissions of one client as of one view of the state.

pub(super) mod lookup;

use super::refusals::{MissingPermission, Refusal, Refusals};
use konsul_api::acl::{AgentEnforcedPermissions, AgentEnforcedRule};
use konsul_replication::clock::Clock;
use konsul_state::{
    ANONYMOUS_ACCESSOR, Check, Index, Instance, Level, Permissions, ResolvedToken, Resource, Rule, Service,
    is_host_accessor,
};
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use uuid::Uuid;

/// The error for a client that lacks a permission.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "Permission denied: {} lacks permission {}{}",
    describe_token(.accessor),
    .missing.in_consuls_words(),
    grant_advice(.accessor, .missing)
)]
pub struct Denied {
    /// Accessor of the client's token.
    pub accessor: [u8; 16],
    /// The permission that the client lacks.
    pub missing: MissingPermission,
}

impl Denied {
    /// Returns whether the policy of a link lacks the permission, and not the client's token.
    pub fn is_by_link_policy(&self) -> bool {
        self.accessor == LINK_POLICY_ACCESSOR
    }
}

fn describe_token(accessor: &[u8; 16]) -> String {
    match *accessor {
        ANONYMOUS_ACCESSOR => "anonymous token".to_owned(),
        LINK_POLICY_ACCESSOR => "the policy of the link".to_owned(),
        LINKED_CLIENT_ACCESSOR => "the token".to_owned(),
        accessor if is_host_accessor(&accessor) => "this host".to_owned(),
        accessor => format!("token with AccessorID '{}'", Uuid::from_bytes(accessor)),
    }
}

/// Returns the end of a refusal, with the command that would grant the request. It is empty if there is no such command.
fn grant_advice(accessor: &[u8; 16], missing: &MissingPermission) -> String {
    let Some(option) = missing.grant_option() else { return String::new() };
    match *accessor {
        LINK_POLICY_ACCESSOR | LINKED_CLIENT_ACCESSOR | NO_ACCESSOR => String::new(),
        accessor if accessor == ANONYMOUS_ACCESSOR || is_host_accessor(&accessor) => {
            format!("; `sudo konsulctl acl token create {option}` creates a token with it")
        }
        accessor => format!("; `sudo konsulctl acl token update {} {option}` grants it", Uuid::from_bytes(accessor)),
    }
}

/// Stands for a token that is unknown, or for several tokens.
const NO_ACCESSOR: [u8; 16] = [0; 16];
/// Stands for the policy of a link in a refusal.
pub(super) const LINK_POLICY_ACCESSOR: [u8; 16] = [0xff; 16];
/// Stands for the token of a client in another datacenter, which is not known here.
pub(super) const LINKED_CLIENT_ACCESSOR: [u8; 16] = [0xfe; 16];

/// Converts permissions to the form in which they are sent to other hosts.
pub fn to_api_rules(permissions: &Permissions) -> Vec<AgentEnforcedRule> {
    permissions.rules().into_iter().map(to_api_rule).collect()
}

fn to_api_rule(rule: Rule) -> AgentEnforcedRule {
    let is_lookup = rule.level == Level::Lookup;
    AgentEnforcedRule {
        resource: rule.resource.keyword().to_owned(),
        name: rule.name,
        is_prefix: rule.is_prefix,
        level: if is_lookup { Level::Read } else { rule.level }.keyword().to_owned(),
        is_lookup,
    }
}

/// Converts them back.
pub fn from_api_rules(rules: &[AgentEnforcedRule]) -> Permissions {
    let rules: Vec<Rule> = rules.iter().filter_map(from_api_rule).collect();
    Permissions::from_rules(&rules)
}

/// A newer server may have more kinds of resources, which nothing here needs, and more levels, which must not allow anything.
fn from_api_rule(rule: &AgentEnforcedRule) -> Option<Rule> {
    let resource = Resource::from_keyword(&rule.resource)?;
    let level = match Level::from_keyword(&rule.level) {
        Some(Level::Read) if rule.is_lookup => Level::Lookup,
        level => level.unwrap_or(Level::Deny),
    };
    Some(Rule { resource, name: rule.name.clone(), is_prefix: rule.is_prefix, level })
}

/// How much of a resource a client may see.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Visibility {
    Everything,
    Part,
    Nothing,
}

/// Decides whether a client may do something. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct AclGuard(Option<Enforcement>);

#[derive(Debug, Clone)]
struct Enforcement {
    token: Arc<ResolvedToken>,
    /// Index of the last change of access control.
    index: Index,
    /// Set in watch mode: missing permissions are recorded, and the request is allowed.
    watch_mode: Option<WatchModeRecorder>,
    /// The policy of the link over which the request came. `token` includes it; a refusal names it if it is the cause.
    link_policy: Option<Arc<ResolvedToken>>,
    /// Whether a list left out elements that the client may not see.
    has_filtered_results: Arc<AtomicBool>,
    lookup: Lookup,
    /// The name of the agent on whose admin socket the client is.
    own_host: Option<Arc<str>>,
}

/// What a client may look up in the catalog.
#[derive(Debug, Clone)]
enum Lookup {
    /// What its token allows.
    ByToken,
    /// All hosts and services that its token does not deny. `own`: the permissions of the token alone.
    Local { own: Arc<Permissions> },
    /// What the anonymous token allows. If that is nothing, the client is refused, because an empty list would look like an answer.
    NeedsToken,
}

#[derive(Debug, Clone)]
pub(super) struct WatchModeRecorder {
    pub(super) refusals: Refusals,
    pub(super) client_address: Option<IpAddr>,
    pub(super) clock: Clock,
}

impl AclGuard {
    /// Allows everything, without any check.
    pub const ALLOW_ALL: AclGuard = AclGuard(None);

    /// Creates a guard that refuses requests for which the holder has no permission. With `watch_mode`, it allows them and only records
    /// them.
    pub(super) fn for_token(
        token: Arc<ResolvedToken>,
        index: Index,
        watch_mode: Option<WatchModeRecorder>,
    ) -> AclGuard {
        AclGuard(Some(Enforcement {
            token,
            index,
            watch_mode,
            link_policy: None,
            has_filtered_results: Arc::default(),
            lookup: Lookup::ByToken,
            own_host: None,
        }))
    }

    /// Creates the guard for a client in another datacenter. It allows what both the client and the policy of the link may do.
    pub(super) fn for_linked_client(client: &Permissions, policy: Arc<ResolvedToken>, index: Index) -> AclGuard {
        let permissions = client.intersection(&policy.permissions);
        let token = Arc::new(ResolvedToken {
            accessor: LINKED_CLIENT_ACCESSOR,
            permissions,
            expires_ms: 0,
            modify_index: policy.modify_index,
        });
        AclGuard(Some(Enforcement {
            token,
            index,
            watch_mode: None,
            link_policy: Some(policy),
            has_filtered_results: Arc::default(),
            lookup: Lookup::ByToken,
            own_host: None,
        }))
    }

    /// Creates the same guard as that of the server which described these permissions.
    pub fn from_agent_permissions(permissions: &AgentEnforcedPermissions) -> AclGuard {
        if permissions.open {
            return AclGuard::ALLOW_ALL;
        }
        let token = ResolvedToken {
            accessor: Uuid::try_parse(&permissions.accessor).unwrap_or_default().into_bytes(),
            permissions: from_api_rules(&permissions.rules).with_list_level(permissions.lists_apart),
            expires_ms: permissions.expires_ms,
            modify_index: Index::ZERO,
        };
        let guard = AclGuard::for_token(Arc::new(token), Index::ZERO, None);
        let has_lookup_rule = permissions.local_lookup || permissions.needs_token;
        if has_lookup_rule { lookup::with_lookup_rule(guard, permissions.local_lookup) } else { guard }
    }

    /// Creates the guard for a client of an agent. In watch mode, missing permissions are recorded in `refusals`.
    pub fn for_agent_client(permissions: &AgentEnforcedPermissions, refusals: &Refusals, clock: Clock) -> AclGuard {
        if !permissions.watched {
            return AclGuard::from_agent_permissions(permissions);
        }
        // In watch mode `open` is set, because nothing is refused. This host ignores it, to notice missing permissions.
        let enforced = AgentEnforcedPermissions { open: false, ..permissions.clone() };
        let mut guard = AclGuard::from_agent_permissions(&enforced);
        if let Some(enforcement) = &mut guard.0 {
            enforcement.watch_mode =
                Some(WatchModeRecorder { refusals: refusals.clone(), client_address: None, clock });
        }
        guard
    }

    /// Describes the permissions of the client for an agent, which checks them itself.
    pub fn agent_permissions(&self) -> AgentEnforcedPermissions {
        let Some(Enforcement { token, watch_mode, lookup, .. }) = &self.0 else {
            return AgentEnforcedPermissions { open: true, ..AgentEnforcedPermissions::default() };
        };
        let own = if let Lookup::Local { own } = lookup { own.as_ref() } else { &token.permissions };
        AgentEnforcedPermissions {
            open: watch_mode.is_some(),
            watched: watch_mode.is_some(),
            accessor: Uuid::from_bytes(token.accessor).to_string(),
            expires_ms: token.expires_ms,
            lists_apart: token.permissions.needs_list_level(),
            local_lookup: matches!(lookup, Lookup::Local { .. }),
            needs_token: matches!(lookup, Lookup::NeedsToken),
            rules: to_api_rules(own),
        }
    }

    /// Returns a guard with the same decisions that records nothing in watch mode, for data that a client gets without needing it.
    #[must_use]
    pub fn without_recording(&self) -> AclGuard {
        match &self.0 {
            Some(Enforcement { watch_mode: Some(_), .. }) => AclGuard::ALLOW_ALL,
            Some(_) | None => self.clone(),
        }
    }

    /// Returns whether this guard allows everything without a check.
    pub fn allows_all(&self) -> bool {
        self.0.is_none()
    }

    /// Returns the index of the last change of the permissions; 0 if nothing is checked. A cached response remains valid for the same
    /// client as long as this index is the same.
    pub fn index(&self) -> Index {
        self.0.as_ref().map_or(Index::ZERO, |enforcement| enforcement.token.modify_index)
    }

    /// Returns the accessor of the client's token, if that is a token of this cluster.
    pub fn accessor(&self) -> Option<[u8; 16]> {
        let Some(Enforcement { token, link_policy: None, .. }) = &self.0 else { return None };
        Some(token.accessor)
    }

    /// Returns how long the client's token is still valid; `None`: it does not expire.
    pub fn remaining_validity(&self, now_ms: u64) -> Option<Duration> {
        let Enforcement { token, .. } = self.0.as_ref()?;
        if token.expires_ms == 0 {
            return None;
        }
        Some(Duration::from_millis(token.expires_ms.saturating_sub(now_ms)))
    }

    /// Checks whether the client has this permission. The name is empty for a `Resource` without names.
    pub fn require(&self, resource: Resource, name: &[u8], level: Level) -> Result<(), Denied> {
        let missing = || MissingPermission::for_name(resource, name, level);
        self.authorize(|permissions| permissions.allows(resource, name, level), missing)
    }

    /// Returns whether the client has this permission, without recording a missing one: for callers that also accept another permission.
    pub fn allows(&self, resource: Resource, name: &[u8], level: Level) -> bool {
        let Some(Enforcement { token, .. }) = &self.0 else { return true };
        token.permissions.allows(resource, name, level)
    }

    /// Returns whether the client may write at least one resource of this kind, without recording a missing permission.
    pub fn allows_writing_any(&self, resource: Resource) -> bool {
        let Some(Enforcement { token, .. }) = &self.0 else { return true };
        token.permissions.allows_writing_any(resource)
    }

    /// Like `require`, but for access control itself, and also enforced in watch mode. Otherwise any client could give itself permissions
    /// there, and keep them later.
    pub fn require_acl_permission(&self, level: Level) -> Result<(), Denied> {
        self.require_even_in_watch_mode(Resource::Acl, b"", level)
    }

    /// Like `require`, but also enforced in watch mode.
    pub fn require_even_in_watch_mode(&self, resource: Resource, name: &[u8], level: Level) -> Result<(), Denied> {
        let Some(Enforcement { token, .. }) = &self.0 else { return Ok(()) };
        if token.permissions.allows(resource, name, level) {
            return Ok(());
        }
        Err(Denied { accessor: token.accessor, missing: MissingPermission::for_name(resource, name, level) })
    }

    /// Checks whether the client may delete all keys with this prefix.
    pub fn require_delete_tree(&self, prefix: &[u8]) -> Result<(), Denied> {
        let missing = || MissingPermission::for_prefix(Resource::Key, prefix, Level::Write);
        self.authorize(|permissions| permissions.allows_deleting_tree(prefix), missing)
    }

    /// Checks whether the client may write every key that these permissions may write.
    pub fn require_key_writes_of(&self, other: &Permissions) -> Result<(), Denied> {
        let Some(Enforcement { token, .. }) = &self.0 else { return Ok(()) };
        match token.permissions.missing_key_write(other) {
            None => Ok(()),
            Some(Rule { name, is_prefix: true, .. }) => self.require_delete_tree(name.as_bytes()),
            Some(Rule { name, is_prefix: false, .. }) => self.require(Resource::Key, name.as_bytes(), Level::Write),
        }
    }

    /// Checks whether the client may read any key with this prefix. If not, an empty list would look like a deletion of them all.
    pub fn require_any_key_under(&self, prefix: &[u8]) -> Result<(), Denied> {
        let missing = || MissingPermission::for_prefix(Resource::Key, prefix, Level::Read);
        self.authorize(|permissions| permissions.may_read_any_under(Resource::Key, prefix), missing)
    }

    /// Checks whether the client may list the keys with this prefix.
    pub fn require_list(&self, prefix: &[u8]) -> Result<(), Denied> {
        // If a link shares none of these keys, no permission of the token would help.
        if let Some(Enforcement { link_policy: Some(policy), .. }) = &self.0
            && !policy.permissions.may_read_any_under(Resource::Key, prefix)
        {
            return self.require_any_key_under(prefix);
        }
        let missing = || MissingPermission::for_prefix(Resource::Key, prefix, Level::List);
        self.authorize(|permissions| permissions.allows_listing(prefix), missing)?;
        self.require_any_key_under(prefix)
    }

    /// Returns whether a list of keys with this prefix can contain anything that the client may see.
    pub fn may_list(&self, prefix: &[u8]) -> bool {
        let Some(Enforcement { token, watch_mode: None, .. }) = &self.0 else { return true };
        token.permissions.may_read_any_under(Resource::Key, prefix)
    }

    /// Returns how much of such a resource the client may see.
    pub fn visibility(&self, resource: Resource) -> Visibility {
        let Some(Enforcement { token, watch_mode: None, .. }) = &self.0 else { return Visibility::Everything };
        if token.permissions.allows_reading_tree(resource, b"") {
            Visibility::Everything
        } else if token.permissions.may_read_any_under(resource, b"") {
            Visibility::Part
        } else {
            Visibility::Nothing
        }
    }

    /// Returns whether the client must not learn anything about the resource with this name, not even whether it exists.
    pub fn hides(&self, resource: Resource, name: &str) -> bool {
        let Some(Enforcement { token, watch_mode: None, .. }) = &self.0 else { return false };
        !token.permissions.allows(resource, name.as_bytes(), Level::Read)
    }

    /// Like `hides`, for a resource that the client has given by id. `name`: `None` if there is none. Such an id could belong to any name.
    pub fn hides_id(&self, resource: Resource, name: Option<&str>) -> bool {
        match name {
            Some(name) => self.hides(resource, name),
            None => self.visibility(resource) != Visibility::Everything,
        }
    }

    /// Marks the response about a hidden resource, and returns its index. Neither depends on whether the resource exists or changes.
    pub fn index_of_hidden(&self) -> Index {
        self.mark_filtered();
        self.0.as_ref().map_or(Index::ZERO, |enforcement| enforcement.index).max(Index::new(1))
    }

    /// Returns whether the client may see every key with this prefix, whichever exist.
    pub fn may_see_tree(&self, prefix: &[u8]) -> bool {
        let Some(Enforcement { token, watch_mode: None, .. }) = &self.0 else { return true };
        token.permissions.allows_reading_tree(Resource::Key, prefix)
    }

    /// Marks the response as one that may lack elements which the client may not see.
    pub fn mark_filtered(&self) {
        if let Some(enforcement) = &self.0 {
            enforcement.has_filtered_results.store(true, Ordering::Relaxed);
        }
    }

    /// Returns whether a list that was written with this guard, or with a clone of it, lacks elements which the client may not see.
    pub fn has_filtered_results(&self) -> bool {
        self.0.as_ref().is_some_and(|enforcement| enforcement.has_filtered_results.load(Ordering::Relaxed))
    }

    /// Allows the request if the permissions of the token pass `is_allowed`. In watch mode, a refusal is only recorded, and the request is
    /// allowed.
    fn authorize(
        &self,
        is_allowed: impl Fn(&Permissions) -> bool,
        missing: impl Fn() -> MissingPermission,
    ) -> Result<(), Denied> {
        let Some(Enforcement { token, watch_mode, link_policy, .. }) = &self.0 else { return Ok(()) };
        if is_allowed(&token.permissions) {
            return Ok(());
        }
        // The refusal names the policy of the link if that lacks the permission, and otherwise the token.
        let accessor = match link_policy {
            Some(policy) if !is_allowed(&policy.permissions) => policy.accessor,
            Some(_) | None => token.accessor,
        };
        let missing = missing();
        match watch_mode {
            None => Err(Denied { accessor, missing }),
            Some(WatchModeRecorder { refusals, client_address, clock }) => {
                refusals
                    .record(Refusal { accessor, client_address: *client_address, missing }, clock.wall().as_millis());
                Ok(())
            }
        }
    }

    /// Returns whether the client may see an element of a list. Leaving it out is not a refusal. In watch mode it is shown, and the missing
    /// permission is recorded for all resources of that kind, or for the key's top-level prefix.
    fn may_see(&self, resource: Resource, name: &[u8]) -> bool {
        let missing = || MissingPermission::for_prefix(resource, top_level_prefix(resource, name), Level::Read);
        let is_shown = self.authorize(|permissions| permissions.allows(resource, name, Level::Read), missing).is_ok();
        if !is_shown {
            self.mark_filtered();
        }
        is_shown
    }

    /// Returns whether the client may see this element of a list of the keys under `prefix`. An element that was cut after the separator
    /// stands for all keys under it. It is shown if the client may read any of those keys.
    pub fn may_see_listed_key(&self, key: &[u8], prefix: &[u8], separator: &[u8]) -> bool {
        let is_cut = !separator.is_empty() && key.get(prefix.len()..).is_some_and(|rest| rest.ends_with(separator));
        if is_cut
            && let Some(Enforcement { token, .. }) = &self.0
            && token.permissions.may_read_any_under(Resource::Key, key)
        {
            return true;
        }
        self.may_see_key(key)
    }

    /// Returns whether the client may see this key in a list.
    pub fn may_see_key(&self, key: &[u8]) -> bool {
        self.may_see(Resource::Key, key)
    }

    /// Returns whether the client may see this host in a list.
    pub fn may_see_node(&self, name: &str) -> bool {
        self.may_see(Resource::Node, name.as_bytes())
    }

    /// Returns whether the client may see this service in a list.
    pub fn may_see_service(&self, name: &str) -> bool {
        self.may_see(Resource::Service, name.as_bytes())
    }

    /// Returns whether the client may see this instance and its host in a list.
    pub fn may_see_instance(&self, instance: &Instance<'_>) -> bool {
        self.may_see_service_on(instance.node.value.name, &instance.service.value)
    }

    /// Returns whether the client may see this service of a host in a list.
    pub fn may_see_service_on(&self, node: &str, service: &Service<'_>) -> bool {
        self.may_see_node(node) && self.may_see_service(service.name)
    }

    /// Returns whether the client may see this check in a list.
    pub fn may_see_check(&self, check: &Check<'_>) -> bool {
        self.may_see_node(check.node) && (check.service_id.is_empty() || self.may_see_service(check.service_name))
    }

    /// Like `may_see_check`, but the check of a service needs no permission for its host. As in Consul, this applies to the checks on the
    /// client's own host, and to those that it has just written.
    pub fn may_see_local_check(&self, check: &Check<'_>) -> bool {
        if check.service_id.is_empty() {
            self.may_see_node(check.node)
        } else {
            self.may_see_service(check.service_name)
        }
    }

    /// Returns whether the client may see sessions of this host in a list.
    pub fn may_see_session_on(&self, node: &str) -> bool {
        self.may_see(Resource::Session, node.as_bytes())
    }

    /// Returns whether the client may see this event in a list.
    pub fn may_see_event(&self, name: &str) -> bool {
        self.may_see(Resource::Event, name.as_bytes())
    }

    /// Returns whether the client may see this prepared query in a list.
    pub fn may_see_query(&self, name: &str) -> bool {
        self.may_see(Resource::Query, name.as_bytes())
    }
}

/// Returns a key up to and including its first slash. The prefix is empty for a key without one, and for other resources.
fn top_level_prefix(resource: Resource, name: &[u8]) -> &[u8] {
    if resource == Resource::Key
        && let Some(slash) = name.iter().position(|byte| *byte == b'/')
    {
        return &name[..=slash];
    }
    &[]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_names_a_command_only_if_it_is_safe_to_paste() {
        let advice = |resource, name: &str| {
            grant_advice(&ANONYMOUS_ACCESSOR, &MissingPermission::for_name(resource, name.as_bytes(), Level::Write))
        };
        assert!(advice(Resource::Key, "a $b/é").contains("create --allow 'key:write a $b/é'`"));
        assert!(advice(Resource::Session, "").contains("--allow 'session_prefix:write'`"));
        assert!(advice(Resource::Operator, "").contains("--allow 'operator:write'`"));
        for name in ["a'b", "a`b", "a\nb", "a\u{202e}b"] {
            assert_eq!(advice(Resource::Key, name), "", "{name:?}");
        }
    }

    #[test]
    fn an_agent_authorizes_like_a_server() {
        let rules = r#"key_prefix "app/" { policy = "list" } service "Web" { policy = "write" } operator = "deny"
            node_prefix "" { policy = "lookup" }"#;
        let permissions = Permissions::from_rules(&Rule::parse(rules).unwrap()).with_list_level(true);
        let holder =
            Arc::new(ResolvedToken { accessor: [7; 16], permissions, expires_ms: 9, modify_index: Index::ZERO });
        let described = AclGuard::for_token(Arc::clone(&holder), Index::new(3), None).agent_permissions();
        assert!(described.rules.iter().all(|rule| rule.level != "lookup"));
        assert_eq!(described.accessor, "07070707-0707-0707-0707-070707070707");
        assert_eq!(AclGuard::from_agent_permissions(&described).0.unwrap().token, holder);
        assert!(AclGuard::from_agent_permissions(&AclGuard::ALLOW_ALL.agent_permissions()).allows_all());
        let refusals = Refusals::default();
        let watched = AgentEnforcedPermissions { open: true, watched: true, ..described.clone() };
        let guard = AclGuard::for_agent_client(&watched, &refusals, Clock::start());
        assert_eq!(guard.agent_permissions(), watched);
        assert_eq!(guard.require(Resource::Service, b"db", Level::Write), Ok(()));
        assert_eq!(refusals.to_api()[0].missing, "service:write db");
        let unknown = AgentEnforcedRule { level: "grant".to_owned(), ..described.rules[0].clone() };
        let guard = AclGuard::from_agent_permissions(&AgentEnforcedPermissions { rules: vec![unknown], ..described });
        assert!(!guard.allows(Resource::Key, b"app/a", Level::Read));
    }
}
