//! Reads the headers and the body of a response, and returns its connection to the client.

use super::{Client, ClientError, Connection, RequestInfo};
use bytes::Bytes;
use futures_util::TryStreamExt as _;
use http_body_util::BodyDataStream;
use hyper::{StatusCode, body::Incoming, header};
use konsul_api::{cluster::ErrorResponse, error::root_cause_text, error_reason::ErrorReason, headers, sync::lock};
use serde::de::DeserializeOwned;
use std::time::SystemTime;
use tokio::time;

/// A response whose body has not been read yet.
pub(crate) struct ApiResponse<'a> {
    pub(crate) status: StatusCode,
    pub(crate) call: RequestInfo,
    pub(super) head: hyper::http::response::Parts,
    pub(super) body: BodyDataStream<Incoming>,
    pub(super) connection: Connection,
    pub(super) client: &'a Client,
}

impl ApiResponse<'_> {
    /// Returns the index for the next blocking query.
    pub(crate) fn index(&self) -> Option<u64> {
        self.head.headers.get(headers::INDEX)?.to_str().ok()?.parse().ok()
    }

    /// Returns a header of the response.
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.head.headers.get(name)?.to_str().ok()
    }

    /// Returns whether the response omits entries that the client's token may not read.
    pub(crate) fn is_acl_filtered(&self) -> bool {
        self.header(headers::FILTERED_BY_ACLS) == Some("true")
    }

    /// Fails if the response omits entries that the client's token may not read. For commands that act on missing entries.
    pub(crate) fn require_unfiltered(self) -> Result<Self, ClientError> {
        if self.is_acl_filtered() {
            return Err(ClientError::AclFiltered(self.call));
        }
        Ok(self)
    }

    /// Returns the server's time, in whole seconds.
    pub(crate) fn date(&self) -> Option<SystemTime> {
        httpdate::parse_http_date(self.head.headers.get(header::DATE)?.to_str().ok()?).ok()
    }

    /// Returns the length of the body, if the server announced it.
    pub(crate) fn length(&self) -> Option<u64> {
        self.head.headers.get(header::CONTENT_LENGTH)?.to_str().ok()?.parse().ok()
    }

    /// Returns the next piece of the body, or `None` at its end.
    pub(crate) async fn chunk(&mut self) -> Result<Option<Bytes>, ClientError> {
        match time::timeout(self.client.timeout, self.body.try_next()).await {
            Err(_) => Err(ClientError::Timeout { call: self.call.clone(), waited: self.client.timeout }),
            Ok(chunk) => {
                chunk.map_err(|e| ClientError::ConnectionLost { call: self.call.clone(), reason: root_cause_text(&e) })
            }
        }
    }

    /// Reads the whole body.
    pub(crate) async fn bytes(mut self) -> Result<Vec<u8>, ClientError> {
        let mut all = Vec::new();
        while let Some(chunk) = self.chunk().await? {
            all.extend_from_slice(&chunk);
        }
        lock(&self.client.idle_connections).push(self.connection);
        Ok(all)
    }

    /// Reads and decodes the whole body.
    pub(crate) async fn json<T: DeserializeOwned>(self) -> Result<T, ClientError> {
        let call = self.call.clone();
        let bytes = self.bytes().await?;
        serde_json::from_slice(&bytes).map_err(|source| ClientError::Decode { call, source })
    }

    /// Reads and decodes a list. Status 404 means an empty one.
    pub(crate) async fn list<T: DeserializeOwned>(self) -> Result<Vec<T>, ClientError> {
        if self.status == StatusCode::NOT_FOUND {
            self.bytes().await?;
            return Ok(Vec::new());
        }
        self.json().await
    }

    /// Reads and decodes a body that may describe a refusal. Also returns the reason of that refusal, given the message in the body.
    pub(crate) async fn json_with_reason<T: DeserializeOwned>(
        self,
        message_of: impl Fn(&T) -> Option<&str>,
    ) -> Result<(T, Option<ErrorReason>), ClientError> {
        let status = self.status.as_u16();
        let reason_header = self.header(headers::REASON).map(str::to_owned);
        let body = self.json().await?;
        let reason = ErrorReason::of_response(status, reason_header.as_deref(), message_of(&body).unwrap_or_default());
        Ok((body, reason))
    }

    /// Turns the response into an error with the server's message.
    pub(crate) async fn into_error(self) -> ClientError {
        let call = self.call.clone();
        let status = self.status;
        let client = self.client;
        let server_index = self.connection.server_index;
        let location = self.header(header::LOCATION.as_str()).map(str::to_owned);
        let reason_header = self.header(headers::REASON).map(str::to_owned);
        let missing_permission = self.header(headers::MISSING_PERMISSION).map(str::to_owned);
        let bytes = match self.bytes().await {
            Ok(bytes) => bytes,
            Err(e) => return e,
        };
        let mut message = match serde_json::from_slice(&bytes) {
            Ok(ErrorResponse { error }) => error,
            Err(_) if status == StatusCode::NOT_FOUND && client.is_consul(server_index).await => {
                return ClientError::ServerIsConsul {
                    server: call.server,
                    address_source: client.source,
                    is_write_withheld: false,
                };
            }
            Err(_) => String::from_utf8_lossy(&bytes).trim().to_owned(),
        };
        if message.is_empty()
            && let Some(location) = location
        {
            message = format!("it moved to {location}");
        }
        let reason = ErrorReason::of_response(status.as_u16(), reason_header.as_deref(), &message);
        let text = with_access_hint(message, reason, missing_permission.as_deref());
        ClientError::ErrorStatus { call, status, reason, text }
    }
}

/// Adds the next step to the message of a server that has refused the client's token.
fn with_access_hint(message: String, reason: Option<ErrorReason>, missing_permission: Option<&str>) -> String {
    const PERMISSION_REMEDY: &str = "use sudo on a server, or set KONSUL_HTTP_TOKEN to a token with this permission";
    if reason == Some(ErrorReason::UnknownToken) {
        return format!("{message}: {} is unknown, or it has expired", super::bearer::describe_token());
    }
    let Some(permission) = missing_permission else { return message };
    if reason == Some(ErrorReason::LinkPolicy) {
        format!("{message}; allow it on a server of that datacenter with `konsulctl cluster link-policy`")
    } else if reason == Some(ErrorReason::MissingPermission) || message.contains(permission) {
        format!("{message}; {PERMISSION_REMEDY}")
    } else {
        // Some refusals name it only in the header.
        format!("{message}: this needs {permission}; {PERMISSION_REMEDY}")
    }
}
