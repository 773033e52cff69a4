//! Blocks that were written before the log relies on them.
//!
//! A write to such a block needs no new space and changes no metadata of the file system, so one flush makes it durable. A block
//! that is only allocated gives neither: the flush has to commit the journal as well. And a device that has less space than it
//! promises may refuse the block at that moment, or even lose the end of a write without an error: a loop device on a full file
//! system does so on Linux 6.18.

use crate::disk::DiskFile;
use crate::format::BLOCK_BYTES;
use crate::mutant::{self, Mutant};
use crate::number::{to_u64, to_usize};
use std::io;
use std::ops::Range;

/// Not zero: some devices store no zeros, and blocks that are only allocated read as zeros. Four of these bytes are no length of a
/// batch, so the search for batches behind the end of the log passes over them.
const FILL_BYTE: u8 = 0xff;
/// A device keeps or loses at least this much.
const SECTOR_BYTES: usize = 512;
/// Written with one call.
const WRITE_CHUNK_BYTES: u64 = 1 << 20;

/// Writes these blocks and checks that the device has them.
pub(crate) fn prefill_and_verify<F: DiskFile>(file: &F, range: Range<u64>) -> io::Result<()> {
    let filling = vec![FILL_BYTE; to_usize((range.end - range.start).min(WRITE_CHUNK_BYTES))];
    let mut at = range.start;
    while at < range.end {
        let length = (range.end - at).min(WRITE_CHUNK_BYTES);
        file.write_at(at, &filling[..to_usize(length)])?;
        at += length;
    }
    file.sync()?;
    if mutant::is_active(Mutant::SkipsPrefillReadBack) {
        return Ok(());
    }
    // A device that loses data without an error loses the end of a write, so the last block stands for all of them.
    file.drop_cache()?;
    let mut last = [0; BLOCK_BYTES];
    file.read_at(range.end - to_u64(BLOCK_BYTES), &mut last)?;
    if last != [FILL_BYTE; BLOCK_BYTES] {
        return Err(io::Error::other(
            "the disk lost a write that it had acknowledged; does the underlying device have free space?",
        ));
    }
    Ok(())
}

/// Up to where the blocks of a file were written, if those before `from` were. One that ends with a sector of zeros counts as not
/// written: to write it once more costs little.
pub(crate) fn prefilled_end_offset(content: &[u8], from: u64) -> u64 {
    let first = to_usize(from).next_multiple_of(BLOCK_BYTES);
    let blocks = content.get(first..).unwrap_or_default().as_chunks::<BLOCK_BYTES>().0.iter();
    let filled = blocks.take_while(|block| block[BLOCK_BYTES - SECTOR_BYTES..].iter().any(|byte| *byte != 0)).count();
    to_u64(first + filled * BLOCK_BYTES)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_prefilled_part_of_a_segment_ends_at_the_first_block_of_zeros() {
        let mut content = vec![FILL_BYTE; 5 * BLOCK_BYTES];
        content[3 * BLOCK_BYTES..4 * BLOCK_BYTES].fill(0);
        content[BLOCK_BYTES..2 * BLOCK_BYTES - 1].fill(0);
        let block = to_u64(BLOCK_BYTES);
        for (from, expected) in
            [(0, 3 * block), (block + 1, 3 * block), (3 * block, 3 * block), (3 * block + 1, 5 * block)]
        {
            assert_eq!(prefilled_end_offset(&content, from), expected, "from {from}");
        }
        assert_eq!(prefilled_end_offset(&content, 5 * block), 5 * block);
    }
}
