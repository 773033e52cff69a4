//! `konsulctl kv export`: writes every entry as it arrives.

use super::{
    ConsistencyArgs, get_optional, get_optional_unfiltered,
    key::{Key, note_if_not_normalized},
};
use crate::{
    client::path::Path,
    context::Context,
    exit::Exit,
    file::{AtomicFile, Destination, Stream},
    import::transfer::may_filter_lists_silently,
    keys::{
        entries::{ExportedEntry, JsonObjectReader},
        prefix::check_prefix,
    },
    output::{Output, count_with_noun},
};
use anyhow::{Context as _, bail};
use indicatif::ProgressBar;
use konsul_api::{number::to_u64, text};
use std::path::PathBuf;

/// Number of bytes that are collected before they are written to a stream.
const FLUSH_BYTES: usize = 64 * 1024;

/// `konsulctl kv export`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Writes one line per entry: {\"key\":…,\"value\":base64,\"flags\":…}. A key that is not UTF-8 text is \
                  in \"key_base64\" instead. Fails if the token may not read all entries. Consul 1.8 does not \
                  report that, so use a management token there.\n\n\
                  Examples:\n  konsulctl kv export > all.ndjson\n  konsulctl kv export app/ --output app.ndjson\n  \
                  konsulctl kv export app/ --format consul | consul kv import -"
)]
pub(crate) struct ExportArgs {
    /// Only keys under this prefix, which ends with a slash
    #[arg(default_value = "", hide_default_value = true, value_parser = Key::parser())]
    prefix: Key,
    /// Write to this file instead of stdout; it appears when it is complete, and only its owner can read it
    #[arg(long, short, value_name = "FILE")]
    output: Option<PathBuf>,
    /// Format of the output
    #[arg(long, value_enum, default_value_t = Format::Konsul)]
    format: Format,
    /// Omit entries that the token may not read, instead of failing
    #[arg(long)]
    partial: bool,
    #[command(flatten)]
    consistency: ConsistencyArgs,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Format {
    /// One line per entry, for `konsulctl kv import`
    Konsul,
    /// One JSON array, as `consul kv export` writes it and `consul kv import` reads it
    Consul,
}

impl Format {
    /// Returns the entry, with the separator after the previous one.
    fn encode_entry(self, entry: ExportedEntry<'_>, is_first: bool) -> anyhow::Result<Vec<u8>> {
        match self {
            Self::Konsul => {
                let mut line = serde_json::to_vec(&entry.with_exact_key()).context("encode an entry")?;
                line.push(b'\n');
                Ok(line)
            }
            Self::Consul => {
                let separator = if is_first { "[" } else { "," };
                Ok(format!("{separator}\n{}", encode_for_consul(&entry)?).into_bytes())
            }
        }
    }

    /// Returns the text after the last entry.
    fn trailer(self, is_empty: bool) -> &'static [u8] {
        match (self, is_empty) {
            (Self::Konsul, _) => b"",
            (Self::Consul, true) => b"[]\n",
            (Self::Consul, false) => b"\n]\n",
        }
    }
}

/// Returns an element of Consul's array, indented as `consul kv export` does it.
fn encode_for_consul(entry: &ExportedEntry<'_>) -> anyhow::Result<String> {
    let Some(key) = entry.key_text() else {
        let name = text::escape_single_line(&entry.name()?);
        bail!("the key '{name}' is not UTF-8 text, which Consul's format cannot hold; export without --format consul");
    };
    let key = serde_json::to_string(key).context("encode an entry")?;
    let value = serde_json::to_string(entry.value.as_deref().unwrap_or_default()).context("encode an entry")?;
    let flags = entry.flags;
    Ok(format!("\t{{\n\t\t\"key\": {key},\n\t\t\"flags\": {flags},\n\t\t\"value\": {value}\n\t}}"))
}

