//! `konsulctl kv import`: writes the entries of a file in batches, several at a time. An interrupted import can continue.
//!
//! Batches are confirmed in the order of the file, so the confirmed entries have no gaps.  Two batches with the same key are never sent at
//! the same time: the later line wins, as in the file.

use super::progress_file::ProgressFile;
use crate::{
    context::Context,
    exit::{Exit, usage},
    file::shown,
    interrupt,
    keys::{
        entries::{Entry, Objects},
        writes::{Reply, Write, batches, request},
    },
};
use anyhow::{Context as _, ensure};
use futures_util::{FutureExt as _, StreamExt as _, future::LocalBoxFuture, stream::FuturesOrdered};
use konsul_api::{number::to_u64, text::Decoder};
use std::{
    collections::{HashSet, VecDeque},
    convert::Infallible,
    fs::File,
    io::{self, IsTerminal as _, Read},
    time::Duration,
};

/// Bytes of the file that are read at a time.
const READ_BYTES: usize = 256 * 1024;

/// The end of the error message for a file in another format.
const EXPECTED: &str = "expected an export of `konsulctl kv export` or `consul kv export`";

/// `konsulctl kv import`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Reads the lines of `konsulctl kv export` or the array of `consul kv export`. If it is \
                  interrupted, FILE.import-state contains its progress, and --resume continues from there.\n\n\
                  Examples:\n  konsulctl kv import all.ndjson\n  konsulctl kv import all.ndjson --resume\n  \
                  consul kv export app/ | konsulctl kv import --prefix copy/")]
pub(crate) struct Import {
    /// The file; - is stdin. An @ before its name, which Consul needs, is ignored
    #[arg(default_value = "-", value_parser = file_name)]
    file: String,
    /// Prefix to add to every key
    #[arg(long, default_value = "", hide_default_value = true, value_name = "P")]
    prefix: String,
    /// Maximum number of entries in a batch
    #[arg(long, default_value_t = 512, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=4096))]
    batch: u32,
    /// Number of concurrent batches
    #[arg(long, default_value_t = 4, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=64))]
    in_flight: u32,
    /// Continue where the last import of this file stopped
    #[arg(long)]
    resume: bool,
    /// How long to retry a batch while the cluster has no leader or cannot be reached
    #[arg(long, default_value = "30s", value_name = "DURATION", value_parser = crate::duration::parse)]
    retry: Duration,
}

fn file_name(given: &str) -> Result<String, Infallible> {
    Ok(given.strip_prefix('@').unwrap_or(given).to_owned())
}

pub(super) async fn run(import: &Import, context: &Context) -> anyhow::Result<Exit> {
    let (source, length): (Box<dyn Read>, _) = match import.file.as_str() {
        "-" if io::stdin().is_terminal() => {
            return Err(usage("name a file, or pipe an export into this command"));
        }
        "-" => (Box::new(io::stdin().lock()), None),
        path => {
            let file = File::open(path).with_context(|| format!("open {path}"))?;
            let about = file.metadata().with_context(|| format!("open {path}"))?;
            (Box::new(file), about.is_file().then_some(about.len()))
        }
    };
    if length.is_none() && import.resume {
        return Err(usage(format!("{} cannot be resumed: use a file", shown(&import.file))));
    }
    // A stream can be read only once, so its import cannot be resumed.
    let mut state =
        length.map(|size| ProgressFile::open(&import.file, size, &import.prefix, import.resume)).transpose()?;
    let skipped = state.as_ref().map_or(0, ProgressFile::confirmed);
    let bar = context.output.progress(length);
    let entries = Entries::new(bar.wrap_read(source), skipped, import.prefix.clone());
    let batches = batches(entries, usize::try_from(import.batch).unwrap_or(usize::MAX));
    let sending = send_all(batches, skipped, &mut state, import, context);
    if length.is_none() {
        // Ctrl-C must keep its usual effect, because reading a stream may block.
        return finish(sending.await, None, skipped, context);
    }
    // Batches that an interrupt drops may or may not have been written. They are not confirmed, so --resume writes them again.
    let result = interrupt::fails(Box::pin(sending)).await;
    bar.finish_and_clear();
    finish(result, state, skipped, context)
}

