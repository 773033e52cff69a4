//! Faults that tests build into the log, to see that the simulated crashes notice them. Product code has none of them.

/// One fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mutant {
    /// A batch counts as durable without a flush.
    AcksBeforeFlush,
    /// Treats data that an earlier process left in the page cache as durable.
    TrustsPageCache,
    /// An invalid batch is the end of the log, whatever follows it.
    StopsAtInvalidBatch,
    /// The checksum of a batch does not cover its position.
    ChecksumWithoutPosition,
    /// A new segment is used before its name is durable.
    SegmentNameNotDurable,
    /// A purged segment is reused although a reader still holds it.
    RecyclesHeldSegment,
    /// Entries are written to blocks that are only allocated.
    SkipsBlockPrefill,
    /// Blocks that are written ahead are not read back.
    SkipsPrefillReadBack,
}

#[cfg(test)]
impl Mutant {
    /// Every one. The tests have a way to notice each of them.
    pub(crate) const ALL: [Mutant; 8] = [
        Mutant::AcksBeforeFlush,
        Mutant::TrustsPageCache,
        Mutant::StopsAtInvalidBatch,
        Mutant::ChecksumWithoutPosition,
        Mutant::SegmentNameNotDurable,
        Mutant::RecyclesHeldSegment,
        Mutant::SkipsBlockPrefill,
        Mutant::SkipsPrefillReadBack,
    ];
}

#[cfg(test)]
thread_local! {
    static PRESENT: std::cell::Cell<Option<Mutant>> = const { std::cell::Cell::new(None) };
}

/// Whether this fault is built in.
#[cfg(test)]
pub(crate) fn is_active(mutant: Mutant) -> bool {
    PRESENT.get() == Some(mutant)
}

#[cfg(not(test))]
pub(crate) const fn is_active(_: Mutant) -> bool {
    false
}

/// Builds a fault in for this thread, or none.
#[cfg(test)]
pub(crate) fn inject(mutant: Option<Mutant>) {
    PRESENT.set(mutant);
}
