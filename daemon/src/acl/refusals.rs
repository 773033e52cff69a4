//! Records which permissions clients lacked, so that operators can write policies from that.

use konsul_api::sync::lock;
use konsul_api::time::rfc3339;
use konsul_state::{Level, Resource, quoted};
use std::collections::HashMap;
use std::fmt;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard};
use tokio::sync::Notify;
use uuid::Uuid;

/// Number of different refusals that a node remembers. Beyond it, the oldest is dropped; those without a known token are dropped last.
const DENIALS_MAX: usize = 1_000;
/// Number of refused keys and prefixes below one prefix that are listed for a client. Beyond it, they are combined into the prefix.
const KEYS_PER_PREFIX_MAX: usize = 8;
/// The longest name in a command that a refusal suggests.
const GRANTED_NAME_BYTES_MAX: usize = 200;

/// A permission that a request needed.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct MissingPermission {
    /// The kind of resource.
    pub resource: Resource,
    /// Name of the resource; empty for kinds without names.
    pub name: Box<str>,
    /// Whether `name` is a prefix, and the permission covers all resources that begin with it.
    pub is_prefix: bool,
    /// The level of access.
    pub level: Level,
}

impl MissingPermission {
    pub(super) fn of(resource: Resource, name: &[u8], is_prefix: bool, level: Level) -> MissingPermission {
        MissingPermission { resource, name: String::from_utf8_lossy(name).into(), is_prefix, level }
    }

    pub(super) fn for_name(resource: Resource, name: &[u8], level: Level) -> MissingPermission {
        MissingPermission::of(resource, name, false, level)
    }

    pub(super) fn for_prefix(resource: Resource, prefix: &[u8], level: Level) -> MissingPermission {
        MissingPermission::of(resource, prefix, true, level)
    }

    /// Returns the value that is recorded for a client whose token was deleted, has expired or never existed.
    pub(super) fn unknown_token() -> MissingPermission {
        MissingPermission::for_name(Resource::Acl, b"a token that exists", Level::Read)
    }

    /// Describes it as the errors of Consul do: `'key:write' on "app/a"`.
    pub fn in_consuls_words(&self) -> String {
        let MissingPermission { resource, name, is_prefix, level } = self;
        let permission = format!("'{}:{}'", resource.keyword(), level.keyword());
        match (is_prefix, name.is_empty()) {
            (true, _) => format!("{permission} on the prefix {}", quoted(name.as_bytes())),
            (false, true) => permission,
            (false, false) => format!("{permission} on {}", quoted(name.as_bytes())),
        }
    }

    /// Returns the option of `konsulctl acl token` that grants it. `None`: it is the permission for access control itself, which is not for
    /// applications, or the client has chosen a name that is not safe to paste into a shell.
    pub(super) fn grant_option(&self) -> Option<String> {
        let is_safe = |c: char| c.is_alphanumeric() || c == ' ' || (c.is_ascii_graphic() && !"'`\\".contains(c));
        if self.resource == Resource::Acl || self.name.len() > GRANTED_NAME_BYTES_MAX || !self.name.chars().all(is_safe)
        {
            return None;
        }
        // An empty name stands for an object that the client may not see, and that could have any name.
        let is_any_name = self.name.is_empty() && !matches!(self.resource, Resource::Keyring | Resource::Operator);
        Some(format!("--allow '{}'", MissingPermission { is_prefix: self.is_prefix || is_any_name, ..self.clone() }))
    }

    /// Returns whether this stands for an unknown token. Rules of the kind `acl` have no names.
    pub fn is_unknown_token(&self) -> bool {
        self.resource == Resource::Acl && !self.name.is_empty()
    }
}

impl Refusal {
    /// Returns the same refusal for the prefix that contains this key or prefix.
    fn for_parent_prefix(&self) -> Option<Refusal> {
        let MissingPermission { resource, name, is_prefix, level } = &self.missing;
        if *resource != Resource::Key {
            return None;
        }
        let name = if *is_prefix { name.strip_suffix('/').unwrap_or(name) } else { name };
        let last_slash = name.rfind('/')?;
        let missing =
            MissingPermission { resource: *resource, name: name[..=last_slash].into(), is_prefix: true, level: *level };
        Some(Refusal { missing, ..self.clone() })
    }

    fn is_below(&self, prefix: &Refusal) -> bool {
        self.accessor == prefix.accessor
            && self.client_address == prefix.client_address
            && self.missing.resource == prefix.missing.resource
            && self.missing.level == prefix.missing.level
            && self.missing.name.starts_with(&*prefix.missing.name)
    }

    fn has_unknown_token(&self) -> bool {
        self.accessor == [0; 16]
    }

