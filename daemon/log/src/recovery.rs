//! Opens a log: finds its end, and distinguishes a torn write from damage. Never needs free space.

use crate::Options;
use crate::blocks;
use crate::disk::{Disk, DiskFile};
use crate::format::{ALIGNMENT, BATCH_HEAD, BLOCK, BatchPosition, HEADER, Header, ParsedHeader, VERSION, batch_head};
use crate::index::Index;
use crate::log::{Log, Shared, WriteCursor};
use crate::mutant::{self, Mutant};
use crate::number::{to_u64, to_usize};
use crate::preparer::Preparer;
use crate::reader::Reader;
use crate::segment::{FileKind, Segment, Spares, segment_name};
use crate::state::State;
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
    pub preparer: Preparer<D>,
    /// Everything in it but the entries.
    pub state: State,
    /// An incomplete batch at the end was cut off. It was never acknowledged.
    pub torn: bool,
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
    Newer {
        /// Its number.
        segment: u64,
        /// Its format.
        found: u32,
    },
}

fn failed(operation: &'static str) -> impl FnOnce(io::Error) -> OpenError {
    move |source| OpenError::Disk { operation, source }
}

fn damaged(why: impl Into<String>) -> OpenError {
    OpenError::Damaged { why: why.into() }
}

impl OpenError {
    /// Adds which entries are not affected by the damage: those before this index.
    fn intact_before(self, next: u64) -> OpenError {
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
        assert!(options.segment_bytes.is_multiple_of(to_u64(BLOCK)), "a segment has whole blocks");
        let mut found = Files::find(&disk)?;
        if found.segments.is_empty() {
            create_first_segment(&disk, options, salt)?;
            found = Files::find(&disk)?;
        }
        OpenedLog::read(disk, options, found, progress)
    }

    fn read(disk: D, options: Options, found: Files, mut progress: impl FnMut(u64)) -> Result<OpenedLog<D>, OpenError> {
        let Files { segments: names, recyclable } = found;
        let mut files = BTreeMap::new();
        for number in names {
            let file = disk.open(&segment_name(number)).map_err(failed("open a segment"))?;
            if !mutant::is_active(Mutant::TrustsCache) {
                // An earlier process may have left data that was never flushed, or whose flush failed: what is read from here
                // on must be on the disk.
                file.sync().map_err(failed("flush a segment"))?;
                file.drop_cache().map_err(failed("drop the cache of a segment"))?;
            }
            let length = file.length().map_err(failed("measure a segment"))?;
            files.insert(number, Segment::new(&disk, number, file, length));
        }

        // Names that an earlier process gave may not be durable either, and the next entries may go into such a file.
        disk.sync().map_err(failed("flush the names"))?;

        let newest = newest(&files)?;
        let mut above = files.split_off(&(newest + 1));
        // Each segment gets its name before the next one does.
        if above.keys().next().is_some_and(|first| *first > newest + 1) {
            return Err(damaged(format!("segment {} is missing", newest + 1)));
        }
        let mut oldest = newest;
        while oldest > 0 && files.contains_key(&(oldest - 1)) {
            oldest -= 1;
        }
        let in_use = files.split_off(&oldest);

        let mut replay = Replay { index: Index::new(), end: None };
        let mut content = Vec::new();
        for segment in in_use.into_values() {
            progress(segment.length);
            read_into(&segment, &mut content)?;
            let read = replay.segment(Arc::new(segment), &content);
            read.map_err(|error| error.intact_before(replay.index.state.next))?;
        }
        let Replay { mut index, end } = replay;
        let end = end.expect("the newest segment is in use");
        let torn = has_torn_tail(&end, &content, &above).map_err(|error| error.intact_before(index.state.next))?;
        if let Some(missing) = index.first_missing() {
            return Err(damaged(format!("entry {missing} is missing")));
        }
        // The next entries are written there. The kernel keeps what was read in large pieces, and a write to one of them takes longer.
        for segment in above.values().chain([&*end.segment]) {
            segment.file.drop_cache().map_err(failed("drop the cache of a segment"))?;
        }

        // Left over from a purge that a crash interrupted, or from preparing. Only now, when all that is needed was found.
        let mut next = newest + 1;
        let mut ready = VecDeque::new();
        while let Some(segment) = above.remove(&next) {
            ready.push_back(segment);
            next += 1;
        }
        for number in files.keys().chain(above.keys()) {
            disk.remove(&segment_name(*number)).map_err(failed("remove an unused segment"))?;
        }
        let mut spares = Spares::new(next, ready, recyclable);
        spares.retired = index.take_unused();
        let state = index.state.clone();
        let shared = Arc::new(Shared::new(disk, options, index, spares));
        let reader = Reader::new(shared.clone());
        let preparer = Preparer::new(shared.clone());
        Ok(OpenedLog { log: Log::new(shared, end), reader, preparer, state, torn })
    }
}

