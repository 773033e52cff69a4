//! Sends the notes and errors of a service to the journal with priorities and fields, so that `journalctl -p err` finds its failures.

use std::{env, io, sync::OnceLock};
use tracing::Level;
use tracing_subscriber::{filter::Targets, layer::SubscriberExt as _};

static CONNECTED: OnceLock<()> = OnceLock::new();

/// Connects to the journal if standard error leads there. Each entry gets the field `KONSUL_JOB` with this value.
pub(crate) fn connect(job: &str) {
    if !is_stderr_the_journal() {
        return;
    }
    // Without the socket of the journal, the lines still reach it through standard error.
    let Ok(layer) = tracing_journald::layer() else { return };
    let layer = layer.with_custom_fields([("KONSUL_JOB", job)]);
    // Libraries log requests, which may contain secrets.
    let targets = Targets::new().with_target(env!("CARGO_CRATE_NAME"), Level::INFO);
    if tracing::subscriber::set_global_default(tracing_subscriber::registry().with(targets).with(layer)).is_ok() {
        CONNECTED.get_or_init(|| ());
    }
}

pub(crate) fn is_connected() -> bool {
    CONNECTED.get().is_some()
}

/// A child of a service inherits the variable, even if its standard error is redirected.
fn is_stderr_the_journal() -> bool {
    let stream = rustix::fs::fstat(io::stderr()).map(|stat| format!("{}:{}", stat.st_dev, stat.st_ino));
    env::var("JOURNAL_STREAM").is_ok_and(|named| stream == Ok(named))
}
