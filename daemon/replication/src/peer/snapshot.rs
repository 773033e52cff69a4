//! Sends and receives snapshots in chunks, from file to file. A received snapshot is verified before it is used.
//!
//! Each side keeps only a few chunks in memory. Files and digests are processed outside of the async threads: computing SHA-256
//! over a megabyte there would delay a heartbeat.

use super::PeerHandler;
use super::codec::{self, SnapshotBegin};
use super::frame::{self, Frame, FrameError};
use super::handshake::{ConnectError, DialTarget, Dialer, PeerIdentity};
use super::protocol::{ConnectionPurpose, FrameKind, SNAPSHOT_CHUNK_BYTES};
use super::stream::{FrameReader, FramedConnection, MaybeTlsStream};
use crate::durable::SteppedFile;
use crate::metrics::PeerMetrics;
use crate::raft_types::SnapshotResponse;
use crate::storage::SnapshotFile;
use crate::telemetry::chain;
use bytes::Bytes;
use konsul_api::number::to_u64;
use konsul_state::DecodeError;
use konsul_state::StreamHash;
use prometheus_client::metrics::counter::Counter;
use std::fs::File;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::io::{AsyncWriteExt, WriteHalf};
use tokio::task::{JoinError, spawn_blocking};
use tokio::time::{Instant, MissedTickBehavior, interval, timeout};
use tracing::{info, warn};

/// A sender that is silent for this long is considered gone.
const RECEIVE_TIMEOUT: Duration = Duration::from_secs(30);
/// How often the receiver sends `Working` to the sender while it installs a snapshot.
const INSTALL_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);
/// How long the receiver still reads after a refusal. Closing the connection at once could lose the refusal.
const LINGER_TIMEOUT: Duration = Duration::from_secs(5);
const PROGRESS_LOG_INTERVAL: Duration = Duration::from_secs(5);
const PROGRESS_LOG_STEP_PERCENT: u64 = 10;