    fn into_api(self, times: u64, last_ms: u64) -> konsul_api::acl::PermissionDenial {
        let accessor =
            if self.has_unknown_token() { String::new() } else { Uuid::from_bytes(self.accessor).to_string() };
        let missing = self.missing;
        let resource = if missing.is_unknown_token() { "" } else { missing.resource.keyword() };
        konsul_api::acl::PermissionDenial {
            accessor,
            from: self.client_address.map(|address| address.to_canonical().to_string()).unwrap_or_default(),
            missing: missing.to_string(),
            resource: resource.to_owned(),
            name: missing.name.into(),
            prefix: missing.is_prefix,
            access: missing.level.keyword().to_owned(),
            times,
            last: rfc3339(last_ms),
        }
    }
}

/// Writes the permission in the form `key:write app/a`.
impl fmt::Display for MissingPermission {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let MissingPermission { resource, name, is_prefix, level } = self;
        if self.is_unknown_token() {
            return f.write_str(name);
        }
        write!(f, "{}{}:{}", resource.keyword(), if *is_prefix { "_prefix" } else { "" }, level.keyword())?;
        if name.is_empty() { Ok(()) } else { write!(f, " {name}") }
    }
}

/// A permission that a client lacked.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Refusal {
    /// Accessor of the client's token.
    pub accessor: [u8; 16],
    /// Address of the client, if it is known.
    pub client_address: Option<IpAddr>,
    /// The permission that it lacked.
    pub missing: MissingPermission,
}

/// How often a refusal happened, and when it happened last.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Occurrences {
    count: u64,
    last_seen_ms: u64,
}

/// The requests that this node refused, or would have refused in watch mode. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct Refusals {
    table: Arc<Mutex<RefusalTable>>,
    added_signal: Arc<Notify>,
}

#[derive(Debug, Default)]
struct RefusalTable {
    entries: HashMap<Refusal, Occurrences>,
    evicted_count: u64,
    cleared_at_ms: Option<u64>,
}

impl RefusalTable {
    /// Counts occurrences of a refusal: in an entry that covers it, or in a new entry for a prefix that has too many, or else in a new
    /// entry of its own.
    fn add(&mut self, refusal: Refusal, new: Occurrences) {
        // An entry for the refusal itself, or for a prefix that contains it, counts the new occurrences.
        let mut next = Some(refusal.clone());
        while let Some(covering) = next {
            if let Some(occurrences) = self.entries.get_mut(&covering) {
                occurrences.count += new.count;
                occurrences.last_seen_ms = occurrences.last_seen_ms.max(new.last_seen_ms);
                return;
            }
            next = covering.for_parent_prefix();
        }
        // Too many entries below one prefix are combined into it.
        let mut next = refusal.for_parent_prefix();
        while let Some(prefix) = next {
            if self.entries.keys().filter(|other| other.is_below(&prefix)).count() >= KEYS_PER_PREFIX_MAX {
                let combined = self.entries.extract_if(|other, _| other.is_below(&prefix));
                let combined_count: u64 = combined.map(|(_, occurrences)| occurrences.count).sum();
                return self.add(prefix, Occurrences { count: combined_count + new.count, ..new });
            }
            next = prefix.for_parent_prefix();
        }
        if self.entries.len() >= DENIALS_MAX {
            self.evict_oldest();
        }
        self.entries.insert(refusal, new);
    }

    /// Refusals without a known token are evicted last.
    fn evict_oldest(&mut self) {
        let oldest = self
            .entries
            .iter()
            .min_by_key(|(refusal, occurrences)| (refusal.has_unknown_token(), occurrences.last_seen_ms));
        if let Some(oldest) = oldest.map(|(refusal, _)| refusal.clone()) {
            self.entries.remove(&oldest);
        }
        self.evicted_count += 1;
    }
}

impl Refusals {
    /// Records a refusal.
    pub fn record(&self, refusal: Refusal, now_ms: u64) {
        self.table().add(refusal, Occurrences { count: 1, last_seen_ms: now_ms });
        self.added_signal.notify_one();
    }

    /// Returns as soon as a refusal was recorded since the last call.
    pub async fn wait_for_new(&self) {
        self.added_signal.notified().await;
    }

    /// Returns all refusals, oldest first, each with how often it happened and when it happened last (in milliseconds since 1970).
    pub fn all(&self) -> Vec<(Refusal, u64, u64)> {
        let table = self.table();
        let mut all: Vec<_> = table
            .entries
            .iter()
            .map(|(refusal, occurrences)| (refusal.clone(), occurrences.count, occurrences.last_seen_ms))
            .collect();
        all.sort_by_key(|(_, _, last_ms)| *last_ms);
        all
    }

    /// Returns all refusals as clients see them.
    pub fn to_api(&self) -> Vec<konsul_api::acl::PermissionDenial> {
        self.all().into_iter().map(|(refusal, times, last_ms)| refusal.into_api(times, last_ms)).collect()
    }

