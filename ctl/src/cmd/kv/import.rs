//! `konsulctl kv import`.

use crate::{
    context::Context,
    exit::{Exit, usage_error},
    file::display_name,
    host::interrupt,
    import::kv::{EntryReader, Options, progress_file::ProgressFile, renaming::Renaming, send_all},
    keys::{prefix::check_prefix, writes::split_into_batches},
    output::count_with_noun,
};
use anyhow::Context as _;
use std::{
    convert::Infallible,
    fs::File,
    io::{self, IsTerminal as _, Read},
    time::Duration,
};

/// `konsulctl kv import`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Reads the lines of `konsulctl kv export` or the array of `consul kv export`. If it is \
                  interrupted, FILE.import-state contains its progress, and --resume continues from there.\n\n\
                  Examples:\n  konsulctl kv import all.ndjson\n  konsulctl kv import all.ndjson --resume\n  \
                  consul kv export app/ | konsulctl kv import --prefix copy/\n  \
                  konsulctl kv export app/ | konsulctl kv import --strip-prefix app/ --prefix shop/")]
pub(crate) struct ImportArgs {
    /// The file; - is stdin. An @ before its name, which Consul needs, is ignored
    #[arg(default_value = "-", value_parser = strip_at_sign)]
    file: String,
    /// Prefix to add to every key; it ends with a slash
    #[arg(long, default_value = "", hide_default_value = true, value_name = "P")]
    prefix: String,
    /// Prefix to remove from every key first; the import stops at a key without it
    #[arg(long, default_value = "", hide_default_value = true, value_name = "P")]
    strip_prefix: String,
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
    #[arg(long, default_value = "30s", value_name = "DURATION", value_parser = crate::format::duration::parse)]
    retry: Duration,
}

fn strip_at_sign(given: &str) -> Result<String, Infallible> {
    Ok(given.strip_prefix('@').unwrap_or(given).to_owned())
}

pub(super) async fn run(import: &ImportArgs, context: &Context) -> anyhow::Result<Exit> {
    check_prefix(&import.prefix)?;
    check_prefix(&import.strip_prefix)?;
    let Input { source, length } = Input::open(&import.file)?;
    if length.is_none() && import.resume {
        return Err(usage_error(format!("{} cannot be resumed: use a file", display_name(&import.file))));
    }
    let renaming = Renaming { stripped: import.strip_prefix.clone(), added: import.prefix.clone() };
    let mut state = match length {
        Some(size) => {
            Some(ProgressFile::open(&import.file, size, &renaming, context.client.datacenter(), import.resume)?)
        }
        // A stream can be read only once, so its import cannot be resumed.
        None => None,
    };
    let skipped = state.as_ref().map_or(0, ProgressFile::confirmed_entries);
    let bar = context.output.progress_bar(length);
    let entries = EntryReader::new(bar.wrap_read(source), skipped, renaming);
    let batches = split_into_batches(entries, usize::try_from(import.batch).unwrap_or(usize::MAX));
    let options = Options { concurrent_batches: import.in_flight, retry_timeout: import.retry };
    let sending = send_all(batches, skipped, &mut state, options, context);
    if length.is_none() {
        // Ctrl-C must keep its usual effect, because reading a stream may block.
        return report_outcome(sending.await, None, skipped, context);
    }
    // Batches that an interrupt drops may or may not have been written. They are not confirmed, so --resume writes them again.
    let result = interrupt::fail_on_ctrl_c(Box::pin(sending)).await;
    bar.finish_and_clear();
    report_outcome(result, state, skipped, context)
}

struct Input {
    source: Box<dyn Read>,
    /// `None` for a stream.
    length: Option<u64>,
}

impl Input {
    fn open(path: &str) -> anyhow::Result<Input> {
        if path == "-" {
            if io::stdin().is_terminal() {
                return Err(usage_error("name a file, or pipe an export into this command"));
            }
            return Ok(Input { source: Box::new(io::stdin().lock()), length: None });
        }
        let file = File::open(path).with_context(|| format!("open {path}"))?;
        let metadata = file.metadata().with_context(|| format!("open {path}"))?;
        Ok(Input { source: Box::new(file), length: metadata.is_file().then_some(metadata.len()) })
    }
}

/// Prints the outcome, and keeps the progress file if a later run can resume.
fn report_outcome(
    result: anyhow::Result<u64>,
    state: Option<ProgressFile>,
    skipped: u64,
    context: &Context,
) -> anyhow::Result<Exit> {
    let total = match result {
        Ok(total) => total,
        Err(error) => {
            if let Some(state) = state {
                keep_progress(state, context)?;
            }
            return Err(error);
        }
    };
    if let Some(state) = state {
        state.remove()?;
    }
    if total == 0 {
        context.output.note("the input has no keys; if it should have some, the export has failed");
    }
    let imported = total - skipped;
    let response = serde_json::json!({"imported": imported, "skipped": skipped});
    context.output.print_result(&response, || format!("{} imported", count_with_noun(imported, "key")))
}

/// Writes the progress file of a failed import, and prints how to resume it.
fn keep_progress(mut state: ProgressFile, context: &Context) -> anyhow::Result<()> {
    // A file that is not an export gets no progress file.
    if state.confirmed_entries() == 0 {
        return Ok(());
    }
    state.write()?;
    context.output.note(&format!(
        "{} entries were imported; continue with --resume (progress in {})",
        state.confirmed_entries(),
        state.path().display()
    ));
    Ok(())
}
