//! Writes many keys with few requests. A write can depend on the last change of its key.

use crate::{
    client::{ApiRequest, path::Path},
    context::Context,
};
use anyhow::bail;
use hyper::StatusCode;
use konsul_api::{
    batch::{BatchOp, BatchRequest, BatchResponse},
    error_reason::ErrorReason,
    text_formats::refusal,
};
use serde::Deserialize;
use std::iter::Peekable;

/// Maximum number of written keys, and of bytes in keys and values, in one request. In base64, they are still below the server's limit.
pub(crate) const BATCH_WRITES_MAX: usize = 512;
const BATCH_BYTES_MAX: usize = 360 * 1024;
/// Size of a write in JSON without its key and value.
const WRITE_OVERHEAD_BYTES: usize = 64;
/// Maximum number of deletions in one request, whose values `kv undo` puts back together.
const BATCH_DELETES_MAX: usize = 4096;

/// A write or deletion of a key.
pub(crate) struct KeyWrite {
    pub(crate) key: Vec<u8>,
    /// The value and its flags; `None` deletes the key.
    pub(crate) value_and_flags: Option<(Vec<u8>, u64)>,
    /// The index that its last change must have; 0: the key must not exist. `None`: it is written in any case.
    pub(crate) index: Option<u64>,
}

impl KeyWrite {
    pub(crate) fn size_bytes(&self) -> usize {
        self.key.len() + self.value_and_flags.as_ref().map_or(0, |(bytes, _)| WRITE_OVERHEAD_BYTES + bytes.len())
    }

    /// Returns whether the key can be part of a batch. A batch is JSON, which holds only text.
    pub(crate) fn has_utf8_key(&self) -> bool {
        std::str::from_utf8(&self.key).is_ok()
    }
}

/// The response: whether the only key was written, the results of a batch, or the reason why the server refuses it.
#[derive(Deserialize)]
#[serde(untagged)]
pub(crate) enum WriteResponse {
    One(bool),
    Made(BatchResponse),
    Refused { error: String },
}

/// Divides writes into requests with up to `written_max` keys, or more if all of them are deleted. A key that is not text, or has a large value, is alone. An error of
/// `writes` replaces the request that it would belong to.
pub(crate) fn split_into_batches(
    writes: impl IntoIterator<Item = anyhow::Result<KeyWrite>>,
    written_max: usize,
) -> impl Iterator<Item = anyhow::Result<Vec<KeyWrite>>> {
    let mut writes = writes.into_iter().peekable();
    std::iter::from_fn(move || next_batch(&mut writes, written_max).transpose())
}

/// Takes the writes of one request. Returns `None` if none is left.
fn next_batch(
    writes: &mut Peekable<impl Iterator<Item = anyhow::Result<KeyWrite>>>,
    written_max: usize,
) -> anyhow::Result<Option<Vec<KeyWrite>>> {
    let mut batch = Batch::default();
    while let Some(write) = writes.next_if(|next| match next {
        Ok(next) => batch.has_space_for(next, written_max),
        Err(_) => true,
    }) {
        batch.push(write?);
    }
    Ok(if batch.writes.is_empty() { None } else { Some(batch.writes) })
}

/// The writes of one request, while they are collected.
#[derive(Default)]
struct Batch {
    writes: Vec<KeyWrite>,
    bytes: usize,
    has_value: bool,
}

impl Batch {
    fn has_space_for(&self, next: &KeyWrite, written_max: usize) -> bool {
        let Some(last) = self.writes.last() else { return true };
        let count_max = if self.has_value || next.value_and_flags.is_some() { written_max } else { BATCH_DELETES_MAX };
        last.has_utf8_key()
            && next.has_utf8_key()
            && self.writes.len() < count_max
            && self.bytes + next.size_bytes() <= BATCH_BYTES_MAX
    }

    fn push(&mut self, write: KeyWrite) {
        self.bytes += write.size_bytes();
        self.has_value |= write.value_and_flags.is_some();
        self.writes.push(write);
    }
}

impl WriteResponse {
    /// Returns the number of writes that applied.
    pub(crate) fn applied_count(self) -> anyhow::Result<usize> {
        match self {
            WriteResponse::One(is_written) => Ok(usize::from(is_written)),
            WriteResponse::Made(response) if response.applied => {
                Ok(response.results.into_iter().filter(|written| *written).count())
            }
            WriteResponse::Made(_) => Ok(0),
            WriteResponse::Refused { error } => bail!(error),
        }
    }

    fn refusal_message(&self) -> Option<&str> {
        let WriteResponse::Refused { error } = self else { return None };
        Some(error)
    }
}

/// Returns whether this is a request of its own: a single value may be larger than a batch, and all keys of a batch are text.
fn needs_own_request(batch: &[KeyWrite]) -> bool {
    matches!(batch, [only] if only.value_and_flags.is_some() || !only.has_utf8_key())
}

/// Returns the request for these writes. With `is_atomic`, it is all or none. Nothing is deleted that `kv undo` could not put back.
pub(crate) fn batch_request(mut batch: Vec<KeyWrite>, is_atomic: bool) -> anyhow::Result<ApiRequest> {
    if needs_own_request(&batch) {
        let write = batch.remove(0);
        let path = Path::kv(&write.key).with_optional_param("cas", write.index);
        return Ok(match write.value_and_flags {
            Some((bytes, flags)) => ApiRequest::put(path.with_param("flags", &flags)).bytes(bytes),
            None => ApiRequest::delete(path.with_flag("undoable", true)),
        });
    }
    let has_deletion = batch.iter().any(|write| write.value_and_flags.is_none());
    // Deletions come first. The server checks that the history has space for the deleted values, so no replaced value may precede them.
    batch.sort_by_key(|write| write.value_and_flags.is_some());
    let ops = batch.into_iter().map(batch_op).collect::<anyhow::Result<Vec<BatchOp>>>()?;
    ApiRequest::put(Path::new("/v1/batch").with_flag("undoable", has_deletion))
        .json(&BatchRequest { atomic: is_atomic, ops })
}

fn batch_op(KeyWrite { key, value_and_flags, index }: KeyWrite) -> anyhow::Result<BatchOp> {
    let key = String::from_utf8(key)?;
    Ok(match (value_and_flags, index) {
        (Some((value, flags)), Some(index)) => BatchOp::Cas { key, value, flags, index },
        (Some((value, flags)), None) => BatchOp::Set { key, value, flags },
        (None, Some(index)) => BatchOp::DeleteCas { key, index },
        (None, None) => BatchOp::Delete { key },
    })
}

/// Sends one of these batches, and returns the number of writes that applied.
pub(crate) async fn send(batch: Vec<KeyWrite>, is_atomic: bool, context: &Context) -> anyhow::Result<usize> {
    // The body of a batch's 409 response is read below. A single write accepts no error status.
    let allowed_status = if needs_own_request(&batch) { StatusCode::OK } else { StatusCode::CONFLICT };
    let response = context.client.send_allowing_status(&batch_request(batch, is_atomic)?, allowed_status).await?;
    let (outcome, reason) = response.json_with_reason(WriteResponse::refusal_message).await?;
    if reason == Some(ErrorReason::NotUndoable) {
        let why = refusal::undo_obstacle(outcome.refusal_message().unwrap_or_default());
        bail!(
            "`konsulctl kv undo` could not restore the deleted keys: {why}; run this again in some minutes, or delete them with \
             `konsulctl kv delete`"
        );
    }
    outcome.applied_count()
}