    /// Records what an agent has refused. `client_address`: its address.
    pub fn merge(&self, list: &[konsul_api::acl::PermissionDenial], client_address: Option<IpAddr>, now_ms: u64) {
        for refusal in list {
            // A newer host may know more resources and levels.
            let Some(resource) = Resource::from_keyword(&refusal.resource) else { continue };
            let Some(level) = Level::from_keyword(&refusal.access) else { continue };
            let missing = MissingPermission::of(resource, refusal.name.as_bytes(), refusal.prefix, level);
            let accessor = Uuid::try_parse(&refusal.accessor).unwrap_or_default().into_bytes();
            self.table().add(
                Refusal { accessor, client_address, missing },
                Occurrences { count: refusal.times, last_seen_ms: now_ms },
            );
            self.added_signal.notify_one();
        }
    }

    /// Removes all refusals, and returns them.
    pub fn take(&self) -> Vec<konsul_api::acl::PermissionDenial> {
        let taken = std::mem::take(&mut *self.table());
        Refusals { table: Arc::new(Mutex::new(taken)), ..Refusals::default() }.to_api()
    }

    /// Returns how many refusals were dropped for lack of space.
    pub fn evicted_count(&self) -> u64 {
        self.table().evicted_count
    }

    /// Returns the time at which the list was last cleared.
    pub fn cleared_at_ms(&self) -> Option<u64> {
        self.table().cleared_at_ms
    }

    /// Deletes all recorded refusals, which begins a new period.
    pub fn clear(&self, now_ms: u64) {
        *self.table() = RefusalTable { cleared_at_ms: Some(now_ms), ..RefusalTable::default() };
    }

    fn table(&self) -> MutexGuard<'_, RefusalTable> {
        lock(&self.table)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_waiting_reporter_is_woken_by_a_new_refusal_and_by_a_requeued_one() {
        use futures_util::FutureExt as _;
        let refusals = Refusals::default();
        let is_woken = || refusals.wait_for_new().now_or_never().is_some();
        assert!(!is_woken());
        refusals.record(refusal("a"), 1);
        assert!(is_woken());
        let taken = refusals.take();
        assert!(!is_woken());
        refusals.merge(&taken, None, 2);
        assert!(is_woken());
    }

    fn refusal(name: &str) -> Refusal {
        let missing =
            MissingPermission { resource: Resource::Key, name: name.into(), is_prefix: false, level: Level::Read };
        Refusal { accessor: [2; 16], client_address: None, missing }
    }

    #[test]
    fn repeated_refusals_share_a_counter_and_the_oldest_refusal_is_evicted_at_the_limit() {
        let refusals = Refusals::default();
        for n in 0..=DENIALS_MAX {
            refusals.record(refusal(&n.to_string()), u64::try_from(n).unwrap());
        }
        refusals.record(refusal("7"), 5_000);
        let all = refusals.all();
        assert_eq!(all.len(), DENIALS_MAX);
        assert!(all.iter().all(|(found, _, _)| *found != refusal("0")));
        assert_eq!(refusals.evicted_count(), 1);
        assert_eq!(all.last(), Some(&(refusal("7"), 2, 5_000)));
        refusals.clear(6_000);
        assert!(refusals.all().is_empty());
    }

    #[test]
    fn a_server_lists_the_refusals_of_an_agent() {
        let [host, server] = [(); 2].map(|()| Refusals::default());
        host.record(refusal("a"), 1);
        host.record(refusal("a"), 2);
        let taken = host.take();
        assert!(host.all().is_empty());
        let address = IpAddr::from([10, 0, 0, 7]);
        server.merge(&taken, Some(address), 9);
        assert_eq!(server.all(), [(Refusal { client_address: Some(address), ..refusal("a") }, 2, 9)]);
    }

    #[test]
    fn refusals_of_many_keys_merge_into_a_prefix_and_those_of_unknown_tokens_are_not_evicted() {
        let refusals = Refusals::default();
        refusals.record(Refusal { accessor: [0; 16], ..refusal("old") }, 0);
        for n in 0..2_000_u64 {
            refusals.record(refusal(&format!("jobs/{n}/state")), n);
            refusals.record(refusal(&format!("app/{}", n % 8)), n);
        }
        let all = refusals.all();
        let found: Vec<(String, u64)> =
            all.iter().map(|(refusal, times, _)| (refusal.missing.to_string(), *times)).collect();
        assert_eq!(found.len(), 10, "{found:?}");
        assert!(found.contains(&("key_prefix:read jobs/".to_owned(), 2_000)), "{found:?}");
        assert!(found.contains(&("key:read app/7".to_owned(), 250)), "{found:?}");
        for n in 0..1_500_u64 {
            refusals.record(refusal(&format!("{n}")), 3_000 + n);
        }
        assert!(refusals.all().iter().any(|(refusal, _, _)| refusal.accessor == [0; 16]), "the unknown token");
        assert_eq!(refusals.evicted_count(), 510);
    }
}
