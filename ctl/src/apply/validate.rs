//! Lets the server check what is to be written, with the parsers and limits that it uses for writes.

use super::{directory::ConfigDirectory, plan::ApplyStep};
use crate::{
    client::{ApiRequest, ClientError, path::Path},
    context::Context,
    exit::usage_error,
    output::difference::escape_line,
};
use hyper::StatusCode;
use serde::de::DeserializeOwned;
use std::fmt::Display;

/// Fails with the name `what` if the server finds a mistake.
pub(super) async fn validate<T: DeserializeOwned>(
    request: &ApiRequest,
    what: impl Display,
    context: &Context,
) -> anyhow::Result<T> {
    match context.client.send_for_json(request).await {
        Err(ClientError::ErrorStatus {
            status: StatusCode::BAD_REQUEST | StatusCode::PAYLOAD_TOO_LARGE, text, ..
        }) => Err(usage_error(format!("{what}: {text}"))),
        response => Ok(response?),
    }
}

/// Checks the longest key of a directory. A server would also refuse to read it, but without naming the file.
pub(super) async fn check_longest_key(directory: &ConfigDirectory, context: &Context) -> anyhow::Result<()> {
    check_key_and_value_size(directory.keys.keys().max_by_key(|key| key.len()).map(|key| (key, 0)), context).await
}

/// Checks the largest value that these steps write.
pub(super) async fn check_largest_value(steps: &[ApplyStep], context: &Context) -> anyhow::Result<()> {
    let written = steps.iter().filter_map(|step| match step {
        ApplyStep::Put { key, value, .. } => Some((key, value.bytes.len())),
        ApplyStep::WriteAcl { .. } | ApplyStep::Register { .. } | ApplyStep::Delete { .. } => None,
    });
    check_key_and_value_size(written.max_by_key(|(_, bytes)| *bytes), context).await
}

/// Checks a key and the size of its value, if there is one.
async fn check_key_and_value_size(written: Option<(&Vec<u8>, usize)>, context: &Context) -> anyhow::Result<()> {
    let Some((key, bytes)) = written else { return Ok(()) };
    let path =
        Path::new("/v1/internal/validate/key").with_param("key_bytes", &key.len()).with_param("value_bytes", &bytes);
    validate::<bool>(&ApiRequest::get(path), format!("kv/{}", escape_line(key)), context).await?;
    Ok(())
}
