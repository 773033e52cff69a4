//! Requests log segments from a node.

use crate::{client::ApiRequest, context::Context, duration, exit::unmet, file::Scratch, path::Path};
use anyhow::Context as _;
use konsul_api::archive::{SEGMENT_HEADER, SegmentInfo};
use std::time::Duration;

/// Maximum time until a node closes a segment.
const EVERY_MAX: Duration = Duration::from_secs(60);

/// A position in the log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Position {
    pub(crate) index: u64,
    /// Number of forced recoveries of the cluster up to this position.
    pub(crate) epoch: u32,
    /// The id of the preceding segment. Empty if there is none.
    pub(crate) previous: String,
}

/// The response of the node.
pub(crate) enum Next {
    Segment(Box<SegmentInfo>, Scratch),
    /// No entries were written after the position.
    Nothing,
    /// The node no longer has these entries, or the cluster was recovered by force in the meantime.
    Gone,
}

impl Position {
    pub(crate) fn behind(facts: &SegmentInfo) -> Self {
        Self { index: facts.last, epoch: facts.epoch, previous: facts.id.clone() }
    }

    /// Requests the segment after this position. `kept` is the last entry that was written to the destination, for the metrics; 0 reports
    /// none.
    pub(crate) async fn next(&self, kept: u64, every: Duration, context: &Context) -> anyhow::Result<Next> {
        let every = every.min(EVERY_MAX);
        let path = Path::new("/v1/cluster/log")
            .with("after", &self.index)
            .with("epoch", &self.epoch)
            .with("previous", &self.previous)
            .with("kept", &kept)
            .with("every", &duration::query(every));
        let mut answer = context.client.send(&ApiRequest::get(path).patient(every * 3)).await?;
        match answer.status.as_u16() {
            404 => return Ok(Next::Gone),
            409 => {
                let error = answer.into_error().await;
                return Err(unmet(error.to_string()));
            }
            _ if !answer.status.is_success() => return Err(answer.into_error().await.into()),
            _ => {}
        }
        let Some(told) = answer.header(SEGMENT_HEADER).map(str::to_owned) else {
            answer.bytes().await?;
            return Ok(Next::Nothing);
        };
        let facts: SegmentInfo =
            serde_json::from_str(&told).context("the response names a segment in an unknown form")?;
        let mut file = Scratch::create()?;
        while let Some(chunk) = answer.chunk().await? {
            file.write(&chunk)?;
        }
        Ok(Next::Segment(Box::new(facts), file))
    }
}
