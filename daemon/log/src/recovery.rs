//! Opens a log: finds its end, and distinguishes a torn write from damage. Never needs free space.
//!
//! A batch is written only after the flush of the previous one. So an invalid batch at the end was interrupted and
//! never acknowledged, while one that a valid batch follows is damage. A missing segment is damage too, also the newest
//! one if its successor was already prepared. Batch numbers rise with each flush, so an old batch in a reused segment
//! is never valid. After a failed flush, the log is read from the disk, because the page cache may have data that the
//! disk never received.

use crate::Options;
use crate::disk::{Disk, DiskFile};
use crate::format::{
    ALIGNMENT, BATCH_HEADER_BYTES, BLOCK_BYTES, BatchPosition, ParsedHeader, SEGMENT_HEADER_BYTES, SegmentHeader,
    VERSION, parse_batch_header,
};
use crate::index::SegmentIndex;
use crate::log::{Log, SharedLog, WriteCursor};
use crate::mutant::{self, Mutant};
use crate::number::{to_u64, to_usize};
use crate::prefill;
use crate::preparer::SegmentPreparer;
use crate::reader::Reader;
use crate::segment::{FileKind, Segment, SpareSegments, segment_name};
use crate::state::LogMetadata;
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::Arc;

/// An open log.
pub struct OpenedLog<D: Disk> {
    /// Writes it.
    pub log: Log<D>,
    /// Reads it.
    pub reader: Reader<D>,
    /// Makes its segments; to be run by a thread of its own.
    pub preparer: SegmentPreparer<D>,
    /// Everything in it but the entries.
    pub state: LogMetadata,
    /// An incomplete batch at the end was cut off. It was never acknowledged.
    pub had_torn_tail: bool,
}

/// A log cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The file system refused.
    #[error("{operation} in the directory of the log")]
    Disk {
        /// The operation that failed.
        operation: &'static str,
        /// Why.
        #[source]
        source: io::Error,
    },
    /// Acknowledged data is missing or changed. The log must not be used: the node could vote twice in a term.
    #[error("the log is damaged: {why}")]
    Damaged {
        /// Where and how.
        why: String,
    },
    /// A newer binary wrote it.
    #[error(
        "segment {segment} of the log has format {found}, but this version supports only {VERSION}: upgrade konsuld"
    )]
    NewerVersion {
        /// Its number.
        segment: u64,
        /// Its format.
        found: u32,
    },
}

fn disk_error(operation: &'static str) -> impl FnOnce(io::Error) -> OpenError {
    move |source| OpenError::Disk { operation, source }
}

fn damage_error(why: impl Into<String>) -> OpenError {
    OpenError::Damaged { why: why.into() }
}

impl OpenError {
    /// Adds which entries are not affected by the damage: those before this index.
    fn with_intact_range(self, next: u64) -> OpenError {
        match self {
            OpenError::Damaged { why } if next > 0 => {
                OpenError::Damaged { why: format!("{why}; the entries up to index {} are undamaged", next - 1) }
            }
            error => error,
        }
    }
}

impl<D: Disk> OpenedLog<D> {
    /// Opens the log in this directory, or makes one in an empty directory. `salt` is random and used for a new log only.
    /// `progress` hears of the bytes that were read since it was last called.
    pub fn open(disk: D, options: Options, salt: u64, progress: impl FnMut(u64)) -> Result<OpenedLog<D>, OpenError> {
        assert!(options.segment_bytes.is_multiple_of(to_u64(BLOCK_BYTES)), "a segment has whole blocks");
        let mut found = LogFiles::scan_and_clean(&disk)?;
        if found.segment_numbers.is_empty() {
            create_first_segment(&disk, options, salt).map_err(disk_error("make the first segment"))?;
            found = LogFiles::scan_and_clean(&disk)?;
        }
        OpenedLog::replay_files(disk, options, found, progress)
    }

