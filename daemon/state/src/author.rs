//! The client that makes a change, as the log names it since cluster version 4.

use crate::fields::{fields, variants};

/// The client that wrote a value, or replaced or deleted it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Author<'a> {
    /// The value was written before cluster version 4, or the cluster itself made the change.
    #[default]
    Unknown,
    /// The holder of an access token, by accessor.
    Token([u8; 16]),
    /// A process on a member's admin socket, by user id.
    UnixUser(u32),
    /// A client without a token, by the name of the host that received its request.
    AnonymousViaNode(&'a str),
    /// A restore from an archive.
    Restore,
    /// A person who used `sudo`. The log contains this since cluster version 5.
    Person {
        /// The user and the host, as in `anna@web7`.
        name: &'a str,
        /// The accessor of the token, which a person on an agent needs.
        accessor: Option<[u8; 16]>,
        /// Whether the host is a member, whose admin socket has all permissions.
        is_administrator: bool,
    },
}

/// Whether the values that a command replaces or deletes are kept in the history of keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum KeepHistory {
    /// They are kept within the bounds of the history.
    #[default]
    BestEffort,
    /// The command is refused if the history cannot keep them.
    Required,
    /// They are not kept, because the state has no space for them.
    Never,
    /// They are kept if possible, and the change is marked as an undo. The log contains this since cluster version 8.
    Undo,
}

/// The author of a command, and what the command asks of the history.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Attribution<'a> {
    /// The author.
    pub author: Author<'a>,
    /// Whether the old values are kept.
    pub keep_history: KeepHistory,
}

variants!(Author<'a> {
    0 => Unknown,
    1 => Token(accessor),
    2 => UnixUser(id),
    3 => AnonymousViaNode(name),
    4 => Restore,
    5 => Person { name, accessor, is_administrator },
});
variants!(KeepHistory { 0 => BestEffort, 1 => Required, 2 => Never, 3 => Undo });
fields!(Attribution<'a> { author, keep_history });
