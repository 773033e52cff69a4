//! Sends a message to a webhook, or by sendmail.

use super::{
    message::Message,
    settings::{Receiver, Settings},
};
use crate::{
    client::{connection, tls},
    host::child::Child,
};
use anyhow::{Context as _, bail};
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::{
    Request, Uri,
    header::{CONTENT_TYPE, HeaderMap, LOCATION, RETRY_AFTER, USER_AGENT},
};
use konsul_net::WebProxy;
use std::{
    io::Write as _,
    process::{Command, Stdio},
    time::{Duration, Instant, SystemTime},
};
use tokio::time::{timeout, timeout_at};

/// Time limit of one attempt. It is long, because a receiver may accept a message and answer late, and would then get the message again.
pub(super) const SEND_TIMEOUT: Duration = Duration::from_secs(60);
/// Pauses after the first and after many failed attempts.
const RETRY_DELAY_MIN: Duration = Duration::from_secs(5);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(300);
/// The longest pause that a receiver can ask for.
const RETRY_AFTER_DELAY_MAX: Duration = Duration::from_secs(3_600);
/// Timeout for the text of a response after its status.
const BODY_TIMEOUT: Duration = Duration::from_secs(2);
const RESPONSE_BYTES_MAX: usize = 64 << 10;
/// The most characters of a response that are printed.
const PRINTED_RESPONSE_CHARS_MAX: usize = 200;
/// Shorter parts of an address are no secret.
const SECRET_CHARS_MIN: usize = 6;

/// The reason why an attempt failed, if the next one is not made after the usual pause.
#[derive(Debug, thiserror::Error)]
enum DeliveryFailure {
    /// The receiver may accept a shorter message. Some also answer like this while their webhook is deleted or switched off.
    #[error("{0}")]
    Rejected(String),
    /// The receiver asks for a pause.
    #[error("{response}")]
    Busy { response: String, requested_delay: Duration },
    /// The receiver has taken the message, and does not answer.
    #[error("the message was sent, but there was no response within {SEND_TIMEOUT:?}")]
    NoResponse,
}

/// The last attempt to send, if it failed, and the pause until the next one.
#[derive(Debug, Default)]
pub(super) struct RetryState(Option<FailedAttempt>);

#[derive(Debug)]
struct FailedAttempt {
    failed_at: Instant,
    retry_delay: Duration,
    error: String,
}

impl RetryState {
    /// Returns the error of the last attempt while its pause lasts.
    pub(super) fn error_during_backoff(&self, now: Instant) -> Option<&str> {
        let failed = self.0.as_ref().filter(|failed| now.duration_since(failed.failed_at) < failed.retry_delay)?;
        Some(&failed.error)
    }

    /// Records a failed attempt, which begins a pause. That doubles each time up to a limit, and is at least as long as the receiver
    /// requests. No message is given up, because no response proves that the receiver will never accept it.
    pub(super) fn record_failure(&mut self, now: Instant, error: &anyhow::Error) {
        let mut retry_delay =
            self.0.as_ref().map_or(RETRY_DELAY_MIN, |last| (last.retry_delay * 2).min(RETRY_DELAY_MAX));
        if let Some(DeliveryFailure::Busy { requested_delay, .. }) = error.downcast_ref() {
            retry_delay = retry_delay.max(*requested_delay);
        }
        self.0 = Some(FailedAttempt { failed_at: now, retry_delay, error: format!("{error:#}") });
    }
}

impl Settings {
    /// Sends the message, or only its first line if the receiver refuses the whole one. Returns the response of the receiver, without the
    /// address.
    pub(super) async fn send(&self, message: &Message) -> anyhow::Result<String> {
        let end = Instant::now() + SEND_TIMEOUT;
        let sent = self.send_once(&message.with_runbook_link(&self.runbook_host), end).await;
        if let Err(error) = &sent
            && let Some(DeliveryFailure::Rejected(_)) = error.downcast_ref()
            && let Some(shorter) = message.first_line_only()
        {
            let response = self.send_once(&shorter, end).await?;
            return Ok(format!("{response}; only to the first line, because before: {error:#}"));
        }
        sent
    }

