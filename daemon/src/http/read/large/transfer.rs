//! Sends a large response. A piece is produced when the client has received the previous one.
//!
//! While a response is written from a view, LMDB cannot reuse the pages that the view sees, and the file of the state
//! grows with every write. So a slow client does not keep the view: the data that it has not read yet is written to a file.
//!
//! Other clients need no file. With one for every response, each takes 1.6 times the processor time, and a disk that is full or frozen
//! interrupts reads.

use super::document::{DocumentPosition, PIECE_BYTES};
use super::shared_view::SharedListView;
use super::spill::{SpillDir, SpillFile};
use crate::deflate::{GZIP_HEADER, gzip_trailer};
use crate::http::limits::Reservation;
use crate::http::workers::Workers;
use bytes::Bytes;
use flate2::Crc;
use konsul_api::number::to_u64;
use konsul_state::StateError;
use prometheus_client::metrics::counter::Counter;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::io::AsyncReadExt as _;
use tokio::sync::mpsc;

/// For each of these amounts that a client has read, it may take one second longer.
const BYTES_PER_GRACE_SECOND: u64 = 16 << 20;
/// The longest time for which a client may keep the view.
const VIEW_AGE_MAX: Duration = Duration::from_secs(120);

/// A response that is being sent to one client.
pub(super) struct ResponseTransfer {
    pub(super) workers: Workers,
    pub(super) spill_dir: SpillDir,
    /// How long the transfer may wait for its client, in total over all pieces, while it keeps the view.
    pub(super) wait_before_spill_max: Duration,
    /// The memory for the data in the queues of the connection.
    pub(super) _reservation: Reservation,
    /// Counts clients whose response was cut off because they read too slowly.
    pub(super) truncations: Counter,
}

/// The pieces as they are sent: compressed, if the client accepts that.
struct PieceEncoder {
    view: Arc<SharedListView>,
    position: DocumentPosition,
    framing: Framing,
}

/// What has to be sent around the pieces.
enum Framing {
    Plain,
    GzipHeader,
    /// With the checksum of the pieces that were sent.
    GzipTrailer(Crc),
    Ended,
}

impl PieceEncoder {
    /// Writes the next piece to the file. Returns whether there was none, because the response is complete.
    fn spill_next_piece(&mut self, spill: &mut SpillFile) -> io::Result<bool> {
        let Some(piece) = self.next_piece()? else { return Ok(true) };
        spill.write(&piece)?;
        Ok(false)
    }

    fn next_piece(&mut self) -> io::Result<Option<Bytes>> {
        let gzip = !matches!(self.framing, Framing::Plain);
        match &mut self.framing {
            Framing::Plain => {
                let piece = self.view.next_piece(&mut self.position, gzip).map_err(log_interruption)?;
                Ok(piece.map(|piece| piece.bytes.clone()))
            }
            Framing::GzipHeader => {
                self.framing = Framing::GzipTrailer(Crc::new());
                Ok(Some(Bytes::from_static(&GZIP_HEADER)))
            }
            Framing::GzipTrailer(crc) => {
                let Some(piece) = self.view.next_piece(&mut self.position, gzip).map_err(log_interruption)? else {
                    let trailer = gzip_trailer(crc);
                    self.framing = Framing::Ended;
                    return Ok(Some(trailer.into()));
                };
                crc.combine(piece.crc.as_ref().expect("a compressed piece has a checksum"));
                Ok(Some(piece.bytes.clone()))
            }
            Framing::Ended => Ok(None),
        }
    }
}

/// Logs why a response cannot be continued, and returns the error for its connection.
fn log_interruption(error: StateError) -> io::Error {
    tracing::error!(error = %konsul_replication::telemetry::chain(&error), "a large response was interrupted");
    io::Error::other(error)
}

impl ResponseTransfer {
    /// Sends the whole response, or an error that truncates it, which the client detects. Each piece is encoded when the client is ready
    /// for it. If the client takes too long or the view gets too old, the rest is sent from a file, so that the view can be released.
    pub(super) async fn run(self, view: Arc<SharedListView>, gzip: bool, sender: mpsc::Sender<io::Result<Bytes>>) {
        let framing = if gzip { Framing::GzipHeader } else { Framing::Plain };
        let mut encoder = PieceEncoder { view, position: DocumentPosition::default(), framing };
        let mut job = self.workers.begin_job();
        let mut waited = Duration::ZERO;
        let mut sent_bytes = 0u64;
        loop {
            let began = Instant::now();
            let wait_max = self.wait_before_spill_max + Duration::from_secs(sent_bytes / BYTES_PER_GRACE_SECOND);
            let timeout = wait_max.saturating_sub(waited).min(VIEW_AGE_MAX.saturating_sub(encoder.view.age()));
            let Ok(reserved) = tokio::time::timeout(timeout, sender.reserve()).await else { break };
            waited += began.elapsed();
            // The client has disconnected.
            let Ok(slot) = reserved else { return };
            // The encoder moves to a worker thread for one piece, and comes back with it.
            let step = move || {
                let piece = encoder.next_piece();
                (encoder, piece)
            };
            let Some((returned_encoder, piece)) = self.workers.run_step(&mut job, step).await else { return };
            encoder = returned_encoder;
            match piece {
                Ok(Some(piece)) => {
                    sent_bytes += to_u64(piece.len());
                    slot.send(Ok(piece));
                }
                Ok(None) => return,
                Err(error) => return slot.send(Err(error)),
            }
        }
        if let Err(error) = self.send_from_file(encoder, &sender).await {
            tracing::debug!(%error, "the client of a large response reads too slowly");
            self.truncations.inc();
            // Sending only fails if the client has disconnected.
            sender.send(Err(error)).await.unwrap_or(());
        }
    }

    async fn send_from_file(&self, encoder: PieceEncoder, sender: &mpsc::Sender<io::Result<Bytes>>) -> io::Result<()> {
        let spill = self.spill_to_file(encoder).await?;
        let mut file = spill.reader()?;
        loop {
            let mut piece = vec![0; PIECE_BYTES];
            let read = file.read(&mut piece).await?;
            piece.truncate(read);
            if read == 0 || sender.send(Ok(Bytes::from(piece))).await.is_err() {
                return Ok(());
            }
        }
    }

    /// Writes the rest of the response to a file, and releases the view.
    async fn spill_to_file(&self, mut encoder: PieceEncoder) -> io::Result<SpillFile> {
        let mut spill = self.spill_dir.create_file()?;
        let mut job = self.workers.begin_job();
        loop {
            let step = move || {
                let is_complete = encoder.spill_next_piece(&mut spill)?;
                io::Result::Ok((encoder, spill, is_complete))
            };
            let stepped = self.workers.run_step(&mut job, step).await;
            let is_complete;
            (encoder, spill, is_complete) = stepped.ok_or_else(|| io::Error::other("the node is stopping"))??;
            if is_complete {
                return Ok(spill);
            }
        }
    }
}
