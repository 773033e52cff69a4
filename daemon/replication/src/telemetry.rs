//! Writes log lines to the journal or to stderr, as JSON or as text. A panic is logged before the process aborts. Optionally,
//! requests are traced.
//!
//! This module does not depend on the logged events.

mod escape;
pub mod events;
mod journal;
mod journal_writer;
mod line;
pub mod trace;

pub use journal_writer::dropped_lines;
pub use konsul_api::error::chain;

use escape::Escaping;
use journal::JournalLayer;
use journal_writer::JournalWriter;
use std::backtrace::Backtrace;
use std::fmt;
use std::io::{self, IsTerminal, Write as _};
use std::panic::PanicHookInfo;
use std::str::FromStr;
use std::sync::OnceLock;
use std::time::Duration;
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::{Layer, Registry, fmt as lines, reload};

/// Log levels, ordered by the amount of output.
const LEVELS: [&str; 6] = ["off", "error", "warn", "info", "debug", "trace"];

/// The current filter. There is one log for the process, because there is one subscriber.
static FILTER_RELOAD_HANDLE: OnceLock<reload::Handle<Targets, Registry>> = OnceLock::new();

/// The format of log lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum LogFormat {
    /// Text on a terminal, journal fields if stderr is the journal, and JSON otherwise.
    #[default]
    Auto,
    /// Journal lines with fields.
    Journal,
    Text,
    Json,
}

/// The log filter and the format.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogConfig {
    pub filter: LogFilter,
    pub format: LogFormat,
    /// The name of this node, which each line in the journal contains.
    pub node: String,
}

/// A level, optionally followed by levels for single parts: `info` or `info,konsuld::raft=debug`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogFilter {
    text: String,
}

/// The filter is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{directive}` is not a log level; use off, error, warn, info, debug, trace, or `part=level`")]
pub struct BadFilter {
    pub directive: String,
}

/// Logging cannot be started.
#[derive(Debug, thiserror::Error)]
pub enum TelemetryError {
    #[error("start logging a second time")]
    AlreadyStarted { source: tracing::subscriber::SetGlobalDefaultError },
    #[error(
        "connect to the journal at {}; on hosts without a journal, set log.format to \"json\"",
        journal::SOCKET_PATH
    )]
    ConnectToJournal { source: io::Error },
}

/// The filter could not be replaced.
#[derive(Debug, thiserror::Error)]
#[error("change the log filter; `log.level` takes effect at the next start")]
pub struct FilterReloadError {
    source: reload::Error,
}
/// The relay of this process, if it logs to the journal.
static JOURNAL_WRITER: OnceLock<JournalWriter> = OnceLock::new();
/// Time limit for sending pending lines when the process ends.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

impl FromStr for LogFilter {
    type Err = BadFilter;

    /// Parses a filter. It is stricter than `Targets`, which would treat a misspelled level as the name of a part, and then log
    /// nothing.
    fn from_str(text: &str) -> Result<LogFilter, BadFilter> {
        let bad = |directive: &str| BadFilter { directive: directive.to_owned() };
        for directive in text.split(',').map(str::trim) {
            let (target, level) = directive.rsplit_once('=').unwrap_or(("all", directive));
            if target.trim().is_empty() || !LEVELS.contains(&level.trim()) {
                return Err(bad(directive));
            }
        }
        let _checked: Targets = text.parse().map_err(|_unparsable| bad(text))?;
        Ok(LogFilter { text: text.to_owned() })
    }
}

impl LogFilter {
    /// Returns the filter with limits for openraft, which logs its own steps at `info` and failed attempts at `warn`. konsuld
    /// itself logs the events that are relevant for operators.
    fn targets(&self) -> Targets {
        let directives = || self.text.split(',').map(str::trim);
        // Operators know the parts of this crate as parts of konsuld, so each directive for konsuld is copied for this crate. The
        // operator's own directives come last, and win.
        let for_this_crate = directives()
            .filter(|directive| directive.starts_with("konsuld"))
            .map(|directive| directive.replacen("konsuld", env!("CARGO_CRATE_NAME"), 1));
        let derived: String = for_this_crate.map(|directive| directive + ",").collect();
        let text = derived + &self.text;
        let targets: Targets = text.parse().expect("was parsed when the filter was made");
        let everything_at_info = directives().any(|directive| directive == "info");
        if everything_at_info && !self.text.contains("openraft") {
            return targets.with_target("openraft", LevelFilter::ERROR);
        }
        targets
    }
}

impl fmt::Display for LogFilter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

/// Starts logging. Must be called only once in a process.
pub fn init(config: &LogConfig) -> Result<(), TelemetryError> {
    let (filter, handle) = reload::Layer::new(config.filter.targets());
    let subscriber = Registry::default().with(output_layer(config)?.with_filter(filter));
    tracing::subscriber::set_global_default(subscriber).map_err(|source| TelemetryError::AlreadyStarted { source })?;
    assert!(FILTER_RELOAD_HANDLE.set(handle).is_ok(), "the first subscriber of the process is the only one");
    Ok(())
}