/// Everything in a log but its entries, read while another process may write it. Nothing is changed, and an end that is being
/// written is passed over. `None`: there is no log.
pub fn peek<D: Disk>(disk: &D) -> Result<Option<State>, OpenError> {
    let names = disk.names().map_err(failed("list the files"))?;
    let mut files = BTreeMap::new();
    for number in names.iter().filter_map(|name| FileKind::parse(name).number()) {
        // It may have been purged since.
        let Ok(file) = disk.open(&segment_name(number)) else { continue };
        let length = file.length().map_err(failed("measure a segment"))?;
        files.insert(number, Segment::new(disk, number, file, length));
    }
    if files.is_empty() {
        return Ok(None);
    }
    let newest = newest(&files)?;
    let segment = files.remove(&newest).expect("it was found there");
    let content = read_whole(&segment)?;
    let mut replay = Replay { index: Index::new(), end: None };
    replay.segment(Arc::new(segment), &content)?;
    Ok(Some(replay.index.state))
}

/// The log, as far as its segments were read.
struct Replay<F> {
    index: Index<F>,
    end: Option<WriteCursor<F>>,
}

impl<F: DiskFile> Replay<F> {
    /// Takes over the valid batches of the next segment. It ends at the first invalid one: the segment after it says whether
    /// that was the end.
    fn segment(&mut self, segment: Arc<Segment<F>>, content: &[u8]) -> Result<(), OpenError> {
        let number = segment.number;
        let header = header_of(number, content)?;
        if let Some(end) = &self.end
            && (header.previous_end, header.first_batch, header.salt) != (end.offset, end.next_batch, end.salt)
        {
            return Err(damaged(format!(
                "segment {} ends at offset {}, before batch {}; by the next segment it ends at {}, before batch {}",
                end.segment.number, end.offset, end.next_batch, header.previous_end, header.first_batch
            )));
        }
        let (mut offset, mut next_batch) = (to_u64(HEADER), header.first_batch);
        while let Some(batch) = (BatchPosition { salt: header.salt, segment: number, offset }).batch(content)
            && batch.number == next_batch
        {
            let applied = self.index.apply(&segment, &batch);
            applied.map_err(|error| damaged(format!("batch {next_batch} in segment {number}: {error}")))?;
            offset = batch.end();
            next_batch += 1;
        }
        segment.set_filled(blocks::filled_until(content, offset));
        let at = to_usize(offset);
        let block = content[at - at % BLOCK..at].to_vec();
        self.end = Some(WriteCursor { segment, offset, block, next_batch, salt: header.salt });
        Ok(())
    }
}

/// Whether the log ends in a torn write. A batch is begun only after the one before was flushed: if a later one is valid, the
/// invalid one was damaged afterwards.
fn has_torn_tail<F: DiskFile>(
    end: &WriteCursor<F>,
    content: &[u8],
    above: &BTreeMap<u64, Segment<F>>,
) -> Result<bool, OpenError> {
    if mutant::is_active(Mutant::StopsAtInvalidBatch) {
        return Ok(false);
    }
    let search = |segment: u64, content: &[u8], from: u64| -> Result<(), OpenError> {
        for offset in (from..to_u64(content.len())).step_by(ALIGNMENT) {
            let number = batch_head(&content[to_usize(offset)..]).map(|(_, number)| number);
            if number.is_some_and(|number| number >= end.next_batch)
                && let Some(batch) = (BatchPosition { salt: end.salt, segment, offset }).batch(content)
            {
                return Err(damaged(format!(
                    "batch {} in segment {}, offset {}, is not valid, but batch {} after it is",
                    end.next_batch, end.segment.number, end.offset, batch.number
                )));
            }
        }
        Ok(())
    };
    let is_begun = |content: &[u8]| batch_head(content).is_some_and(|(_, number)| number == end.next_batch);
    search(end.segment.number, content, end.offset)?;
    let mut torn = is_begun(&content[to_usize(end.offset)..]);
    for segment in above.values() {
        let content = read_whole(segment)?;
        search(segment.number, &content, 0)?;
        segment.set_filled(blocks::filled_until(&content, 0));
        torn |= matches!(Header::decode(&content), ParsedHeader::Header(header) if header.segment == segment.number);
    }
    Ok(torn)
}

