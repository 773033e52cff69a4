//! The HTTP client of the object store. It uses the libraries that Konsul already has: hyper, and rustls with ring.
//!
//! Each request has its own connection, because a backup consists of few, large requests. Every request may be sent twice: reads, parts,
//! deletes, and writes whose first outcome the caller can check.

use super::{progress::TransferProgress, xml_element_text};
use crate::client::{connection, tls};
use async_trait::async_trait;
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::{StatusCode, Uri, header::CONTENT_TYPE, http::response::Parts};
use konsul_api::{error::error_and_causes, error::root_cause_text};
use konsul_net::{ProxyRefusal, RequestForm, WebProxy};
use object_store::{
    ClientOptions,
    client::{
        HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpResponseBody, HttpService,
    },
};
use rustls::ClientConfig;
use std::{
    env, io,
    sync::{Arc, OnceLock},
    time::Duration,
};
use tokio::time;

/// Timeout of a connection attempt, for example to the address of instance metadata outside of EC2.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout of one request, including its body and response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(300);
/// Maximum size of a response, larger than any that is requested.
const RESPONSE_BYTES_MAX: usize = 64 << 20;
/// The error codes of S3 with the status 400 that concern the keys or their region.
const KEY_ERROR_CODES: [&str; 6] = [
    "AuthorizationHeaderMalformed",
    "CredentialsNotSupported",
    "ExpiredToken",
    "InvalidToken",
    "InvalidTokenId",
    "TokenRefreshRequired",
];
/// The error codes with the status 403 that other keys would get, too. Ceph sends the first one for a full bucket.
const OTHER_FORBIDDEN_CODES: [&str; 2] = ["QuotaExceeded", "RequestTimeTooSkewed"];

#[derive(Debug, Clone)]
pub(super) struct Connector {
    pub(super) progress: Arc<TransferProgress>,
    /// The address of the instance's metadata. Outside of EC2 nothing answers there, and a retry does not help.
    pub(super) metadata_url: String,
    pub(super) is_metadata_disabled: bool,
    pub(super) proxy: WebProxy,
}

impl Connector {
    /// Returns whether the address is that of the instance's metadata, or of the keys of a container. No proxy can reach them.
    fn is_on_this_machine(&self, uri: &Uri) -> bool {
        let is_link_local =
            uri.host().is_some_and(|host| host.starts_with("169.254.") || host.starts_with("[fd00:ec2:"));
        let of_container = env::var("AWS_CONTAINER_CREDENTIALS_FULL_URI").is_ok_and(|url| *uri == *url);
        is_link_local || of_container || self.is_metadata(uri)
    }

    fn is_metadata(&self, uri: &Uri) -> bool {
        uri.to_string().starts_with(&format!("{}/latest/", self.metadata_url))
    }
}

impl HttpConnector for Connector {
    fn connect(&self, _options: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(HttpTransport { connector: self.clone(), tls: OnceLock::new() }))
    }
}

#[derive(Debug)]
struct HttpTransport {
    connector: Connector,
    /// Created for the first `https` address.
    tls: OnceLock<Arc<ClientConfig>>,
}