    /// Replays the consecutive segments that end with the newest written one. The consecutive files after it become spares, and all other
    /// segment files are removed.
    fn replay_files(
        disk: D,
        options: Options,
        found: LogFiles,
        mut progress: impl FnMut(u64),
    ) -> Result<OpenedLog<D>, OpenError> {
        let LogFiles { segment_numbers, recyclable_names } = found;
        let mut files = open_segments(&disk, segment_numbers)?;

        // Names that an earlier process gave may not be durable either, and the next entries may go into such a file.
        disk.sync().map_err(disk_error("flush the names"))?;

        let newest = newest_written_segment(&files)?;
        let mut unwritten = files.split_off(&(newest + 1));
        // Each segment gets its name before the next one does.
        if unwritten.keys().next().is_some_and(|first| *first > newest + 1) {
            return Err(damage_error(format!("segment {} is missing", newest + 1)));
        }
        let mut oldest = newest;
        while oldest > 0 && files.contains_key(&(oldest - 1)) {
            oldest -= 1;
        }
        let in_use = files.split_off(&oldest);

        let mut replay = Replay { index: SegmentIndex::new(), write_cursor: None };
        let mut content = Vec::new();
        for segment in in_use.into_values() {
            progress(segment.capacity_bytes);
            read_segment_into(&segment, &mut content)?;
            let read = replay.apply_segment(Arc::new(segment), &content);
            read.map_err(|error| error.with_intact_range(replay.index.state.next_index))?;
        }
        let Replay { mut index, write_cursor } = replay;
        let write_cursor = write_cursor.expect("the newest segment is in use");
        let had_torn_tail = has_torn_tail(&write_cursor, content, &unwritten)
            .map_err(|error| error.with_intact_range(index.state.next_index))?;
        if let Some(missing) = index.first_missing_index() {
            return Err(damage_error(format!("entry {missing} is missing")));
        }
        // The next entries are written to these segments. The kernel caches what was read in large pieces, which slow down a write.
        for segment in unwritten.values().chain([&*write_cursor.segment]) {
            segment.file.drop_cache().map_err(disk_error("drop the cache of a segment"))?;
        }

        let mut next_number = newest + 1;
        let mut ready = VecDeque::new();
        while let Some(segment) = unwritten.remove(&next_number) {
            ready.push_back(segment);
            next_number += 1;
        }
        // The remaining files are left over from an interrupted purge, or from preparing. They are removed only after a successful replay.
        for number in files.keys().chain(unwritten.keys()) {
            disk.remove(&segment_name(*number)).map_err(disk_error("remove an unused segment"))?;
        }
        let mut spares = SpareSegments::new(next_number, ready, recyclable_names);
        spares.purged = index.take_unused_segments();
        let state = index.state.clone();
        let shared = Arc::new(SharedLog::new(disk, options, index, spares));
        let reader = Reader::new(shared.clone());
        let preparer = SegmentPreparer::new(shared.clone());
        Ok(OpenedLog { log: Log::new(shared, write_cursor), reader, preparer, state, had_torn_tail })
    }
}

fn open_segments<D: Disk>(disk: &D, numbers: Vec<u64>) -> Result<BTreeMap<u64, Segment<D::File>>, OpenError> {
    let mut files = BTreeMap::new();
    for number in numbers {
        let file = disk.open(&segment_name(number)).map_err(disk_error("open a segment"))?;
        if !mutant::is_active(Mutant::TrustsPageCache) {
            // An earlier process may have left data that was never flushed, or whose flush failed: what is read from here
            // on must be on the disk.
            file.sync().map_err(disk_error("flush a segment"))?;
            file.drop_cache().map_err(disk_error("drop the cache of a segment"))?;
        }
        let length = file.length().map_err(disk_error("measure a segment"))?;
        files.insert(number, Segment::new(disk, number, file, length));
    }
    Ok(files)
}

/// Everything in a log but its entries, read while another process may write it. Nothing is changed, and an end that is being
/// written is passed over. `None`: there is no log.
pub fn peek_state<D: Disk>(disk: &D) -> Result<Option<LogMetadata>, OpenError> {
    let names = disk.list_files().map_err(disk_error("list the files"))?;
    let mut files = BTreeMap::new();
    for number in names.iter().filter_map(|name| FileKind::parse(name).segment_number()) {
        // It may have been purged since.
        let Ok(file) = disk.open(&segment_name(number)) else { continue };
        let length = file.length().map_err(disk_error("measure a segment"))?;
        files.insert(number, Segment::new(disk, number, file, length));
    }
    if files.is_empty() {
        return Ok(None);
    }
    let newest = newest_written_segment(&files)?;
    let segment = files.remove(&newest).expect("it was found there");
    let content = read_first_batches(&segment, usize::MAX)?;
    let mut replay = Replay { index: SegmentIndex::new(), write_cursor: None };
    replay.apply_segment(Arc::new(segment), &content)?;
    Ok(Some(replay.index.state))
}

/// The log, as far as its segments were read.
struct Replay<F> {
    index: SegmentIndex<F>,
    write_cursor: Option<WriteCursor<F>>,
}

