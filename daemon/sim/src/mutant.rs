//! Deliberate defects that the invariants must detect.

/// A defect of the product that a run must detect.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, clap::ValueEnum)]
pub enum Mutant {
    /// Nothing is broken.
    #[default]
    None,
    /// The log acknowledges entries before they are on the disk.
    TellsBeforeSync,
    /// A vote is given and not written down.
    ForgetsVotes,
    /// A leader answers reads without asking whether it still leads.
    ReadsUnasked,
    /// A default read relies on the lease of the leader.
    ReadsByLease,
    /// The effect of a command depends on the node.
    AppliesByNode,
    /// The nodes do not compare what they remember of each other's disks.
    ForgetsDisks,
    /// A leader renews sessions without asking whether it still leads.
    RenewsUnasked,
    /// A restore reads which sessions hold keys, and ends those afterwards.
    ReadsHoldersFirst,
    /// A write does not name the token whose permissions were checked.
    JudgesOnce,
    /// A node that has just joined answers before it has the state of its cluster.
    AnswersAtOnce,
    /// A write while access control is off does not say since when the node knows that.
    TrustsOff,
    /// Two writes of one key share a log entry.
    SharesIndexes,
    /// A node campaigns while the previous election still waits for the disks.
    Impatient,
    /// A heartbeat is answered only after the flush of earlier entries.
    HeartbeatsWait,
    /// The response to a heartbeat is ignored once the next heartbeat is due.
    DropsLateHeartbeats,
    /// A leader sends no heartbeats during a gap of its lease.
    SilentWithoutLease,
    /// A leader that is a learner does not hand over.
    LeadsAsLearner,
    /// A leader that the other voters cannot reach does not hand over.
    LeadsUnreachable,
    /// A node votes before it has asked the other members about its disk.
    VotesAtOnce,
    /// A node does not wait for a member that starts a moment later.
    GreetsOnce,
    /// A node that has started supports a candidate although another voter has a newer log.
    IgnoresNewerLogs,
    /// No leader is elected after the first fault.
    NeverElects,
}
