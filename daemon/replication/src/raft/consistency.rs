//! The consistency levels of reads.

/// The consistency level of a read, from the weakest to the strongest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Consistency {
    /// Reads the state of this node at once, even without a leader.
    Stale,
    /// Reads everything that the leader had committed, relying on the leader's lease. A leader whose clock was stopped may miss newer
    /// writes. So this level is only for clients that ask for it, and for background work that ends in a proposal.
    Leader,
    /// Reads everything that was committed, as a quorum confirms at the time of the read. It relies on no clock.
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
