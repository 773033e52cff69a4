//! Sends log lines in the journal's native protocol: a message for people, and a fixed set of fields for searches.
//!
//! Lines are encoded here, where the event occurs and its position in the code is known. Another thread sends them, because a journal
//! that does not respond blocks the sender (`journal_writer`). Existing crates send at once, and ignore errors.

use super::journal_writer::JournalWriter;
use super::line::{common_fields, put_field, syslog_priority};
use konsul_api::text::escape_single_line;
use std::fmt::{self, Write as _};
use std::io;
use std::os::fd::AsFd;
use std::path::Path;
use tracing::field::{Field, Visit};
use tracing::{Event, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::layer::Context;

/// The socket of the journal.
pub(super) const SOCKET_PATH: &str = "/run/systemd/journal/socket";

/// Fields of events that become fields in the journal. All others are only part of the message. These names never change, because
/// searches and alerts use them.
const JOURNAL_FIELD_NAMES: [(&str, &str); 16] = [
    ("message_id", "MESSAGE_ID"),
    ("term", "KONSUL_TERM"),
    ("index", "KONSUL_INDEX"),
    ("leader", "KONSUL_LEADER"),
    ("peer", "KONSUL_PEER"),
    ("node", "KONSUL_MEMBER"),
    ("name", "KONSUL_MEMBER_NAME"),
    ("error", "KONSUL_ERROR"),
    ("thread", "KONSUL_THREAD"),
    ("event", "KONSUL_EVENT"),
    ("who", "KONSUL_WHO"),
    ("from", "KONSUL_FROM"),
    ("what", "KONSUL_WHAT"),
    ("outcome", "KONSUL_OUTCOME"),
    ("count", "KONSUL_COUNT"),
    ("reason", "KONSUL_REASON"),
];

/// Returns whether stderr is connected to the journal. systemd identifies that file in the environment.
pub(super) fn is_stderr_the_journal(stderr: impl AsFd) -> bool {
    let Ok(text) = std::env::var("JOURNAL_STREAM") else { return false };
    let Ok(found) = rustix::fs::fstat(stderr) else { return false };
    text == format!("{}:{}", found.st_dev, found.st_ino)
}

/// Sends each event to the journal.
pub(super) struct JournalLayer {
    writer: JournalWriter,
    /// The fields that every line has.
    common_fields: Vec<u8>,
}

impl JournalLayer {
    pub(super) fn open(node: &str) -> io::Result<(JournalLayer, JournalWriter)> {
        let relay = JournalWriter::start(Path::new(SOCKET_PATH), node)?;
        Ok((JournalLayer { writer: relay.clone(), common_fields: common_fields(node) }, relay))
    }
}

impl<S: Subscriber> Layer<S> for JournalLayer {
    fn on_event(&self, event: &Event<'_>, _context: Context<'_, S>) {
        self.writer.enqueue_or_drop(encode(event, &self.common_fields));
    }
}

fn encode(event: &Event<'_>, common: &[u8]) -> Vec<u8> {
    let mut seen =
        FieldVisitor { fields: Vec::with_capacity(512), message: String::new(), message_suffix: String::new() };
    event.record(&mut seen);
    let FieldVisitor { mut fields, mut message, message_suffix } = seen;
    message.push_str(&message_suffix);
    let metadata = event.metadata();
    fields.extend_from_slice(common);
    put_field(&mut fields, "MESSAGE", message.as_bytes());
    put_field(&mut fields, "PRIORITY", syslog_priority(*metadata.level()));
    put_field(&mut fields, "KONSUL_PART", metadata.target().as_bytes());
    if let (Some(file), Some(line)) = (metadata.file(), metadata.line()) {
        put_field(&mut fields, "CODE_FILE", file.as_bytes());
        put_field(&mut fields, "CODE_LINE", line.to_string().as_bytes());
    }
    fields
}

struct FieldVisitor {
    fields: Vec<u8>,
    message: String,
    /// All fields as ` name=value`, to be appended to the message.
    message_suffix: String,
}

impl FieldVisitor {
    /// Records one field of an event: as the message, or as a `name=value` suffix and, if it is a known one, as a journal field. Values
    /// other than a backtrace are escaped, because text of a client must neither look like another line nor control a terminal.
    fn put(&mut self, field: &Field, value: &str) {
        let value = &if field.name() == "backtrace" { value.to_owned() } else { escape_single_line(value.as_bytes()) };
        if field.name() == "message" {
            self.message.push_str(value);
            return;
        }
        if let Some((_, name)) = JOURNAL_FIELD_NAMES.iter().find(|(known, _)| *known == field.name()) {
            put_field(&mut self.fields, name, value.as_bytes());
        }
        // The message id is only a journal field.
        if field.name() != "message_id" {
            write!(self.message_suffix, " {}={value}", field.name()).expect("a String takes everything");
        }
    }
}

impl Visit for FieldVisitor {
    fn record_str(&mut self, field: &Field, value: &str) {
        self.put(field, value);
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.put(field, &format!("{value:?}"));
    }
}

#[cfg(test)]
mod tests {
    use super::super::events;
    use super::super::line::parse;
    use super::*;
    use std::collections::BTreeMap;
    use std::sync::{Arc, Mutex};
    use tracing_subscriber::Registry;
    use tracing_subscriber::layer::SubscriberExt;

    #[derive(Clone, Default)]
    struct RecordedLines(Arc<Mutex<Vec<Vec<u8>>>>);

    impl<S: Subscriber> Layer<S> for RecordedLines {
        fn on_event(&self, event: &Event<'_>, _context: Context<'_, S>) {
            self.0.lock().unwrap().push(encode(event, &common_fields("n1")));
        }
    }

    fn logged_fields(log: impl FnOnce()) -> BTreeMap<String, String> {
        let kept = RecordedLines::default();
        tracing::subscriber::with_default(Registry::default().with(kept.clone()), log);
        let lines = kept.0.lock().unwrap();
        assert_eq!(lines.len(), 1);
        parse(&lines[0])
    }

    #[test]
    fn a_journal_entry_has_a_readable_message_and_a_fixed_set_of_searchable_fields() {
        let fields = logged_fields(|| {
            tracing::warn!(message_id = events::LEADER_WON, term = 7, leader = %"n2\n\x1b[2J", took_ms = 12, "leader won");
        });
        assert_eq!(fields["MESSAGE"], r"leader won term=7 leader=n2\n\x1b[2J took_ms=12");
        assert_eq!(fields["MESSAGE_ID"], events::LEADER_WON);
        assert_eq!((fields["KONSUL_TERM"].as_str(), fields["KONSUL_NODE"].as_str()), ("7", "n1"));
        assert_eq!((fields["PRIORITY"].as_str(), fields["SYSLOG_IDENTIFIER"].as_str()), ("4", "konsuld"));
        assert_eq!(fields["KONSUL_PART"], "konsul_replication::telemetry::journal::tests");
        assert!(fields["CODE_FILE"].ends_with("journal.rs") && fields["CODE_LINE"].parse::<u32>().unwrap() > 0);
        assert!(!fields.contains_key("TOOK_MS"), "only the fixed set: {fields:?}");
    }

    #[test]
    fn priorities_are_those_of_syslog() {
        assert_eq!(logged_fields(|| tracing::error!("e"))["PRIORITY"], "3");
        assert_eq!(logged_fields(|| tracing::info!("i"))["PRIORITY"], "6");
        assert_eq!(logged_fields(|| tracing::debug!("d"))["PRIORITY"], "7");
    }

    #[test]
    fn an_event_without_an_id_has_no_message_id_field() {
        assert!(!logged_fields(|| tracing::info!(message_id = None::<&str>, "i")).contains_key("MESSAGE_ID"));
    }

    #[test]
    fn stderr_is_the_journal_only_if_systemd_names_the_same_file() {
        // JOURNAL_STREAM is not set in tests. If it were, this file would not be the one that it identifies.
        assert!(!is_stderr_the_journal(std::fs::File::open("/dev/null").unwrap()));
    }
}
