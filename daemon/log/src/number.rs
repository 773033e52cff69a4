//! Lengths in memory and offsets on disk.

/// A length in memory as an offset on disk.
pub(crate) fn to_u64(length: usize) -> u64 {
    u64::try_from(length).expect("usize has at most 64 bits")
}

/// An offset within a segment as a length in memory. Offsets are checked against the length of the file before.
pub(crate) fn to_usize(offset: u64) -> usize {
    usize::try_from(offset).expect("a segment fits the address space")
}