    async fn send_once(&self, message: &Message, end: Instant) -> anyhow::Result<String> {
        let undelivered = |receiver: &str| format!("the message was not delivered to {receiver}");
        match &self.receiver {
            Receiver::Webhook(uri) => {
                let sent = post_to_webhook(uri, &self.proxy, message.webhook_body(self.format), end).await;
                sent.with_context(|| undelivered(uri.host().unwrap_or_default()))
            }
            Receiver::Mail(to) => {
                let sent = match timeout_at(end.into(), run_sendmail(message.to_mail(to))).await {
                    Ok(sent) => sent,
                    Err(_elapsed) => Err(anyhow::anyhow!("it did not end within {SEND_TIMEOUT:?}")),
                };
                sent.with_context(|| undelivered("sendmail"))
            }
        }
    }
}

/// Posts a message, and returns a description of the receiver's response. A [`DeliveryFailure`] marks the errors that change the retry.
async fn post_to_webhook(
    uri: &Uri,
    proxy: &WebProxy,
    (content_type, body): (&'static str, String),
    deadline: Instant,
) -> anyhow::Result<String> {
    let connecting = timeout_at(
        deadline.into(),
        connection::connect_external(uri, proxy, SEND_TIMEOUT, tls::config_for_external_servers),
    );
    let (stream, form) = connecting.await.context("no connection in time")??;
    let (mut sender, _driver) = connection::start_http(stream).await?;
    let path = uri.path_and_query().map_or("/", |path| path.as_str());
    let request = Request::post(uri)
        .header(CONTENT_TYPE, content_type)
        .header(USER_AGENT, concat!("konsulctl/", env!("CARGO_PKG_VERSION")))
        .body(Full::new(Bytes::from(body)))?;
    let sent = timeout_at(deadline.into(), sender.send_request(form.apply(request)?))
        .await
        .map_err(|_elapsed| DeliveryFailure::NoResponse)?;
    let (head, incoming) = sent?.into_parts();
    // The status says whether the message was accepted. The text only helps an operator.
    let response_body = match timeout(BODY_TIMEOUT, Limited::new(incoming, RESPONSE_BYTES_MAX).collect()).await {
        Ok(Ok(collected)) => collected.to_bytes(),
        Ok(Err(_)) | Err(_) => Bytes::new(),
    };
    let text = without_secrets(&String::from_utf8_lossy(&response_body), path);
    let response = format!("the receiver answers {}: {text}", head.status).trim_end_matches([':', ' ']).to_owned();
    let requested_delay = retry_after(&head.headers, SystemTime::now());
    match (head.status.as_u16(), requested_delay) {
        (200..=299, _) => Ok(response),
        // These responses may be about the message. Others, such as 404 after a change of the address, are about all messages.
        (400 | 413 | 422, _) => Err(DeliveryFailure::Rejected(response).into()),
        (300..=399, _) => bail!("{response}{}; set the new address", redirect_hint(&head.headers)),
        (_, Some(requested_delay)) => Err(DeliveryFailure::Busy { response, requested_delay }.into()),
        (_, None) => bail!(response),
    }
}

/// Returns the pause that `Retry-After` names, in seconds or as a date.
fn retry_after(headers: &HeaderMap, now: SystemTime) -> Option<Duration> {
    let text = headers.get(RETRY_AFTER)?.to_str().ok()?.trim();
    let pause = match text.parse() {
        Ok(seconds) => Duration::from_secs(seconds),
        Err(_) => httpdate::parse_http_date(text).ok()?.duration_since(now).ok()?,
    };
    Some(pause.min(RETRY_AFTER_DELAY_MAX))
}

/// Returns the host to which a redirect leads. The path may be a secret.
fn redirect_hint(headers: &HeaderMap) -> String {
    let to: Option<Uri> = headers.get(LOCATION).and_then(|to| to.to_str().ok()?.parse().ok());
    if let Some(to) = to
        && let Some(scheme) = to.scheme_str()
        && let Some(host) = to.host()
    {
        return format!(", and leads to {scheme}://{host}");
    }
    String::new()
}

/// Returns the beginning of a response. Some servers repeat the path of a request in their errors.
fn without_secrets(response: &str, path: &str) -> String {
    let parts = path.split(['/', '?', '&', '=']).filter(|part| part.len() >= SECRET_CHARS_MIN);
    let response = parts.fold(response.to_owned(), |response, part| response.replace(part, "…"));
    response.split_whitespace().collect::<Vec<_>>().join(" ").chars().take(PRINTED_RESPONSE_CHARS_MAX).collect()
}

async fn run_sendmail(text: String) -> anyhow::Result<String> {
    let mut command = Command::new("sendmail");
    let mut sendmail = Child::start(command.args(["-t", "-i"]).stdin(Stdio::piped()).stdout(Stdio::null()))?;
    let mut input = sendmail.take_input().context("sendmail has no input")?;
    // The closure drops the input, which ends it.
    let written = tokio::task::spawn_blocking(move || input.write_all(text.as_bytes())).await?;
    let status = sendmail.wait().await?;
    if !status.success() {
        bail!("sendmail fails: {status}");
    }
    written.context("write to sendmail")?;
    Ok("sendmail accepts the message".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{
        io::{BufRead as _, BufReader},
        net::TcpListener,
    };

    /// Sends a message to a webhook that answers with this status.
    async fn send_to_mock(status: &'static str) -> anyhow::Result<String> {
        let webhook = TcpListener::bind("127.0.0.1:0").expect("listen");
        let uri: Uri = format!("http://{}/", webhook.local_addr().expect("address")).parse().expect("an address");
        let served = std::thread::spawn(move || {
            let (mut stream, _) = webhook.accept().expect("a connection");
            let head = BufReader::new(stream.try_clone().expect("a handle")).lines();
            assert!(head.map_while(Result::ok).any(|line| line.is_empty()), "the head ends with an empty line");
            write!(stream, "HTTP/1.1 {status}\r\nContent-Length: 0\r\n\r\n").expect("answer");
        });
        let sent =
            post_to_webhook(&uri, &WebProxy::default(), ("text/plain", String::new()), Instant::now() + SEND_TIMEOUT)
                .await;
        served.join().expect("an answer");
        sent
    }

    #[tokio::test]
    async fn statuses_400_and_413_ask_for_a_shorter_message_but_404_and_503_do_not() {
        assert_eq!(send_to_mock("200 OK").await.expect("accepted"), "the receiver answers 200 OK");
        for (status, is_refusal) in
            [("400 Bad Request", true), ("413 Payload Too Large", true), ("404 Not Found", false), ("503 Busy", false)]
        {
            let error = send_to_mock(status).await.context("the message was not delivered").expect_err("an error");
            assert_eq!(matches!(error.downcast_ref(), Some(DeliveryFailure::Rejected(_))), is_refusal, "{status}");
        }
    }

    #[tokio::test]
    async fn retry_after_and_redirect_headers_are_read() {
        let error = send_to_mock("429 Too Many Requests\r\nRetry-After: 90").await.expect_err("an error");
        let (mut failure, now) = (RetryState::default(), Instant::now());
        failure.record_failure(now, &error);
        assert!(failure.error_during_backoff(now + Duration::from_secs(89)).is_some());
        assert_eq!(failure.error_during_backoff(now + Duration::from_secs(90)), None);
        let error =
            send_to_mock("301 Moved\r\nLocation: https://new.example.net/xyzzy-secret").await.expect_err("an error");
        assert!(error.to_string().ends_with("leads to https://new.example.net; set the new address"), "{error}");
    }

    #[test]
    fn the_retry_delay_grows_with_each_failure_up_to_its_limit() {
        let (mut failure, began) = (RetryState::default(), Instant::now());
        assert_eq!(failure.error_during_backoff(began), None);
        for pause_s in [5, 10, 20, 40, 80, 160, 300, 300] {
            failure.record_failure(began, &anyhow::anyhow!("503").context("not delivered"));
            let at = |seconds| began + Duration::from_secs(seconds);
            assert_eq!(failure.error_during_backoff(at(pause_s - 1)), Some("not delivered: 503"));
            assert_eq!(failure.error_during_backoff(at(pause_s)), None);
        }
    }

    #[test]
    fn the_webhook_address_is_redacted_from_responses() {
        let response = "<p>The URL /services/T0AAAAAA/xyzzyx\n was not found: xyzzyx, key=secretkey</p>";
        let shown = without_secrets(response, "/services/T0AAAAAA/xyzzyx?key=secretkey");
        assert_eq!(shown, "<p>The URL /…/…/… was not found: …, key=…</p>");
        assert_eq!(without_secrets("ok", "/"), "ok");
    }
}
