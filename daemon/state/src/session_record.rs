//! The record of a session.

use crate::author::Author;
use crate::fields::{fields, variants};

/// The lock delay of a session whose client has chosen none.
pub const LOCK_DELAY_DEFAULT_NS: u64 = 15_000_000_000;

/// The effect of a session's end on the keys that it holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub enum SessionBehavior {
    /// The keys are unlocked.
    #[default]
    Release,
    /// The keys are deleted.
    Delete,
}

impl SessionBehavior {
    /// Returns the word that clients use.
    pub const fn api_name(self) -> &'static str {
        match self {
            SessionBehavior::Release => "release",
            SessionBehavior::Delete => "delete",
        }
    }
}

variants!(SessionBehavior { 1 => Release, 2 => Delete });

/// The client that created a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum SessionCreator {
    /// The client had no token, or the session is older than cluster version 8.
    #[default]
    Unknown,
    /// The holder of a token, by accessor.
    Token([u8; 16]),
    /// An administrator on the admin socket of a member.
    Administrator,
}

variants!(SessionCreator { 0 => Unknown, 1 => Token(accessor), 2 => Administrator });

impl From<Author<'_>> for SessionCreator {
    fn from(author: Author<'_>) -> SessionCreator {
        match author {
            Author::UnixUser(_) | Author::Person { is_administrator: true, .. } => SessionCreator::Administrator,
            Author::Token(accessor) | Author::Person { accessor: Some(accessor), .. } => {
                SessionCreator::Token(accessor)
            }
            Author::Unknown | Author::AnonymousViaNode(_) | Author::Restore | Author::Person { accessor: None, .. } => {
                SessionCreator::Unknown
            }
        }
    }
}

/// A session.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Session<'a> {
    /// A random UUID.
    pub id: [u8; 16],
    /// A name for operators.
    pub name: &'a str,
    /// The name of the host that the session belongs to.
    pub node: &'a str,
    /// The lock delay: the time after the session's end for which its keys cannot be locked, in nanoseconds as clients see it.
    pub lock_delay_ns: u64,
    /// The effect of the session's end on its keys.
    pub behavior: SessionBehavior,
    /// The time for which the session lasts without a renewal, as the client wrote it.
    pub ttl: &'a str,
    /// The same time in milliseconds; 0: the session does not expire.
    pub ttl_ms: u64,
    /// The checks that the session depends on, in the format that clients used before Consul 1.7.
    pub checks: Vec<&'a str>,
    /// The checks of the host that the session depends on.
    pub node_checks: Vec<&'a str>,
    /// The client that created the session. The state machine takes it from the author of the command, which leaves it unknown.
    pub creator: SessionCreator,
    /// Whether each lock of the session ends only by its release, or two TTLs after the last renewal. Since cluster version 8.
    pub is_lease: bool,
    /// The checks of services that the session depends on, as (id, namespace); `None`: the client gave none.
    pub service_checks: Option<Vec<(&'a str, &'a str)>>,
}

impl<'a> Session<'a> {
    /// Returns the ids of all checks that the session depends on.
    pub fn all_checks(&self) -> Vec<&'a str> {
        let of_services = self.service_checks.iter().flatten().map(|(id, _)| *id);
        self.checks.iter().chain(&self.node_checks).copied().chain(of_services).collect()
    }
}

fields!(Session<'a> {
    id, name, node, lock_delay_ns, behavior, ttl, ttl_ms, checks, node_checks, creator = 0x80, is_lease = 0x81,
    service_checks
});
