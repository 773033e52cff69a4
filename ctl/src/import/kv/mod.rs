//! Writes the entries of a file in batches, several at a time. An interrupted import can continue.
//!
//! Batches are confirmed in the order of the file, so the confirmed entries have no gaps.  Two batches with the same key are never sent at
//! the same time: the later line wins, as in the file.

pub(crate) mod progress_file;
pub(crate) mod renaming;

use crate::{
    context::Context,
    keys::{
        entries::{ExportedEntry, JsonObjectReader},
        writes::{KeyWrite, WriteResponse, batch_request},
    },
};
use anyhow::{Context as _, ensure};
use futures_util::{FutureExt as _, StreamExt as _, future::LocalBoxFuture, stream::FuturesOrdered};
use konsul_api::{number::to_u64, text::Decoder};
use progress_file::ProgressFile;
use renaming::Renaming;
use std::{
    collections::{HashSet, VecDeque},
    io::Read,
    time::Duration,
};

/// Bytes of the file that are read at a time.
const READ_CHUNK_BYTES: usize = 256 * 1024;
/// The end of the error message for a file in another format.
const FORMAT_HINT: &str = "expected an export of `konsulctl kv export` or `consul kv export`";

/// How batches are sent.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Options {
    /// Number of concurrent batches.
    pub(crate) concurrent_batches: u32,
    /// How long a batch is retried.
    pub(crate) retry_timeout: Duration,
}

/// Sends every batch, and returns the number of entries in the whole file. `skipped`: those before the first batch.
pub(crate) async fn send_all(
    mut batches: impl Iterator<Item = anyhow::Result<Vec<KeyWrite>>>,
    skipped: u64,
    state: &mut Option<ProgressFile>,
    options: Options,
    context: &Context,
) -> anyhow::Result<u64> {
    let in_flight_max = usize::try_from(options.concurrent_batches).context("--in-flight")?;
    let mut under_way: FuturesOrdered<LocalBoxFuture<'_, anyhow::Result<usize>>> = FuturesOrdered::new();
    let mut keys_under_way: VecDeque<HashSet<Vec<u8>>> = VecDeque::new();
    let mut confirmed = skipped;
    loop {
        let batch = batches.next().transpose()?.unwrap_or_default();
        let is_end_of_file = batch.is_empty();
        let batch_keys: HashSet<Vec<u8>> = batch.iter().map(|write| write.key.clone()).collect();
        // Earlier batches are confirmed, oldest first, until this one may be sent. At the end of the file, all of them are.
        while let Some(oldest) = keys_under_way.front() {
            let must_wait = is_end_of_file
                || keys_under_way.iter().any(|keys| !keys.is_disjoint(&batch_keys))
                || keys_under_way.len() >= in_flight_max;
            if !must_wait {
                break;
            }
            let expected = oldest.len();
            let written = under_way.next().await.with_context(|| format!("a batch of {expected} keys was lost"))??;
            keys_under_way.pop_front();
            confirmed += to_u64(written);
            if let Some(state) = state {
                state.record_confirmed(confirmed)?;
            }
        }
        if is_end_of_file {
            return Ok(confirmed);
        }
        keys_under_way.push_back(batch_keys);
        under_way.push_back(send_batch(batch, options.retry_timeout, context).boxed_local());
    }
}

/// The entries of a file, of which only a part is in memory.
pub(crate) struct EntryReader<R> {
    source: R,
    decoder: Option<Decoder>,
    object_reader: JsonObjectReader,
    chunk: Vec<u8>,
    /// Number of entries to skip at the beginning.
    entries_to_skip: u64,
    renaming: Renaming,
}

impl<R: Read> Iterator for EntryReader<R> {
    type Item = anyhow::Result<KeyWrite>;

    fn next(&mut self) -> Option<anyhow::Result<KeyWrite>> {
        self.next_entry().transpose()
    }
}

impl<R: Read> EntryReader<R> {
    pub(crate) fn new(source: R, entries_to_skip: u64, renaming: Renaming) -> Self {
        let decoder = Some(Decoder::default());
        let chunk = vec![0; READ_CHUNK_BYTES];
        Self { source, decoder, object_reader: JsonObjectReader::default(), chunk, entries_to_skip, renaming }
    }

    fn next_entry(&mut self) -> anyhow::Result<Option<KeyWrite>> {
        loop {
            let number = self.object_reader.count() + 1;
            if let Some(entry) = self.object_reader.next().context(FORMAT_HINT)? {
                if number <= self.entries_to_skip {
                    continue;
                }
                return write_from_entry(&entry, &self.renaming)
                    .with_context(|| format!("read entry {number}"))
                    .map(Some);
            }
            if !self.read_chunk()? {
                self.object_reader.check_complete()?;
                return Ok(None);
            }
        }
    }

    /// Passes the next part of the file to the object reader. At the end of the file, it passes the rest of the decoder's output. Only the
    /// calls after that return `false`.
    fn read_chunk(&mut self) -> anyhow::Result<bool> {
        let Some(decoder) = &mut self.decoder else { return Ok(false) };
        let n = self.source.read(&mut self.chunk).context("read the entries")?;
        if n > 0 {
            self.object_reader.push(decoder.push(&self.chunk[..n]).context(FORMAT_HINT)?.as_bytes());
        } else if let Some(decoder) = self.decoder.take() {
            self.object_reader.push(decoder.finish(&[]).context(FORMAT_HINT)?.as_bytes());
        }
        Ok(true)
    }
}

fn write_from_entry(entry: &ExportedEntry<'_>, renaming: &Renaming) -> anyhow::Result<KeyWrite> {
    let key = renaming.apply(&entry.name()?)?;
    let value = entry.decode_value()?;
    Ok(KeyWrite { key, value_and_flags: Some((value, entry.flags)), index: None })
}

/// Writes a batch. Setting a key twice is harmless, so the request may be repeated. Returns the number of entries in the batch.
async fn send_batch(writes: Vec<KeyWrite>, timeout: Duration, context: &Context) -> anyhow::Result<usize> {
    let count = writes.len();
    let is_atomic = false;
    let reply: WriteResponse = context.client.json_with_retry(&batch_request(writes, is_atomic)?, timeout).await?;
    ensure!(reply.applied_count()? == count, "the server wrote only a part of a batch of {count} keys");
    Ok(count)
}