/// Replaces the log filter. Does nothing if the process does not log.
pub fn set_filter(filter: &LogFilter) -> Result<(), FilterReloadError> {
    FILTER_RELOAD_HANDLE
        .get()
        .map_or(Ok(()), |log| log.reload(filter.targets()))
        .map_err(|source| FilterReloadError { source })
}

/// Prints a message to stderr before logging starts. A closed stderr is not an error.
pub fn print_before_logging(text: &str) {
    drop(writeln!(io::stderr(), "konsuld: {text}"));
}

/// Prints the error that ends the process. The journal gives it the priority `err`, by which `konsulctl doctor` finds it.
pub fn print_fatal_error(text: &str) {
    let is_journal = journal::is_stderr_the_journal(io::stderr());
    drop(writeln!(io::stderr(), "{}", fatal_error_lines(text, is_journal)));
}

fn fatal_error_lines(text: &str, is_journal: bool) -> String {
    let priority = if is_journal { "<3>" } else { "" };
    format!("{priority}konsuld: {}", text.replace('\n', &format!("\n{priority}")))
}

/// Waits until the journal has received the logged lines, but not longer than `FLUSH_TIMEOUT`. Called before the process ends.
pub fn flush() {
    if let Some(relay) = JOURNAL_WRITER.get() {
        relay.flush(FLUSH_TIMEOUT);
    }
}

fn output_layer(config: &LogConfig) -> Result<Box<dyn Layer<Registry> + Send + Sync>, TelemetryError> {
    let terminal = io::stderr().is_terminal();
    let is_journal_detected =
        config.format == LogFormat::Auto && !terminal && journal::is_stderr_the_journal(io::stderr());
    let uses_journal = config.format == LogFormat::Journal || is_journal_detected;
    if !uses_journal {
        return Ok(stream_layer(config.format, terminal, io::stderr));
    }
    match JournalLayer::open(&config.node) {
        Ok((journal, relay)) => {
            JOURNAL_WRITER.get_or_init(|| relay);
            Ok(journal.boxed())
        }
        // The journal was only detected and not configured, so stderr is used instead.
        Err(_) if is_journal_detected => Ok(stream_layer(config.format, terminal, io::stderr)),
        Err(source) => Err(TelemetryError::ConnectToJournal { source }),
    }
}

/// Returns a layer that writes to a stream.
fn stream_layer<W>(format: LogFormat, terminal: bool, writer: W) -> Box<dyn Layer<Registry> + Send + Sync>
where
    W: for<'a> lines::MakeWriter<'a> + Send + Sync + 'static,
{
    let json = match format {
        LogFormat::Auto => !terminal,
        LogFormat::Text => false,
        LogFormat::Json | LogFormat::Journal => true,
    };
    let writer = Escaping(writer);
    if json {
        lines::layer().json().flatten_event(true).with_current_span(false).with_writer(writer).boxed()
    } else {
        lines::layer().with_ansi(terminal).with_writer(writer).boxed()
    }
}

/// Logs every panic with its backtrace and aborts the process. If a single task panicked and the process continued, that task would
/// just be missing: a restarted node is better than a partly working one.
pub fn abort_on_panic() {
    std::panic::set_hook(Box::new(|panic| {
        log_panic(panic);
        flush();
        std::process::abort();
    }));
}

