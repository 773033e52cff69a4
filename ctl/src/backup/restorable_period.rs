//! Keeps the period that the weekly test has reported true while retention removes its beginning.

use super::{
    destination::{
        history::History,
        listing::{self, StoredArchive, StoredSegment},
        location::BackupLocation,
    },
    job_assignment, report,
};
use crate::context::Context;
use konsul_api::{archive::RestorablePeriod, cluster::ClusterStatus, time::rfc3339};

/// Reports the later beginning of the period, if files have been removed since the test. A failure only causes a warning.
pub(crate) async fn report_if_shortened(destination: &BackupLocation, history: &History, context: &Context) {
    if let Err(error) = Box::pin(try_report(destination, history, context)).await {
        context.output.warn(&format!("Note: the restorable period in `snapshot status` may be outdated: {error:#}"));
    }
}

async fn try_report(destination: &BackupLocation, history: &History, context: &Context) -> anyhow::Result<()> {
    if destination.holds_only_extra_copies() {
        return Ok(());
    }
    let status: ClusterStatus = context.client.get("/v1/cluster/status").await?;
    let reports = report::local_status(context).await?;
    let Some(tested) = job_assignment::tested_period(&reports, &status.node.name, destination) else { return Ok(()) };
    let (archives, segments) = listing::of_history(destination, history, context.output).await?;
    match shortened(tested, &archives, &segments) {
        Some(period) => report::send_period(period, destination, context).await,
        None => Ok(()),
    }
}

/// Returns the rest of the period, unless it is complete. Only the beginning of the log counts, because a later gap is damage that the
/// weekly test has to report.
fn shortened(
    tested: &RestorablePeriod,
    archives: &[StoredArchive],
    segments: &[StoredSegment],
) -> Option<RestorablePeriod> {
    let log_start = segments.iter().map(|segment| segment.first.saturating_sub(1)).min().unwrap_or(0);
    let usable = archives.iter().filter(|archive| archive.index >= tested.from_index.max(log_start));
    let first = usable.min_by_key(|archive| archive.index)?;
    if first.index == tested.from_index {
        return None;
    }
    let from = rfc3339(first.created_ms());
    Some(RestorablePeriod { until: tested.until.as_str().max(&from).to_owned(), from, from_index: first.index })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_period_begins_with_the_first_archive_that_still_has_its_log() {
        let tested = RestorablePeriod { from: String::new(), from_index: 10, until: "2026-12-31T00:00:00Z".to_owned() };
        for (archives, segments, expected) in [
            (&[10, 20, 30][..], &[11, 21, 31][..], None),
            (&[20, 30], &[11, 21, 31], Some(20)),
            (&[10, 20, 30], &[21, 31], Some(20)),
            (&[10, 20, 30], &[25, 31], Some(30)),
            (&[10, 20, 30], &[11, 31], None),
        ] {
            let archives = archives.iter().map(|index| format!("c/e0/base/{index}-20261220T140000Z-1b.kbs"));
            let segments = segments.iter().map(|first| format!("c/e0/log/{first}-{first}-20261220T140000Z-1b.kls"));
            let files = archives.chain(segments).map(|name| (name, 1)).collect();
            let (archives, segments) = listing::parse_and_sort(&BackupLocation::Path("b".into()), files);
            assert_eq!(shortened(&tested, &archives, &segments).map(|period| period.from_index), expected);
        }
    }
}