impl<F: DiskFile> Replay<F> {
    /// Checks that a segment continues the previous one, applies its batches up to the first invalid one, and moves the cursor there. The
    /// header of the following segment shows whether that was the real end.
    fn apply_segment(&mut self, segment: Arc<Segment<F>>, content: &[u8]) -> Result<(), OpenError> {
        let number = segment.number;
        let header = parse_segment_header(number, content)?;
        if let Some(end) = &self.write_cursor
            && (header.previous_segment_end, header.first_batch_number, header.salt)
                != (end.offset, end.next_batch_number, end.salt)
        {
            return Err(damage_error(format!(
                "segment {} ends at offset {}, before batch {}; by the next segment it ends at {}, before batch {}",
                end.segment.number,
                end.offset,
                end.next_batch_number,
                header.previous_segment_end,
                header.first_batch_number
            )));
        }
        let mut offset = to_u64(SEGMENT_HEADER_BYTES);
        let mut next_batch_number = header.first_batch_number;
        while let Some(batch) =
            (BatchPosition { salt: header.salt, segment_number: number, offset }).read_valid_batch(content)
            && batch.number == next_batch_number
        {
            let applied = self.index.apply(&segment, &batch);
            applied.map_err(|error| damage_error(format!("batch {next_batch_number} in segment {number}: {error}")))?;
            offset = batch.end_offset();
            next_batch_number += 1;
        }
        segment.set_prefilled_bytes(prefill::prefilled_end_offset(content, offset));
        let at = to_usize(offset);
        let partial_block = content[at - at % BLOCK_BYTES..at].to_vec();
        self.write_cursor = Some(WriteCursor { segment, offset, partial_block, next_batch_number, salt: header.salt });
        Ok(())
    }
}

/// Returns whether the log ends in a torn write: the next batch was begun at `end`, or a later segment has its header. `content` is that of
/// the segment at `end`. It also records how far each later segment is prefilled.
///
/// A batch is begun only after the one before was flushed. So a valid batch after `end` means damage, and is an error.
fn has_torn_tail<F: DiskFile>(
    end: &WriteCursor<F>,
    mut content: Vec<u8>,
    later_segments: &BTreeMap<u64, Segment<F>>,
) -> Result<bool, OpenError> {
    if mutant::is_active(Mutant::StopsAtInvalidBatch) {
        return Ok(false);
    }

    let begins_next_batch =
        |content: &[u8]| parse_batch_header(content).is_some_and(|(_, number)| number == end.next_batch_number);
    check_no_later_batch(end, end.segment.number, &content, end.offset)?;
    let mut torn = begins_next_batch(&content[to_usize(end.offset)..]);
    for segment in later_segments.values() {
        read_segment_into(segment, &mut content)?;
        check_no_later_batch(end, segment.number, &content, 0)?;
        segment.set_prefilled_bytes(prefill::prefilled_end_offset(&content, 0));
        // A recycled file still has the header of its earlier number.
        let header = SegmentHeader::decode(&content);
        torn |= matches!(header, ParsedHeader::Valid(header) if header.segment_number == segment.number);
    }
    Ok(torn)
}

/// Returns an error if a segment has a valid batch from this offset on that belongs after the end of the log.
fn check_no_later_batch<F>(
    end: &WriteCursor<F>,
    segment_number: u64,
    content: &[u8],
    from: u64,
) -> Result<(), OpenError> {
    for offset in (from..to_u64(content.len())).step_by(ALIGNMENT) {
        let number = parse_batch_header(&content[to_usize(offset)..]).map(|(_, number)| number);
        if number.is_some_and(|number| number >= end.next_batch_number)
            && let Some(batch) = (BatchPosition { salt: end.salt, segment_number, offset }).read_valid_batch(content)
        {
            return Err(damage_error(format!(
                "batch {} in segment {}, offset {}, is not valid, but batch {} after it is",
                end.next_batch_number, end.segment.number, end.offset, batch.number
            )));
        }
    }
    Ok(())
}

/// The files of a log.
struct LogFiles {
    /// Their numbers.
    segment_numbers: Vec<u64>,
    /// Names of purged segments that wait for reuse.
    recyclable_names: Vec<String>,
}

impl LogFiles {
    /// Lists the segments and the recyclable files, and removes temporary files, which are incomplete.
    fn scan_and_clean<D: Disk>(disk: &D) -> Result<LogFiles, OpenError> {
        let mut found = LogFiles { segment_numbers: Vec::new(), recyclable_names: Vec::new() };
        for name in disk.list_files().map_err(disk_error("list the files"))? {
            match FileKind::parse(&name) {
                FileKind::Segment(number) => found.segment_numbers.push(number),
                FileKind::Recyclable => found.recyclable_names.push(name),
                FileKind::Temporary => disk.remove(&name).map_err(disk_error("remove an incomplete file"))?,
                FileKind::Other => {}
            }
        }
        found.recyclable_names.sort_unstable();
        Ok(found)
    }
}