fn log_panic(panic: &PanicHookInfo<'_>) {
    let message = match panic.payload().downcast_ref::<String>() {
        Some(text) => text,
        None => panic.payload().downcast_ref::<&str>().copied().unwrap_or("a value that is not text"),
    };
    let location = panic.location().map(ToString::to_string).unwrap_or_default();
    let thread = std::thread::current().name().unwrap_or("unnamed").to_owned();
    let backtrace = Backtrace::force_capture();
    let message_id = events::PANICKED;
    tracing::error!(message_id, message_of_panic = message, location, thread, %backtrace, "panicked; the process aborts");
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;
    use std::os::unix::process::ExitStatusExt;
    use std::process::Command;
    use std::sync::{Arc, Mutex};

    #[derive(Clone, Default)]
    struct CapturedOutput(Arc<Mutex<Vec<u8>>>);

    impl Write for CapturedOutput {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().unwrap().extend_from_slice(bytes);
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    fn capture_log(format: LogFormat, terminal: bool, filter: &str) -> String {
        capture_events(format, terminal, filter, || {
            tracing::info!(term = 7, "leader elected");
            tracing::debug!("too much to tell");
        })
    }

    fn capture_events(format: LogFormat, terminal: bool, filter: &str, log: impl FnOnce()) -> String {
        let sink = CapturedOutput::default();
        let writer = sink.clone();
        let filter: LogFilter = filter.parse().unwrap();
        let subscriber = Registry::default()
            .with(stream_layer(format, terminal, move || writer.clone()).with_filter(filter.targets()));
        tracing::subscriber::with_default(subscriber, log);
        let bytes = sink.0.lock().unwrap().clone();
        String::from_utf8(bytes).unwrap()
    }

    #[test]
    fn each_line_of_a_fatal_error_has_the_priority_err_in_the_journal_only() {
        assert_eq!(fatal_error_lines("a\nb", true), "<3>konsuld: a\n<3>b");
        assert_eq!(fatal_error_lines("a\nb", false), "konsuld: a\nb");
    }

    #[test]
    fn json_lines_carry_fields_at_the_top() {
        let text = capture_log(LogFormat::Auto, false, "info");
        assert_eq!(text.lines().count(), 1, "{text}");
        let line: serde_json::Value = serde_json::from_str(text.trim()).unwrap();
        assert_eq!(line["message"], "leader elected");
        assert_eq!(line["term"], 7);
        assert_eq!(line["level"], "INFO");
        assert_eq!(line["target"], "konsul_replication::telemetry::tests");
    }

    #[test]
    fn characters_that_control_a_terminal_are_escaped_and_json_keeps_their_value() {
        let name = "é\u{7f}\u{9b}31m\\\u{202e}\u{2066}😀";
        let capture = |format| capture_events(format, false, "info", || tracing::info!(%name, "{name}"));
        let json = capture(LogFormat::Json);
        for text in [&json, &capture(LogFormat::Text)] {
            assert!(text.contains('é') && !text.contains(['\u{7f}', '\u{9b}', '\u{202e}', '\u{2066}']), "{text:?}");
        }
        let line: serde_json::Value = serde_json::from_str(&json).unwrap();
        assert_eq!([&line["name"], &line["message"]], [name; 2]);
    }

    #[test]
    fn a_terminal_gets_text_with_colour_and_a_file_without() {
        assert!(capture_log(LogFormat::Auto, true, "info").contains("\u{1b}["));
        let text = capture_log(LogFormat::Text, false, "info");
        assert!(!text.contains('\u{1b}') && text.contains("leader elected term=7"), "{text}");
    }

    #[test]
    fn a_module_may_have_its_own_level() {
        assert_eq!(capture_log(LogFormat::Json, false, "info,konsuld::telemetry=debug").lines().count(), 2);
        assert_eq!(capture_log(LogFormat::Json, false, "info,konsuld::telemetry=warn").lines().count(), 0);
        assert_eq!(capture_log(LogFormat::Json, false, "off,konsuld=info").lines().count(), 1);
        let own = "info,konsul_replication::telemetry=debug,konsuld::telemetry=warn";
        assert_eq!(capture_log(LogFormat::Json, false, own).lines().count(), 2);
        assert_eq!(capture_log(LogFormat::Json, false, "off").lines().count(), 0);
    }

    #[test]
    fn a_misspelt_level_is_refused() {
        for bad in ["infoo", "", "info,", "konsuld=loud", "=info", "info;debug"] {
            let error = bad.parse::<LogFilter>().unwrap_err();
            assert!(error.to_string().contains("not a log level"), "{bad}: {error}");
        }
    }

    /// The child process of `a_panic_in_any_thread_is_logged_and_aborts`.
    fn child_that_panics() {
        let node = "n1".to_owned();
        init(&LogConfig { filter: "info".parse().unwrap(), format: LogFormat::Json, node }).unwrap();
        abort_on_panic();
        std::thread::Builder::new().name("storage".into()).spawn(|| panic!("log has a hole")).unwrap().join().unwrap();
    }

    #[test]
    fn a_panic_in_any_thread_is_logged_and_aborts() {
        if std::env::var_os("IS_CHILD_OF_TEST").is_some() {
            return child_that_panics();
        }
        let output = Command::new(std::env::current_exe().unwrap())
            .args(["--exact", "telemetry::tests::a_panic_in_any_thread_is_logged_and_aborts", "--nocapture"])
            .env("IS_CHILD_OF_TEST", "")
            .output()
            .unwrap();
        let stderr = String::from_utf8(output.stderr).unwrap();
        let line: serde_json::Value = serde_json::from_str(stderr.lines().next().unwrap()).unwrap();
        assert_eq!(line["message"], "panicked; the process aborts");
        assert_eq!(line["message_of_panic"], "log has a hole");
        assert_eq!(line["thread"], "storage");
        assert!(line["location"].as_str().unwrap().contains("telemetry.rs"), "{line}");
        assert_eq!(output.status.signal(), Some(6), "SIGABRT");
    }
}