#[async_trait]
impl HttpService for HttpTransport {
    /// Sends one request. The result decides whether `object_store` retries it: an error of the kind `Unknown` is final, while an error of
    /// the kind `Request` and a status of 429 or 5xx are retried.
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let uri = request.uri().clone();
        if self.connector.is_metadata_disabled && self.connector.is_metadata(&uri) {
            let why = "there are no keys, and AWS_EC2_METADATA_DISABLED forbids those of the instance";
            return Err(HttpError::new(HttpErrorKind::Unknown, MetadataFailure(why.to_owned())));
        }
        let response = time::timeout(REQUEST_TIMEOUT, self.exchange(request)).await;
        let response = response.unwrap_or_else(|elapsed| Err(HttpError::new(HttpErrorKind::Timeout, elapsed)));
        let host = uri.authority().map_or("", |authority| authority.as_str());
        match response {
            Ok((head, body)) => {
                if let Some(what) = UnsupportedFeature::from_response(head.status, &body) {
                    // Returned as a response, it would be retried, like every status of 500 or above.
                    return Err(HttpError::new(HttpErrorKind::Unknown, what));
                }
                if let Some(refusal) = Refusal::from_response(head.status, &body)
                    && !self.connector.is_on_this_machine(&uri)
                {
                    return Err(HttpError::new(HttpErrorKind::Unknown, refusal));
                }
                if let Some(stalled) = StalledUpload::from_response(head.status, &body) {
                    self.connector.progress.report_retry(host, &stalled.to_string());
                    return Err(HttpError::new(HttpErrorKind::Request, stalled));
                }
                if head.status.is_server_error() || head.status == StatusCode::TOO_MANY_REQUESTS {
                    self.connector.progress.report_retry(host, &format!("answers {}", head.status));
                }
                let body = HttpResponseBody::new(Full::new(body).map_err(|never| match never {}));
                Ok(HttpResponse::from_parts(head, body))
            }
            Err(error) if error.kind() == HttpErrorKind::Unknown => Err(error),
            Err(error) if self.connector.is_metadata(&uri) => {
                Err(HttpError::new(HttpErrorKind::Unknown, MetadataFailure(root_cause_text(&error))))
            }
            Err(error) => {
                self.connector.progress.report_retry(host, &root_cause_text(&error));
                // An error of this kind is retried for every method.
                Err(HttpError::new(HttpErrorKind::Request, error))
            }
        }
    }
}

/// A response that other keys may change. S3 answers 400 to expired ones, and names no reason in the response to `HEAD`.
#[derive(Debug, thiserror::Error)]
#[error("the store answers {status}{}{body}", if body.is_empty() { "" } else { ": " })]
pub(super) struct Refusal {
    status: StatusCode,
    body: String,
}

impl Refusal {
    fn from_response(status: StatusCode, body: &[u8]) -> Option<Self> {
        let body = String::from_utf8_lossy(body).into_owned();
        let code = xml_element_text(&body, "Code");
        let is_refusal = match status {
            StatusCode::BAD_REQUEST => body.is_empty() || code.is_some_and(|code| KEY_ERROR_CODES.contains(&code)),
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => {
                code.is_none_or(|code| !OTHER_FORBIDDEN_CODES.contains(&code))
            }
            _ => false,
        };
        is_refusal.then_some(Self { status, body })
    }
}

/// The store has given up waiting for the body of a request. Amazon's SDKs repeat such a request.
#[derive(Debug, thiserror::Error)]
#[error("the store has not received the whole request in time")]
struct StalledUpload;

impl StalledUpload {
    fn from_response(status: StatusCode, body: &[u8]) -> Option<Self> {
        if status != StatusCode::BAD_REQUEST {
            return None;
        }
        let body = String::from_utf8_lossy(body);
        matches!(xml_element_text(&body, "Code"), Some("RequestTimeout" | "IncompleteBody")).then_some(Self)
    }
}

/// The instance's metadata service, the last source of keys, cannot be used.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct MetadataFailure(String);

/// The server does not support a feature that the request uses, so a retry is useless.
#[derive(Debug, thiserror::Error)]
#[error("the server does not support this request: {message}")]
pub(super) struct UnsupportedFeature {
    /// Whether the server rejects the checksum.
    pub(super) is_checksum: bool,
    message: String,
}

impl UnsupportedFeature {
    fn from_response(status: StatusCode, body: &[u8]) -> Option<Self> {
        let message = String::from_utf8_lossy(body).into_owned();
        let is_checksum = message.contains("x-amz-checksum");
        let is_unknown = status == StatusCode::NOT_IMPLEMENTED
            || (status == StatusCode::BAD_REQUEST && is_checksum && message.contains("nsupported header"));
        is_unknown.then_some(Self { is_checksum, message })
    }