/// The files of a log.
struct Files {
    /// Their numbers.
    segments: Vec<u64>,
    /// Names of purged segments that wait for reuse.
    recyclable: Vec<String>,
}

impl Files {
    /// Removes what is not complete.
    fn find<D: Disk>(disk: &D) -> Result<Files, OpenError> {
        let mut found = Files { segments: Vec::new(), recyclable: Vec::new() };
        for name in disk.names().map_err(failed("list the files"))? {
            match FileKind::parse(&name) {
                FileKind::Segment(number) => found.segments.push(number),
                FileKind::Old => found.recyclable.push(name),
                FileKind::Temporary => disk.remove(&name).map_err(failed("remove an incomplete file"))?,
                FileKind::Other => {}
            }
        }
        found.recyclable.sort_unstable();
        Ok(found)
    }
}

/// The first segment gets its name when its first batch is durable: a log whose files hold no valid one is damaged.
fn create_first_segment<D: Disk>(disk: &D, options: Options, salt: u64) -> Result<(), OpenError> {
    const TEMP_FILE: &str = "first.tmp";
    let make = || {
        let file = disk.create(TEMP_FILE)?;
        file.allocate(options.segment_bytes)?;
        if disk.overwrites_in_place() {
            blocks::fill(&file, 0..options.segment_bytes)?;
        }
        let header = Header { segment: 1, salt, first_batch: 1, previous_end: 0 };
        let mut first = header.encode().to_vec();
        first.extend_from_slice(&[0; BATCH_HEAD]);
        State::default().put(&mut first);
        BatchPosition { salt, segment: 1, offset: to_u64(HEADER) }.seal(&mut first[HEADER..], 1);
        file.write_at(0, &first)?;
        file.sync()?;
        disk.rename(TEMP_FILE, &segment_name(1))?;
        disk.sync()
    };
    make().map_err(failed("make the first segment"))
}

/// The highest segment that was ever written to.
fn newest<F: DiskFile>(files: &BTreeMap<u64, Segment<F>>) -> Result<u64, OpenError> {
    for segment in files.values().rev() {
        let mut head = vec![0; HEADER];
        if segment.length < to_u64(BLOCK) {
            continue;
        }
        segment.file.read_at(0, &mut head).map_err(failed("read a segment"))?;
        match Header::decode(&head) {
            ParsedHeader::Newer(found) => return Err(OpenError::Newer { segment: segment.number, found }),
            ParsedHeader::Header(header) if header.segment == segment.number => {
                // Its first batch was written together with the header, and may be torn.
                let position = BatchPosition { salt: header.salt, segment: header.segment, offset: to_u64(HEADER) };
                let content = read_whole(segment)?;
                if position.batch(&content).is_some_and(|batch| batch.number == header.first_batch) {
                    return Ok(segment.number);
                }
            }
            ParsedHeader::Header(_) | ParsedHeader::None => {}
        }
    }
    Err(damaged("no segment has a valid beginning"))
}

fn read_whole<F: DiskFile>(segment: &Segment<F>) -> Result<Vec<u8>, OpenError> {
    let mut content = vec![0; to_usize(segment.length)];
    read_into(segment, &mut content)?;
    Ok(content)
}

/// Reads a segment into a buffer that may have been used before. The page faults of a new one cost more than the read.
fn read_into<F: DiskFile>(segment: &Segment<F>, content: &mut Vec<u8>) -> Result<(), OpenError> {
    content.resize(to_usize(segment.length), 0);
    segment.file.read_at(0, content).map_err(failed("read a segment"))
}

fn header_of(segment: u64, content: &[u8]) -> Result<Header, OpenError> {
    match Header::decode(content) {
        ParsedHeader::Header(header) if header.segment == segment => Ok(header),
        ParsedHeader::Newer(found) => Err(OpenError::Newer { segment, found }),
        ParsedHeader::Header(_) | ParsedHeader::None => Err(damaged(format!("segment {segment} has no valid header"))),
    }
}