pub(super) async fn run(export: &ExportArgs, context: &Context) -> anyhow::Result<Exit> {
    check_prefix(&export.prefix)?;
    let mut sink = Sink::open(export.output.as_deref(), context.output)?;
    let path = export.consistency.add_to(Path::kv(&export.prefix)).with_flag("recurse", true);
    let mut objects = JsonObjectReader::default();
    let mut possibly_garbled_keys = Vec::new();
    let response = if export.partial {
        get_optional(context, &path).await?
    } else {
        get_optional_unfiltered(context, &path).await?
    };
    if !export.partial && may_filter_lists_silently(&context.client).await? {
        context.output.note(
            "Warning: this export may be incomplete, because Consul silently omits the keys that a token may not read. \
             Set KONSUL_HTTP_TOKEN to a management token of Consul, or accept a part with --partial",
        );
    }
    if let Some(mut response) = response {
        let bar = context.output.progress_bar(response.length());
        while let Some(chunk) = response.chunk().await? {
            bar.inc(to_u64(chunk.len()));
            objects.push(&chunk);
            copy_entries(&mut objects, &mut sink, &mut possibly_garbled_keys, export.format, &bar)?;
        }
        objects.check_complete().context("the server's response is incomplete; do not use any part of it")?;
        bar.finish_and_clear();
    } else {
        note_if_not_normalized(&export.prefix, context);
    }
    // A name with a replacement character is exact only if a key of that name exists.
    for key in possibly_garbled_keys {
        if get_optional(context, &export.consistency.add_to(Path::kv(&key))).await?.is_none() {
            bail!(
                "cannot export the key '{key}': its name is not UTF-8 text, and Consul does not return its exact bytes"
            );
        }
    }
    let count = objects.count();
    sink.write(export.format.trailer(count == 0))?;
    sink.finish()?;
    context.output.note(&format!("{} exported", count_with_noun(count, "key")));
    Ok(Exit::Done)
}

/// Copies the entries that have arrived so far. Collects the keys that Consul may have garbled.
fn copy_entries(
    objects: &mut JsonObjectReader,
    sink: &mut Sink,
    possibly_garbled_keys: &mut Vec<String>,
    format: Format,
    bar: &ProgressBar,
) -> anyhow::Result<()> {
    loop {
        let is_first = objects.count() == 0;
        let Some(entry) = objects.next::<ExportedEntry<'_>>().context("read the server's response")? else {
            break;
        };
        if let Some(key) = entry.key_text()
            && key.contains(char::REPLACEMENT_CHARACTER)
        {
            possibly_garbled_keys.push(key.to_owned());
        }
        sink.write(&format.encode_entry(entry, is_first)?)?;
    }
    bar.set_message(format!("{} keys", objects.count()));
    Ok(())
}

/// The destination of the entries.
enum Sink {
    File(AtomicFile),
    Stream { destination: Stream, buffer: Vec<u8> },
}

impl Sink {
    fn open(path: Option<&std::path::Path>, output: Output) -> anyhow::Result<Self> {
        let destination = match path.map(|path| Destination::open(path, output)).transpose()? {
            Some(Destination::File(path)) => return Ok(Self::File(AtomicFile::create(path)?)),
            Some(Destination::Stream(stream)) => stream,
            None => Stream::Stdout(output),
        };
        Ok(Self::Stream { destination, buffer: Vec::new() })
    }

    fn write(&mut self, bytes: &[u8]) -> anyhow::Result<()> {
        match self {
            Self::File(file) => file.write(bytes),
            Self::Stream { destination, buffer } => {
                buffer.extend_from_slice(bytes);
                if buffer.len() >= FLUSH_BYTES {
                    destination.write(buffer)?;
                    buffer.clear();
                }
                Ok(())
            }
        }
    }

    fn finish(self) -> anyhow::Result<()> {
        match self {
            Self::File(file) => file.finish(),
            Self::Stream { mut destination, buffer } => destination.write(&buffer),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_consul_format_matches_consul_and_has_exact_flags() {
        let answered = [
            r#"{"LockIndex":0,"Key":"lock","Flags":3304740253564472344,"Value":"bWU=","CreateIndex":1,"ModifyIndex":1}"#,
            r#"{"LockIndex":0,"Key":"a \"b\"","Flags":0,"Value":null,"CreateIndex":1,"ModifyIndex":1}"#,
        ];
        let mut written = Vec::new();
        for (n, entry) in answered.iter().enumerate() {
            let entry = serde_json::from_str(entry).expect("an entry");
            written.extend(Format::Consul.encode_entry(entry, n == 0).expect("written"));
        }
        written.extend_from_slice(Format::Consul.trailer(false));
        let expected = "[\n\t{\n\t\t\"key\": \"lock\",\n\t\t\"flags\": 3304740253564472344,\n\t\t\"value\": \"bWU=\"\n\t},\n\
                        \t{\n\t\t\"key\": \"a \\\"b\\\"\",\n\t\t\"flags\": 0,\n\t\t\"value\": \"\"\n\t}\n]\n";
        assert_eq!(String::from_utf8(written).expect("text"), expected);
        assert_eq!(Format::Consul.trailer(true), b"[]\n");
        let odd = serde_json::from_str(r#"{"Key":"caf\ufffd","KeyBase64":"Y2Fm6Q==","Flags":0}"#).expect("an entry");
        let error = Format::Consul.encode_entry(odd, true).expect_err("it would be garbled").to_string();
        assert!(error.contains(r"'caf\xe9' is not UTF-8"), "{error}");
    }
}