    /// Returns the cause of an error of the object store, if it is this one.
    pub(super) fn find_in(error: &object_store::Error) -> Option<&Self> {
        error_and_causes(error).find_map(|error| error.downcast_ref())
    }
}

impl HttpTransport {
    /// Sends the request on a new connection, directly or through the proxy, and reads the whole response.
    async fn exchange(&self, request: HttpRequest) -> Result<(Parts, Bytes), HttpError> {
        let broken = |error: hyper::Error| HttpError::new(HttpErrorKind::Interrupted, error);
        let direct = WebProxy::default();
        let proxy = if self.connector.is_on_this_machine(request.uri()) { &direct } else { &self.connector.proxy };
        let stream = connection::connect_external(request.uri(), proxy, CONNECT_TIMEOUT, || self.tls()).await;
        let (stream, form) = stream.map_err(|error| match error.downcast::<io::Error>() {
            Ok(error) => match error.downcast::<ProxyRefusal>() {
                Ok(refusal) if refusal.is_temporary() => HttpError::new(HttpErrorKind::Connect, refusal),
                Ok(refusal) => HttpError::new(HttpErrorKind::Unknown, refusal),
                Err(error) => HttpError::new(HttpErrorKind::Connect, error),
            },
            Err(error) => HttpError::new_boxed(HttpErrorKind::Unknown, error.into()),
        })?;
        let request = form.apply(request).map_err(|error| HttpError::new(HttpErrorKind::Unknown, error))?;
        let (mut sender, _driver) = connection::start_http(stream).await.map_err(broken)?;
        let (head, body) = sender.send_request(request).await.map_err(broken)?.into_parts();
        // A store sends no web pages, so such a refusal comes from the proxy.
        let is_page = head.headers.get(CONTENT_TYPE).is_some_and(|kind| kind.as_bytes().starts_with(b"text/html"));
        let is_refusal = head.status == StatusCode::PROXY_AUTHENTICATION_REQUIRED
            || (is_page && head.status == StatusCode::FORBIDDEN);
        if is_refusal && matches!(form, RequestForm::Absolute { .. }) {
            return Err(HttpError::new(HttpErrorKind::Unknown, ProxyRefusal(head.status)));
        }
        let body = Limited::new(body, RESPONSE_BYTES_MAX).collect().await;
        let body = body.map_err(|error| HttpError::new_boxed(HttpErrorKind::Interrupted, error))?.to_bytes();
        Ok((head, body))
    }

    /// Returns the TLS configuration, which trusts the CAs of this system.
    fn tls(&self) -> Result<Arc<ClientConfig>, String> {
        if let Some(tls) = self.tls.get() {
            return Ok(tls.clone());
        }
        let config = tls::config_for_external_servers()?;
        Ok(self.tls.get_or_init(|| config).clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_errors_about_the_keys_count_as_rejected_keys() {
        for (status, code, is_about_keys, is_repeated) in [
            (400, "ExpiredToken", true, false),
            (400, "", true, false),
            (403, "SignatureDoesNotMatch", true, false),
            (403, "", true, false),
            (400, "RequestTimeout", false, true),
            (400, "EntityTooLarge", false, false),
            (403, "QuotaExceeded", false, false),
            (403, "RequestTimeTooSkewed", false, false),
            (404, "NoSuchBucket", false, false),
        ] {
            let status = StatusCode::from_u16(status).unwrap();
            let body = if code.is_empty() { String::new() } else { format!("<Error><Code>{code}</Code></Error>") };
            assert_eq!(Refusal::from_response(status, body.as_bytes()).is_some(), is_about_keys, "{status} {code}");
            assert_eq!(StalledUpload::from_response(status, body.as_bytes()).is_some(), is_repeated, "{code}");
        }
    }
}
