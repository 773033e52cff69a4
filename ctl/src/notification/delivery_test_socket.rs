//! `konsulctl notify --test` asks the running service to send the message. So the test has the user, the sandbox and the settings of real
//! messages. A request is one line, and so is the response; both are JSON.

use super::{message::Message, settings::Settings};
use crate::{exit::precondition_error, file, format::duration::now_ms};
use anyhow::{Context as _, anyhow};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use std::{
    env, io,
    path::{Path, PathBuf},
    time::Duration,
};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    net::{UnixListener, UnixStream},
    time::{Instant, sleep, timeout},
};

/// Only root and the service may enter it.
const SOCKET_DIR: &str = "/run/konsul-notify";
const SOCKET_FILE_NAME: &str = "test.sock";
const LINE_BYTES_MAX: u64 = 64 << 10;
/// Timeout for a request, and for the socket of a service that has just been started.
const SOCKET_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_millis(100);

#[derive(Serialize, Deserialize)]
struct DeliveryTestRequest {
    cluster: String,
    /// The checksum of the settings that the command has.
    settings: String,
}

/// The response of the receiver, or the reason of the failure. `None`: the service has other settings.
type DeliveryTestResponse = Option<Result<String, String>>;

/// Returns the directory that systemd has created for this service.
fn runtime_directory() -> Option<PathBuf> {
    env::var_os("RUNTIME_DIRECTORY").map(PathBuf::from)
}

/// Opens the socket, if this process is the service.
pub(super) fn listen() -> anyhow::Result<Option<UnixListener>> {
    let Some(path) = runtime_directory().map(|dir| dir.join(SOCKET_FILE_NAME)) else { return Ok(None) };
    file::remove_if_exists(&path)?;
    UnixListener::bind(&path).map(Some).with_context(|| format!("listen on {}", path.display()))
}

/// Answers one request after the other.
pub(super) async fn serve(listener: Option<&UnixListener>, settings: Option<&Settings>) -> ! {
    let Some(listener) = listener else { std::future::pending::<!>().await };
    loop {
        // The client reports a broken connection.
        if handle_request(listener, settings).await.is_err() {
            sleep(RETRY_DELAY).await;
        }
    }
}

async fn handle_request(listener: &UnixListener, settings: Option<&Settings>) -> anyhow::Result<()> {
    let (mut stream, _) = listener.accept().await?;
    let request: DeliveryTestRequest = timeout(SOCKET_TIMEOUT, receive(&mut stream)).await??;
    let response: DeliveryTestResponse = match settings.filter(|settings| settings.checksum == request.settings) {
        Some(settings) => {
            let sent = settings.send(&Message::for_delivery_test(&request.cluster, now_ms())).await;
            Some(sent.map_err(|error| format!("{error:#}")))
        }
        None => None,
    };
    send(&mut stream, &response).await
}

/// Lets the service send a test message, and returns the response of the receiver. `None`: this host has no such service.
pub(super) async fn request_test(cluster: &str, settings: &Settings) -> anyhow::Result<Option<String>> {
    let request = DeliveryTestRequest { cluster: cluster.to_owned(), settings: settings.checksum.clone() };
    // The service takes a moment to notice new settings.
    let end = Instant::now() + SOCKET_TIMEOUT;
    while Instant::now() < end {
        let Some(mut stream) = connect().await? else { return Ok(None) };
        send(&mut stream, &request).await?;
        let response: DeliveryTestResponse =
            receive(&mut stream).await.context("konsul-notify.service did not answer")?;
        if let Some(response) = response {
            return response.map(Some).map_err(|error| anyhow!(error));
        }
        sleep(RETRY_DELAY).await;
    }
    Err(anyhow!("the service has other settings; run: systemctl restart konsul-notify"))
}

/// Connects to the notifier. If its unit is installed, this waits for the socket. Returns `None` if there is neither a socket nor a unit.
async fn connect() -> anyhow::Result<Option<UnixStream>> {
    let paths = runtime_directory().into_iter().chain([SOCKET_DIR.into()]).map(|dir| dir.join(SOCKET_FILE_NAME));
    let paths: Vec<PathBuf> = paths.collect();
    let is_unit_installed = Path::new("/run/systemd/system").is_dir()
        && ["/lib", "/usr/lib"].iter().any(|lib| Path::new(lib).join("systemd/system/konsul-notify.service").exists());
    let end = Instant::now() + SOCKET_TIMEOUT;
    loop {
        for path in &paths {
            match UnixStream::connect(path).await {
                Ok(stream) => return Ok(Some(stream)),
                Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                    return Err(precondition_error("only root may ask konsul-notify.service; run this with sudo"));
                }
                Err(_) => {}
            }
        }
        if !is_unit_installed {
            return Ok(None);
        }
        if Instant::now() >= end {
            return Err(precondition_error(
                "konsul-notify.service does not answer; run: systemctl restart konsul-notify",
            ));
        }
        sleep(RETRY_DELAY).await;
    }
}

async fn send(stream: &mut UnixStream, value: &impl Serialize) -> anyhow::Result<()> {
    let mut line = serde_json::to_vec(value)?;
    line.push(b'\n');
    Ok(stream.write_all(&line).await?)
}

async fn receive<T: DeserializeOwned>(stream: &mut UnixStream) -> anyhow::Result<T> {
    let mut line = String::new();
    BufReader::new(stream.take(LINE_BYTES_MAX)).read_line(&mut line).await?;
    Ok(serde_json::from_str(&line)?)
}