/// Prints the outcome, and keeps the progress file if a later run can resume.
fn finish(
    result: anyhow::Result<u64>,
    state: Option<ProgressFile>,
    skipped: u64,
    context: &Context,
) -> anyhow::Result<Exit> {
    let error = match result {
        Ok(total) => {
            state.map_or(Ok(()), ProgressFile::remove)?;
            let answer = serde_json::json!({"imported": total - skipped, "skipped": skipped});
            return context.output.result(&answer, || format!("{} keys imported", total - skipped));
        }
        Err(e) => e,
    };
    // A file that is not an export gets no progress file.
    let Some(mut state) = state.filter(|state| state.confirmed() > 0) else { return Err(error) };
    state.write()?;
    context.output.note(&format!(
        "{} entries were imported; continue with --resume (progress in {})",
        state.confirmed(),
        state.path().display()
    ));
    Err(error)
}

/// Sends every batch, and returns the number of entries in the whole file. `skipped`: those before the first batch.
async fn send_all(
    mut batches: impl Iterator<Item = anyhow::Result<Vec<Write>>>,
    skipped: u64,
    state: &mut Option<ProgressFile>,
    import: &Import,
    context: &Context,
) -> anyhow::Result<u64> {
    let in_flight_max = usize::try_from(import.in_flight).context("--in-flight")?;
    let mut under_way: FuturesOrdered<LocalBoxFuture<'_, anyhow::Result<usize>>> = FuturesOrdered::new();
    let mut keys: VecDeque<HashSet<Vec<u8>>> = VecDeque::new();
    let mut confirmed = skipped;
    loop {
        let batch = batches.next().transpose()?.unwrap_or_default();
        let batch_keys: HashSet<Vec<u8>> = batch.iter().map(|write| write.key.clone()).collect();
        while let Some(oldest) = keys.front() {
            let must_wait = batch.is_empty() || keys.iter().any(|keys| !keys.is_disjoint(&batch_keys));
            if !must_wait && keys.len() < in_flight_max {
                break;
            }
            let expected = oldest.len();
            let written = under_way.next().await.with_context(|| format!("a batch of {expected} keys was lost"))??;
            keys.pop_front();
            confirmed += to_u64(written);
            if let Some(state) = state {
                state.confirm(confirmed)?;
            }
        }
        if batch.is_empty() {
            return Ok(confirmed);
        }
        keys.push_back(batch_keys);
        under_way.push_back(send(batch, import.retry, context).boxed_local());
    }
}

/// The entries of a file, of which only a part is in memory.
struct Entries<R> {
    source: R,
    decoder: Option<Decoder>,
    objects: Objects,
    chunk: Vec<u8>,
    /// Number of entries to skip at the beginning.
    skip: u64,
    prefix: String,
}

impl<R: Read> Iterator for Entries<R> {
    type Item = anyhow::Result<Write>;

    fn next(&mut self) -> Option<anyhow::Result<Write>> {
        self.entry().transpose()
    }
}

impl<R: Read> Entries<R> {
    fn new(source: R, skip: u64, prefix: String) -> Self {
        let (decoder, chunk) = (Some(Decoder::default()), vec![0; READ_BYTES]);
        Self { source, decoder, objects: Objects::default(), chunk, skip, prefix }
    }

    fn entry(&mut self) -> anyhow::Result<Option<Write>> {
        loop {
            let number = self.objects.count() + 1;
            if let Some(entry) = self.objects.next().context(EXPECTED)? {
                if number <= self.skip {
                    continue;
                }
                return write(&entry, &self.prefix).with_context(|| format!("read entry {number}")).map(Some);
            }
            if !self.read()? {
                self.objects.end()?;
                return Ok(None);
            }
        }
    }

    /// Reads a part of the file. Returns `false` at its end.
    fn read(&mut self) -> anyhow::Result<bool> {
        let Some(decoder) = &mut self.decoder else { return Ok(false) };
        let n = self.source.read(&mut self.chunk).context("read the entries")?;
        if n > 0 {
            self.objects.push(&decoder.push(&self.chunk[..n])?);
        } else if let Some(decoder) = self.decoder.take() {
            self.objects.push(&decoder.end()?);
        }
        Ok(true)
    }
}

fn write(entry: &Entry<'_>, prefix: &str) -> anyhow::Result<Write> {
    let value = entry.bytes().context("the value is not base64")?;
    let key = [prefix.as_bytes(), &entry.name()?].concat();
    Ok(Write { key, value: Some((value, entry.flags)), index: None })
}

/// Writes a batch. Setting a key twice is harmless, so the request may be repeated. Returns the number of entries in the batch.
async fn send(writes: Vec<Write>, patience: Duration, context: &Context) -> anyhow::Result<usize> {
    let count = writes.len();
    let reply: Reply = context.client.json_within(&request(writes, false)?, patience).await?;
    ensure!(reply.written()? == count, "the server wrote only a part of a batch of {count} keys");
    Ok(count)
}