/// Creates segment 1 with one batch, which holds the state of an empty log. The file gets its name only when that batch is durable, so a
/// log without a valid batch is known to be damaged.
fn create_first_segment<D: Disk>(disk: &D, options: Options, salt: u64) -> io::Result<()> {
    const TEMP_FILE: &str = "first.tmp";
    let file = disk.create(TEMP_FILE)?;
    file.allocate(options.segment_bytes)?;
    if disk.overwrites_in_place() {
        prefill::prefill_and_verify(&file, 0..options.segment_bytes)?;
    }
    let header = SegmentHeader { segment_number: 1, salt, first_batch_number: 1, previous_segment_end: 0 };
    let mut first = header.encode().to_vec();
    first.extend_from_slice(&[0; BATCH_HEADER_BYTES]);
    LogMetadata::default().encode_record(&mut first);
    BatchPosition { salt, segment_number: 1, offset: to_u64(SEGMENT_HEADER_BYTES) }
        .write_batch_header(&mut first[SEGMENT_HEADER_BYTES..], 1);
    file.write_at(0, &first)?;
    file.sync()?;
    disk.rename(TEMP_FILE, &segment_name(1))?;
    disk.sync()
}

/// Returns the number of the highest segment that has its own header and a valid first batch.
fn newest_written_segment<F: DiskFile>(files: &BTreeMap<u64, Segment<F>>) -> Result<u64, OpenError> {
    for segment in files.values().rev() {
        let mut head = vec![0; SEGMENT_HEADER_BYTES];
        if segment.capacity_bytes < to_u64(BLOCK_BYTES) {
            continue;
        }
        segment.file.read_at(0, &mut head).map_err(disk_error("read a segment"))?;
        match SegmentHeader::decode(&head) {
            ParsedHeader::NewerVersion(found) => {
                return Err(OpenError::NewerVersion { segment: segment.number, found });
            }
            ParsedHeader::Valid(header) if header.segment_number == segment.number => {
                // Its first batch was written together with the header, and may be torn.
                let position = BatchPosition {
                    salt: header.salt,
                    segment_number: header.segment_number,
                    offset: to_u64(SEGMENT_HEADER_BYTES),
                };
                let content = read_first_batches(segment, 1)?;
                if position.read_valid_batch(&content).is_some_and(|batch| batch.number == header.first_batch_number) {
                    return Ok(segment.number);
                }
            }
            ParsedHeader::Valid(_) | ParsedHeader::Missing => {}
        }
    }
    Err(damage_error("no segment has a valid beginning"))
}

/// Reads the beginning of a segment, with at least this many batches if it has them. It follows their lengths, and verifies nothing.
fn read_first_batches<F: DiskFile>(segment: &Segment<F>, count: usize) -> Result<Vec<u8>, OpenError> {
    const READ_BYTES: usize = 256 << 10;
    let capacity = to_usize(segment.capacity_bytes);
    let mut content = Vec::new();
    let mut batches_end = SEGMENT_HEADER_BYTES;
    let mut batches_left = count;
    loop {
        let read_end = content.len();
        let needed_end = (batches_end + BATCH_HEADER_BYTES).next_multiple_of(READ_BYTES).min(capacity);
        if needed_end > read_end {
            content.resize(needed_end, 0);
            segment.file.read_at(to_u64(read_end), &mut content[read_end..]).map_err(disk_error("read a segment"))?;
        }
        match content.get(batches_end..).and_then(parse_batch_header) {
            Some((length, _)) if batches_left > 0 && length <= capacity - batches_end => batches_end += length,
            Some(_) | None => return Ok(content),
        }
        batches_left -= 1;
    }
}

/// Reads a segment into a buffer that may have been used before. The page faults of a new one cost more than the read.
fn read_segment_into<F: DiskFile>(segment: &Segment<F>, content: &mut Vec<u8>) -> Result<(), OpenError> {
    content.resize(to_usize(segment.capacity_bytes), 0);
    segment.file.read_at(0, content).map_err(disk_error("read a segment"))
}

fn parse_segment_header(segment: u64, content: &[u8]) -> Result<SegmentHeader, OpenError> {
    match SegmentHeader::decode(content) {
        ParsedHeader::Valid(header) if header.segment_number == segment => Ok(header),
        ParsedHeader::NewerVersion(found) => Err(OpenError::NewerVersion { segment, found }),
        ParsedHeader::Valid(_) | ParsedHeader::Missing => {
            Err(damage_error(format!("segment {segment} has no valid header")))
        }
    }
}
