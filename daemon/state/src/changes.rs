//! The changes of a batch, for clients that wait for them.

/// The kinds of objects that clients can wait for. Each object has a name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum WatchKind {
    /// A key.
    Kv,
    /// A host, by name.
    Nodes,
    /// The instances of a service, by name of the service.
    Services,
    /// The checks that concern a service, by name of the service. Checks of a host without services have an empty name.
    Checks,
    /// A session, by id.
    Sessions,
    /// Events, by name.
    Events,
    /// A prepared query, by id.
    PreparedQueries,
    /// The rows of a host with its services and checks, and its agent, by name of the host.
    HostRows,
    /// Links, by name of the other datacenter.
    Links,
}

impl WatchKind {
    /// The number of kinds.
    pub const COUNT: usize = 9;

    /// Returns the number of the kind, from 0.
    pub const fn ordinal(self) -> usize {
        match self {
            WatchKind::Kv => 0,
            WatchKind::Nodes => 1,
            WatchKind::Services => 2,
            WatchKind::Checks => 3,
            WatchKind::Sessions => 4,
            WatchKind::Events => 5,
            WatchKind::PreparedQueries => 6,
            WatchKind::HostRows => 7,
            WatchKind::Links => 8,
        }
    }
}

/// The reason for the end of a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum SessionEndReason {
    /// A client ended it.
    DestroyedByClient,
    /// The session was not renewed in time.
    Expired,
    /// A check that the session depends on turned critical, or was removed.
    CheckFailed,
    /// The host of the session was removed.
    NodeRemoved,
}

/// The creation or the end of a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SessionChange {
    /// The session was created.
    Created {
        /// The session.
        id: [u8; 16],
        /// The time for which the session lasts without a renewal; 0: it does not expire.
        ttl_ms: u64,
    },
    /// The session ended.
    Ended {
        /// The session.
        id: [u8; 16],
        /// The reason for the end.
        why: SessionEndReason,
    },
}

/// The changes of one batch of commands. Keys and trees that a command left unchanged are not included.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct Changes {
    /// The keys that were written or deleted, in log order. A key may occur several times.
    pub keys: Vec<Box<[u8]>>,
    /// The prefixes of deleted trees with too many keys to list them in `keys`.
    pub deleted_prefixes: Vec<Box<[u8]>>,
    /// The changed rows of other tables, by the name that clients wait for, in lower case. A row may occur several times.
    pub rows: Vec<(WatchKind, Box<[u8]>)>,
    /// The sessions that were created or ended, in log order.
    pub sessions: Vec<SessionChange>,
    /// Whether everything may have changed, for example by a restore.
    pub affects_everything: bool,
    /// Whether a join token, an internal record of the cluster, its version, a node id or access control changed.
    pub affects_cluster_metadata: bool,
}

impl Changes {
    /// Whether nothing changed.
    pub fn is_empty(&self) -> bool {
        !self.has_keys() && !self.has_non_kv_changes()
    }

    /// Whether keys changed, and nothing else.
    pub(crate) fn has_only_keys(&self) -> bool {
        self.has_keys() && !self.has_non_kv_changes()
    }

    fn has_keys(&self) -> bool {
        !self.keys.is_empty() || !self.deleted_prefixes.is_empty()
    }

    fn has_non_kv_changes(&self) -> bool {
        !self.rows.is_empty() || !self.sessions.is_empty() || self.affects_everything || self.affects_cluster_metadata
    }
}
