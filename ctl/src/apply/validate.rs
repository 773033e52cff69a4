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
use std::{cell::Cell, fmt::Display};

pub(crate) struct ServerSideValidator<'c> {
    context: &'c Context,
    /// Whether the server lacks the routes, as those up to version 0.3 do.
    server_lacks_validation: Cell<bool>,
}

impl<'c> ServerSideValidator<'c> {
    pub(crate) fn new(context: &'c Context) -> Self {
        Self { context, server_lacks_validation: Cell::new(false) }
    }

    /// Fails with the name `what` if the server finds a mistake. Returns `None` if the server cannot check anything.
    pub(crate) async fn validate<T: DeserializeOwned>(
        &self,
        request: &ApiRequest,
        what: impl Display,
    ) -> anyhow::Result<Option<T>> {
        if self.server_lacks_validation.get() {
            return Ok(None);
        }
        match self.context.client.send_allowing_status(request, StatusCode::NOT_FOUND).await {
            Ok(response) if response.status == StatusCode::NOT_FOUND => {
                self.server_lacks_validation.set(true);
                let note =
                    "this server is too old to check files in advance, so `apply` may fail after its first write";
                self.context.output.note(note);
                Ok(None)
            }
            Ok(response) => Ok(Some(response.json().await?)),
            Err(ClientError::ErrorStatus {
                status: StatusCode::BAD_REQUEST | StatusCode::PAYLOAD_TOO_LARGE,
                text,
                ..
            }) => Err(usage_error(format!("{what}: {text}"))),
            Err(error) => Err(error.into()),
        }
    }

    /// Checks the longest key of a directory. A server would also refuse to read it, but without naming the file.
    pub(crate) async fn check_longest_key(&self, directory: &ConfigDirectory) -> anyhow::Result<()> {
        self.check_key_and_value_size(directory.keys.keys().max_by_key(|key| key.len()).map(|key| (key, 0))).await
    }

    /// Checks the largest value that these steps write.
    pub(crate) async fn check_largest_value(&self, steps: &[ApplyStep]) -> anyhow::Result<()> {
        let written = steps.iter().filter_map(|step| match step {
            ApplyStep::Put { key, value, .. } => Some((key, value.bytes.len())),
            ApplyStep::WriteAcl { .. } | ApplyStep::Register { .. } | ApplyStep::Delete { .. } => None,
        });
        self.check_key_and_value_size(written.max_by_key(|(_, bytes)| *bytes)).await
    }

    /// Checks a key and the size of its value, if there is one.
    async fn check_key_and_value_size(&self, written: Option<(&Vec<u8>, usize)>) -> anyhow::Result<()> {
        let Some((key, bytes)) = written else { return Ok(()) };
        let path = Path::new("/v1/internal/validate/key")
            .with_param("key_bytes", &key.len())
            .with_param("value_bytes", &bytes);
        self.validate::<bool>(&ApiRequest::get(path), format!("kv/{}", escape_line(key))).await?;
        Ok(())
    }
}