/// The reason why a snapshot was not installed at the peer.
#[derive(Debug, thiserror::Error)]
pub(super) enum SendError {
    #[error("not connected")]
    Connect(#[source] ConnectError),
    #[error("read snapshot {path}")]
    ReadFile {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("the reading task ended early")]
    ReadTaskEnded(#[source] JoinError),
    #[error("snapshot {path} is {missing} bytes shorter than it was")]
    FileTruncated { path: PathBuf, missing: u64 },
    #[error("send the snapshot")]
    Send(#[source] io::Error),
    #[error("receive the response")]
    Receive(#[source] FrameError),
    #[error("the peer made no progress for {} s", stall_max.as_secs_f32())]
    Stalled { stall_max: Duration },
    #[error("the peer refused the snapshot: {0}")]
    Refused(String),
    #[error("the peer's response is malformed")]
    MalformedResponse(#[source] DecodeError),
    #[error("the peer sent {0} in a snapshot transfer")]
    UnexpectedFrame(String),
}

/// Sends a snapshot over a separate connection and waits until it is installed. The future may be dropped at any time.
pub(super) async fn send(
    dialer: &Dialer,
    target: &DialTarget,
    begin: SnapshotBegin,
    path: PathBuf,
    stall_max: Duration,
) -> Result<SnapshotResponse, SendError> {
    let (wire, _) = dialer.dial(target, ConnectionPurpose::Snapshot).await.map_err(SendError::Connect)?;
    let (mut read, write) = wire.split();
    let progress =
        ProgressLogger::new("snapshot sending", target.display_name(), begin.len, &dialer.metrics.snapshot_sent_bytes);
    // The response is awaited from the start, because a receiver with a full disk reports that at once.
    let sent = tokio::select! {
        early = read_response(&mut read, None) => return early,
        sent = send_file(write, &begin, path, progress, stall_max) => sent,
    };
    match sent {
        Ok(_open) => read_response(&mut read, Some(stall_max)).await,
        // If the receiver closed the connection, it may have sent the reason before.
        Err(error @ SendError::Send(_)) => match read_response(&mut read, Some(INSTALL_KEEPALIVE_INTERVAL)).await {
            Err(refused @ SendError::Refused(_)) => Err(refused),
            Ok(_) | Err(_) => Err(error),
        },
        Err(error) => Err(error),
    }
}

/// Waits for the response; `silence_max` is the longest pause between frames. Cancel safe.
async fn read_response(read: &mut FrameReader, silence_max: Option<Duration>) -> Result<SnapshotResponse, SendError> {
    loop {
        let frame = match silence_max {
            None => read.next().await,
            Some(stall_max) => timeout(stall_max, read.next()).await.map_err(|_| SendError::Stalled { stall_max })?,
        };
        let frame = frame.map_err(SendError::Receive)?;
        match frame.kind {
            FrameKind::Working => {}
            FrameKind::Response => {
                return codec::decode_snapshot_response(&frame.payload).map_err(SendError::MalformedResponse);
            }
            FrameKind::Failed => return Err(SendError::Refused(String::from_utf8_lossy(&frame.payload).into_owned())),
            other => return Err(SendError::UnexpectedFrame(format!("{other:?}"))),
        }
    }
}

/// Sends the begin, data and end frames. Returns the write half, because dropping it would close the connection.
async fn send_file(
    mut write: WriteHalf<MaybeTlsStream>,
    begin: &SnapshotBegin,
    path: PathBuf,
    mut progress: ProgressLogger,
    stall_max: Duration,
) -> Result<WriteHalf<MaybeTlsStream>, SendError> {
    let mut source = ChunkReader::open(path).await?;

    let mut out = Vec::new();
    put_frame(&mut out, FrameKind::SnapshotBegin, |out| {
        frame::with_writer(out, |out| codec::put_snapshot_begin(out, begin));
    });
    send_frame(&mut write, &out, stall_max).await?;
    let mut left = begin.len;
    while left > 0 {
        let chunk = source.read(left.min(SNAPSHOT_CHUNK_BYTES)).await?;
        out.clear();
        put_frame(&mut out, FrameKind::SnapshotData, |out| out.extend_from_slice(&chunk));
        send_frame(&mut write, &out, stall_max).await?;
        left -= to_u64(chunk.len());
        source.spare_buffer = chunk;
        progress.update(begin.len - left);
    }
    out.clear();
    put_frame(&mut out, FrameKind::SnapshotEnd, |_| {});
    send_frame(&mut write, &out, stall_max).await?;
    Ok(write)
}

/// Appends a frame. All frames have the id 1, because a connection carries one transfer at a time.
fn put_frame(out: &mut Vec<u8>, kind: FrameKind, payload: impl FnOnce(&mut Vec<u8>)) {
    frame::encode_into(out, kind, 1, payload).expect("a chunk is far shorter than a frame may be");
}

async fn send_frame(write: &mut WriteHalf<MaybeTlsStream>, frame: &[u8], stall_max: Duration) -> Result<(), SendError> {
    let send = async {
        write.write_all(frame).await?;
        write.flush().await
    };
    timeout(stall_max, send).await.map_err(|_| SendError::Stalled { stall_max })?.map_err(SendError::Send)
}

/// A file that is read outside of the async threads.
struct ChunkReader {
    path: PathBuf,
    file: Option<File>,
    /// Buffer of the previous chunk. It is reused, so that two buffers are enough for the whole file.
    spare_buffer: Vec<u8>,
}

impl ChunkReader {
    async fn open(path: PathBuf) -> Result<ChunkReader, SendError> {
        let opened = {
            let path = path.clone();
            spawn_blocking(move || File::open(path)).await.map_err(SendError::ReadTaskEnded)?
        };
        match opened {
            Ok(file) => Ok(ChunkReader { path, file: Some(file), spare_buffer: Vec::new() }),
            Err(source) => Err(SendError::ReadFile { path, source }),
        }
    }

    /// Reads exactly this many bytes. The file and the buffer move to a blocking thread, which hands them back.
    async fn read(&mut self, bytes: u64) -> Result<Vec<u8>, SendError> {
        let mut file = self.file.take().expect("the file comes back with every chunk");
        let mut chunk = std::mem::take(&mut self.spare_buffer);
        let task = spawn_blocking(move || {
            chunk.clear();
            let result = (&mut file).take(bytes).read_to_end(&mut chunk);
            (file, chunk, result)
        });
        let (file, chunk, result) = task.await.map_err(SendError::ReadTaskEnded)?;
        self.file = Some(file);
        result.map_err(|source| SendError::ReadFile { path: self.path.clone(), source })?;
        match bytes - to_u64(chunk.len()) {
            0 => Ok(chunk),
            missing => Err(SendError::FileTruncated { path: self.path.clone(), missing }),
        }
    }
}

/// Logs the progress of a transfer, for every tenth of it and every few seconds.
struct ProgressLogger {
    log_message: &'static str,
    peer: String,
    total_bytes: u64,
    logged_at: Instant,
    logged_percent: u64,
    transferred_bytes: u64,
    byte_counter: Counter,
}

impl ProgressLogger {
    fn new(log_message: &'static str, peer: String, total: u64, counter: &Counter) -> ProgressLogger {
        info!(peer, sent_bytes = 0, total_bytes = total, "{log_message}");
        ProgressLogger {
            log_message,
            peer,
            total_bytes: total,
            logged_at: Instant::now(),
            logged_percent: 0,
            transferred_bytes: 0,
            byte_counter: counter.clone(),
        }
    }

    fn update(&mut self, done: u64) {
        self.byte_counter.inc_by(done - self.transferred_bytes);
        self.transferred_bytes = done;
        let percent = done.saturating_mul(100).checked_div(self.total_bytes).unwrap_or(100);
        let due = percent >= self.logged_percent + PROGRESS_LOG_STEP_PERCENT
            || self.logged_at.elapsed() >= PROGRESS_LOG_INTERVAL;
        if due {
            self.logged_percent = percent - percent % PROGRESS_LOG_STEP_PERCENT;
            self.logged_at = Instant::now();
            info!(peer = self.peer, sent_bytes = done, total_bytes = self.total_bytes, percent, "{}", self.log_message);
        }
    }
}

/// The reason why a snapshot was not received completely or not installed.
#[derive(Debug, thiserror::Error)]
pub(super) enum ReceiveError {
    #[error("receive a snapshot")]
    Receive(#[source] FrameError),
    #[error("nothing received for {} s", RECEIVE_TIMEOUT.as_secs())]
    Stalled,
    #[error("a transfer begins with SnapshotBegin, not {0}")]
    BeginFrameExpected(String),
    #[error("the transfer's beginning is malformed")]
    MalformedBeginFrame(#[source] DecodeError),
    #[error("the sender sent {0} in a snapshot transfer")]
    UnexpectedFrame(String),
    #[error("create {path}; check the directory and its free space")]
    CreateFile {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("write {path}; check the free space")]
    WriteFile {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("the writing task ended early")]
    WriteTaskEnded(#[source] JoinError),
    #[error("the snapshot is damaged: {found} bytes arrived, {expected} were announced")]
    WrongLength { found: u64, expected: u64 },
    #[error("the snapshot is damaged: its digest is not the announced one")]
    WrongDigest,
    #[error("install the snapshot: {0}")]
    Install(String),
    #[error("send the response")]
    Send(#[source] io::Error),
}

/// Receives snapshots until the sender closes the connection. The future may be dropped at any time.
pub(super) async fn receive<H: PeerHandler>(
    wire: &mut FramedConnection,
    peer: &PeerIdentity,
    handler: &H,
    metrics: &PeerMetrics,
) -> Result<(), ReceiveError> {
    loop {
        let first = match wire.next().await {
            Err(FrameError::Closed) => return Ok(()),
            first => first.map_err(ReceiveError::Receive)?,
        };
        let mut out = Vec::new();
        match receive_one_snapshot(wire, first, peer, handler, metrics).await {
            Ok(response) => {
                put_frame(&mut out, FrameKind::Response, |out| {
                    frame::with_writer(out, |out| codec::put_snapshot_response(out, &response));
                });
                wire.send(&out).await.map_err(ReceiveError::Send)?;
            }
            Err(error) => {
                put_frame(&mut out, FrameKind::Failed, |out| out.extend_from_slice(chain(&error).as_bytes()));
                wire.send(&out).await.map_err(ReceiveError::Send)?;
                drain_before_close(wire).await;
                return Err(error);
            }
        }
    }
}

/// Reads the data that is still on its way, so that a TCP reset does not destroy the refusal.
async fn drain_before_close(wire: &mut FramedConnection) {
    let drain = async { while wire.next().await.is_ok() {} };
    if timeout(LINGER_TIMEOUT, drain).await.is_err() {
        warn!(peer = %wire.address, "the sender of a snapshot continues after a refusal; closing the connection");
    }
}

/// Receives the snapshot that `first` begins into a file, and lets the handler install it.
async fn receive_one_snapshot<H: PeerHandler>(
    wire: &mut FramedConnection,
    first: Frame,
    peer: &PeerIdentity,
    handler: &H,
    metrics: &PeerMetrics,
) -> Result<SnapshotResponse, ReceiveError> {
    if first.kind != FrameKind::SnapshotBegin {
        return Err(ReceiveError::BeginFrameExpected(format!("{:?}", first.kind)));
    }
    let begin = codec::decode_snapshot_begin(&first.payload).map_err(ReceiveError::MalformedBeginFrame)?;
    if let (Some(disks), Some(last)) = (handler.disk_states(), begin.meta.last_log_id) {
        disks.expect_snapshot(last.index);
    }
    let mut sink = ChunkWriter::create(&handler.snapshot_dir(), peer).await?;
    let progress =
        ProgressLogger::new("snapshot receiving", peer.name.clone(), begin.len, &metrics.snapshot_received_bytes);
    receive_file(wire, &mut sink, &begin, progress).await?;
    let path = sink.finish(&begin).await?.keep();
    let file = SnapshotFile { path: path.clone(), len: begin.len, sha256: begin.sha256, index_jump_from: None };
    // From here on, the handler may have passed the file on. It is deleted only if the handler returns an error, not if the sender
    // disconnects or this future is dropped.
    match run_with_keepalives(wire, handler.install_snapshot(begin.vote, begin.meta, file)).await {
        Ok(response) => Ok(response),
        Err(text) => {
            // Dropping the guard deletes the file.
            drop(PartialFile { path: Some(path) });
            Err(ReceiveError::Install(text))
        }
    }
}

async fn receive_file(
    wire: &mut FramedConnection,
    sink: &mut ChunkWriter,
    begin: &SnapshotBegin,
    mut progress: ProgressLogger,
) -> Result<(), ReceiveError> {
    loop {
        let frame = timeout(RECEIVE_TIMEOUT, wire.next()).await.map_err(|_| ReceiveError::Stalled)?;
        let frame = frame.map_err(ReceiveError::Receive)?;
        match frame.kind {
            FrameKind::SnapshotData => {
                let found = sink.written_bytes + to_u64(frame.payload.len());
                if found > begin.len {
                    return Err(ReceiveError::WrongLength { found, expected: begin.len });
                }
                sink.write(frame.payload).await?;
                progress.update(sink.written_bytes);
            }
            FrameKind::SnapshotEnd => return Ok(()),
            other => return Err(ReceiveError::UnexpectedFrame(format!("{other:?}"))),
        }
    }
}

/// Runs the installation to its end, and sends `Working` frames to the sender meanwhile.
async fn run_with_keepalives<T>(wire: &mut FramedConnection, work: impl Future<Output = T>) -> T {
    let mut work = std::pin::pin!(work);
    let mut tick = interval(INSTALL_KEEPALIVE_INTERVAL);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut out = Vec::new();
    put_frame(&mut out, FrameKind::Working, |_| {});
    loop {
        tokio::select! {
            done = &mut work => return done,
            _ = tick.tick() => {}
        }
        if let Err(error) = wire.send(&out).await {
            info!(peer = %wire.address, %error, "the sender of a snapshot has disconnected; the installation \
                                                 continues");
            return work.await;
        }
    }
}

/// A file that is deleted when this is dropped, unless it is kept.
struct PartialFile {
    path: Option<PathBuf>,
}

impl PartialFile {
    fn path(&self) -> PathBuf {
        self.path.clone().expect("only keep() and drop() take it")
    }

    /// Keeps the file, which belongs to the caller now.
    fn keep(mut self) -> PathBuf {
        self.path.take().expect("only keep() and drop() take it")
    }
}

impl Drop for PartialFile {
    fn drop(&mut self) {
        let Some(path) = self.path.take() else { return };
        match std::fs::remove_file(&path) {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => warn!(path = %path.display(), %error, "partial snapshot not deleted; delete it by hand"),
        }
    }
}

/// A file that is written outside of the async threads, with the digest of its content.
struct ChunkWriter {
    partial_file: PartialFile,
    written_bytes: u64,
    file_and_hasher: Option<(SteppedFile, StreamHash)>,
}

impl ChunkWriter {
    async fn create(dir: &Path, peer: &PeerIdentity) -> Result<ChunkWriter, ReceiveError> {
        static NEXT_FILE_ID: AtomicU64 = AtomicU64::new(0);
        let number = NEXT_FILE_ID.fetch_add(1, Ordering::Relaxed);
        let path = dir.join(format!("received-{}-{}-{number}.tmp", peer.node_id, std::process::id()));
        let created = {
            let path = path.clone();
            spawn_blocking(move || File::options().write(true).create_new(true).open(path)).await
        };
        match created.map_err(ReceiveError::WriteTaskEnded)? {
            Ok(file) => {
                let partial_file = PartialFile { path: Some(path) };
                let file_and_hasher = Some((SteppedFile::new(file), StreamHash::default()));
                Ok(ChunkWriter { partial_file, written_bytes: 0, file_and_hasher })
            }
            Err(source) => Err(ReceiveError::CreateFile { path, source }),
        }
    }

    async fn write(&mut self, chunk: Bytes) -> Result<(), ReceiveError> {
        let (mut file, mut digest) = self.file_and_hasher.take().expect("the file comes back with every chunk");
        self.written_bytes += to_u64(chunk.len());
        let task = spawn_blocking(move || {
            digest.update(&chunk);
            let written = file.write_all(&chunk);
            (file, digest, written)
        });
        let (file, digest, written) = task.await.map_err(ReceiveError::WriteTaskEnded)?;
        self.file_and_hasher = Some((file, digest));
        written.map_err(|source| ReceiveError::WriteFile { path: self.partial_file.path(), source })
    }

    /// Checks the length and the digest, and syncs the file.
    async fn finish(self, begin: &SnapshotBegin) -> Result<PartialFile, ReceiveError> {
        let ChunkWriter { partial_file, written_bytes, file_and_hasher } = self;
        if written_bytes != begin.len {
            return Err(ReceiveError::WrongLength { found: written_bytes, expected: begin.len });
        }
        let (file, digest) = file_and_hasher.expect("the file comes back with every chunk");
        if digest.sum() != begin.sha256 {
            return Err(ReceiveError::WrongDigest);
        }
        let synced = spawn_blocking(move || file.sync_all()).await.map_err(ReceiveError::WriteTaskEnded)?;
        synced.map_err(|source| ReceiveError::WriteFile { path: partial_file.path(), source })?;
        Ok(partial_file)
    }
}
