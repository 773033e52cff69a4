//! The consistency levels of reads.

/// The consistency level of a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Consistency {
    /// Reads the state of this node at once, even without a leader.
    Stale,
    /// Reads everything that the leader had committed, relying on the leader's lease.
    Leader,
    /// Reads everything that was committed, as a quorum confirms at the time of the read.
    Strong,
}

impl Consistency {
    /// Returns the name that traces use.
    pub(super) fn as_str(self) -> &'static str {
        match self {
            Consistency::Stale => "stale",
            Consistency::Leader => "leader",
            Consistency::Strong => "strong",
        }
    }
}
