//! `/v1/cluster/allow` and `/v1/cluster/withdraw`: the applications for which an agent acts.

use crate::kv::{JOBS_PREFIX, RESTART_TURN_PREFIX};
use serde::{Deserialize, Serialize};

/// The longest name of an application.
pub const APP_NAME_BYTES_MAX: usize = 64;
/// The prefixes of the keys that Konsul's units lock for an application. Its name follows.
const LOCK_PREFIXES: [&str; 3] = ["konsul/locks/", RESTART_TURN_PREFIX, JOBS_PREFIX];
/// The keys below `konsul/` and `jobs/` belong to all applications, and `consul` is the service of the servers.
const RESERVED_NAMES: [&str; 3] = ["konsul", "jobs", "consul"];

/// Returns the reason why no application can have this name; `None`: it is valid.
pub fn invalid_name_reason(name: &str) -> Option<String> {
    let is_name_byte = |byte: u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_');
    if !(1..=APP_NAME_BYTES_MAX).contains(&name.len()) || !name.bytes().all(is_name_byte) || name.starts_with('-') {
        let shown = &name[..name.floor_char_boundary(2 * APP_NAME_BYTES_MAX)];
        return Some(format!(
            "{shown:?} is not a valid name for an application: use up to {APP_NAME_BYTES_MAX} lowercase letters, digits, - \
             and _, and do not begin with -"
        ));
    }
    RESERVED_NAMES.contains(&name).then(|| format!("the name {name} is reserved; give the application another one"))
}

/// Returns the application whose grant would cover this key or prefix.
pub fn app_of_key(key: &str) -> Option<&str> {
    let of_lock = LOCK_PREFIXES.iter().find_map(|prefix| key.strip_prefix(prefix));
    let name = of_lock.or_else(|| Some(key.split_once('/')?.0))?;
    invalid_name_reason(name).is_none().then_some(name)
}

/// The body of both requests.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GrantRequest {
    /// The name of the agent.
    pub node: String,
    /// The applications to grant or to withdraw.
    pub apps: Vec<String>,
}

/// The grants of a host after a request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GrantResponse {
    /// The name of the host.
    pub node: String,
    /// All its applications, ordered by name.
    pub apps: Vec<String>,
    /// Whether the request has changed anything.
    pub changed: bool,
    /// What the operator should know about the result, as sentences.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_valid_name_reaches_the_keys_of_another_application() {
        for name in ["web", "php8-fpm", "a_b", &"a".repeat(APP_NAME_BYTES_MAX)] {
            assert_eq!(invalid_name_reason(name), None);
        }
        for name in ["", "Web", "a/b", "a,b", "a.b", "*", "-a", "é", "konsul", "jobs", "consul", &"é".repeat(500)] {
            assert!(invalid_name_reason(name).is_some(), "{name}");
        }
    }

    #[test]
    fn a_key_belongs_to_the_application_of_its_prefix_or_lock() {
        for key in ["web/", "web/a/b", "konsul/locks/web", "konsul/restarts/web", "jobs/web"] {
            assert_eq!(app_of_key(key), Some("web"), "{key}");
        }
        for key in ["", "web", "/web", "Web/a", "konsul/a", "jobs/", "jobs/web/a"] {
            assert_eq!(app_of_key(key), None, "{key}");
        }
    }
}
