//! Counts configuration and certificate files that were read again while the node runs.

use super::{TwoLabels, label, register_default};
use prometheus_client::metrics::{counter::Counter, family::Family};
use prometheus_client::registry::Registry;

/// Counts configuration and certificate files that were read again while the node runs.
#[derive(Debug, Clone, Default)]
pub struct ReloadMetrics {
    reloads: Family<TwoLabels, Counter>,
}

label! {
    /// The kind of file.
    pub enum ReloadedPart {
        Configuration => "configuration",
        Certificates => "certificates",
    }
}

impl ReloadMetrics {
    #[rustfmt::skip]
    pub(super) fn new(registry: &mut Registry) -> ReloadMetrics {
        let reloads: Family<TwoLabels, Counter> = register_default(registry, "reloads", "Reloads of configuration and certificate files; a rise of refused means that the new files have a mistake and the old ones stay in use");
        for part in ReloadedPart::ALL {
            // From the start: a series that appears with its first refusal hides that refusal from `rate`.
            for result in ["ok", "refused"] {
                drop(reloads.get_or_create(&[("of", part.word()), ("result", result)]));
            }
        }
        ReloadMetrics { reloads }
    }

    /// Something was read again.
    pub fn count_reload(&self, part: ReloadedPart, ok: bool) {
        let result = if ok { "ok" } else { "refused" };
        self.reloads.get_or_create(&[("of", part.word()), ("result", result)]).inc();
    }
}
