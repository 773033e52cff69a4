//! Requests log segments from a node.

use crate::{
    client::{ApiRequest, path::Path},
    context::Context,
    exit::precondition_error,
    file::ScratchFile,
    format::duration,
};
use anyhow::Context as _;
use konsul_api::archive::{SEGMENT_INFO_HEADER, SegmentInfo};
use std::time::Duration;

/// Maximum time until a node closes a segment.
const SEGMENT_INTERVAL_MAX: Duration = Duration::from_secs(60);

/// A position in the log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct LogCursor {
    pub(crate) index: u64,
    /// Number of forced recoveries of the cluster up to this position.
    pub(crate) epoch: u32,
    /// The id of the preceding segment. Empty if there is none.
    pub(crate) previous_segment_id: String,
}

/// The response of the node.
pub(crate) enum FetchOutcome {
    Segment(Box<SegmentInfo>, ScratchFile),
    /// No entries were written after the position.
    UpToDate,
    /// The node no longer has these entries, or the cluster was recovered by force in the meantime.
    EntriesGone,
}

impl LogCursor {
    pub(crate) fn after(facts: &SegmentInfo) -> Self {
        Self { index: facts.last, epoch: facts.epoch, previous_segment_id: facts.id.clone() }
    }

    /// Requests the segment after this position. `archived_index` is the last entry that was written to the destination, for the metrics; 0
    /// reports none.
    pub(crate) async fn fetch_next(
        &self,
        archived_index: u64,
        every: Duration,
        context: &Context,
    ) -> anyhow::Result<FetchOutcome> {
        let every = every.min(SEGMENT_INTERVAL_MAX);
        let path = Path::new("/v1/cluster/log")
            .with_param("after", &self.index)
            .with_param("epoch", &self.epoch)
            .with_param("previous", &self.previous_segment_id)
            .with_param("kept", &archived_index)
            .with_param("every", &duration::to_query_value(every));
        let mut response = context.client.send(&ApiRequest::get(path).extend_timeout(every * 3)).await?;
        match response.status.as_u16() {
            404 => return Ok(FetchOutcome::EntriesGone),
            409 => {
                let error = response.into_error().await;
                return Err(precondition_error(error.to_string()));
            }
            _ if !response.status.is_success() => return Err(response.into_error().await.into()),
            _ => {}
        }
        let Some(reported) = response.header(SEGMENT_INFO_HEADER).map(str::to_owned) else {
            response.bytes().await?;
            return Ok(FetchOutcome::UpToDate);
        };
        let facts: SegmentInfo =
            serde_json::from_str(&reported).context("the response names a segment in an unknown form")?;
        let mut file = ScratchFile::create()?;
        while let Some(chunk) = response.chunk().await? {
            file.write(&chunk)?;
        }
        Ok(FetchOutcome::Segment(Box::new(facts), file))
    }
}
