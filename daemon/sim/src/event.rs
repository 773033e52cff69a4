//! The events of a run, and the interface of the invariants that check them.

use konsul_state::Digest;

/// A term and the node that leads in it. In openraft, a node with a higher id can win a term that another node has already won.
/// Therefore leaders are ordered by this pair, not by the term alone.
pub(crate) type TermAndLeader = (u64, u64);

/// An event that the invariants check.
#[derive(Debug)]
#[expect(dead_code, reason = "some of it only reports show, by its Debug form")]
pub(crate) enum Event {
    /// A node became the leader, as it reports itself, with a log that ends at `last`.
    Leads {
        node: u64,
        term: u64,
        last: u64,
    },
    Applied {
        node: u64,
        index: u64,
        leader: TermAndLeader,
        content: u64,
    },
    WriteBegan {
        key: String,
        number: u64,
    },
    WriteAcknowledged {
        key: String,
        number: u64,
    },
    ReadBegan {
        read: u64,
        node: u64,
        key: String,
    },
    ReadEnded {
        read: u64,
        node: u64,
        key: String,
        number: u64,
    },
    /// A client got the lock with this fencing token, and relies on its session.
    LockTaken {
        session: u64,
        token: u64,
    },
    /// From now on the client no longer believes to hold the lock.
    LockLeft {
        session: u64,
    },
    /// A node no longer has a lock that was granted and never released.
    LockGone {
        node: u64,
        key: String,
        is_session_alive: bool,
    },
    /// A node applied the end of a session. `keys` is the number of keys that the session still holds then.
    SessionEnded {
        node: u64,
        session: u64,
        holds: usize,
    },
    /// The deletion of an access token was acknowledged.
    TokenDeleted {
        token: u64,
    },
    /// A client starts to use a token.
    TokenShown {
        token: u64,
        number: u64,
    },
    /// The write that used the token was applied.
    TokenAccepted {
        token: u64,
        number: u64,
    },
    /// The leader admits a node that has joined, and has applied the log up to this index.
    Admitted {
        node: u64,
        index: u64,
    },
    /// The admitted node answered a client from its state at this index.
    Answered {
        node: u64,
        applied: u64,
    },
    /// A client was told this index for its write with this number.
    RowWritten {
        key: String,
        index: u64,
        number: u64,
    },
    /// A node applied a write of a client without a token. `is_on`: whether access control is enabled there.
    WrittenWithoutToken {
        node: u64,
        index: u64,
        is_guarded: bool,
    },
    /// The digest of a node's state.
    State {
        node: u64,
        index: u64,
        digest: Digest,
    },
    /// The number that a key has on a node at the end of the run.
    Left {
        node: u64,
        key: String,
        number: u64,
    },
    /// A fault begins or ends.
    Fault(String),
    /// The cluster does not make the expected progress.
    Stuck(&'static str),
}

/// Checks the events in their order, and reports the first one that must not happen.
pub(crate) trait Invariant: Send {
    /// Returns the name for reports.
    fn name(&self) -> &'static str;
    /// Checks an event. The error is the reason why it violates the invariant.
    fn check(&mut self, event: &Event) -> Result<(), String>;
}
