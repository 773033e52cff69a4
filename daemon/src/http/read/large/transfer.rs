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
    fn next_piece(&mut self) -> io::Result<Option<Bytes>> {
        let mut read = |gzip| {
            self.view.next_piece(&mut self.position, gzip).map_err(|error| {
                tracing::error!(error = %crate::telemetry::chain(&error), "a large response was interrupted");
                io::Error::other(error)
            })
        };
        Ok(match &mut self.framing {
            Framing::Plain => read(false)?.map(|piece| piece.bytes.clone()),
            Framing::GzipHeader => {
                self.framing = Framing::GzipTrailer(Crc::new());
                Some(Bytes::from_static(&GZIP_HEADER))
            }
            Framing::GzipTrailer(crc) => Some(match read(true)? {
                Some(piece) => {
                    crc.combine(piece.crc.as_ref().expect("a compressed piece has a checksum"));
                    piece.bytes.clone()
                }
                None => {
                    let trailer = gzip_trailer(crc);
                    self.framing = Framing::Ended;
                    trailer.into()
                }
            }),
            Framing::Ended => None,
        })
    }
}

impl ResponseTransfer {
    /// Sends the whole response, or an error that truncates it, which the client detects.
    pub(super) async fn run(self, view: Arc<SharedListView>, gzip: bool, to: mpsc::Sender<io::Result<Bytes>>) {
        let framing = if gzip { Framing::GzipHeader } else { Framing::Plain };
        let mut encoder = PieceEncoder { view, position: DocumentPosition::default(), framing };
        let mut turn = self.workers.begin_job();
        let mut waited = Duration::ZERO;
        let mut sent = 0u64;
        loop {
            let began = Instant::now();
            let wait_max = self.wait_before_spill_max + Duration::from_secs(sent / BYTES_PER_GRACE_SECOND);
            let timeout = wait_max.saturating_sub(waited).min(VIEW_AGE_MAX.saturating_sub(encoder.view.age()));
            let Ok(room) = tokio::time::timeout(timeout, to.reserve()).await else { break };
            waited += began.elapsed();
            // The client has disconnected.
            let Ok(room) = room else { return };
            let step = move || {
                let piece = encoder.next_piece();
                (encoder, piece)
            };
            let Some((back, piece)) = self.workers.run_step(&mut turn, step).await else { return };
            encoder = back;
            match piece {
                Ok(Some(piece)) => {
                    sent += to_u64(piece.len());
                    room.send(Ok(piece));
                }
                Ok(None) => return,
                Err(error) => return room.send(Err(error)),
            }
        }
        if let Err(error) = self.send_from_file(encoder, &to).await {
            tracing::debug!(%error, "the client of a large response reads too slowly");
            self.truncations.inc();
            // Sending only fails if the client has disconnected.
            to.send(Err(error)).await.unwrap_or(());
        }
    }

    async fn send_from_file(&self, encoder: PieceEncoder, to: &mpsc::Sender<io::Result<Bytes>>) -> io::Result<()> {
        let spill = self.spill_to_file(encoder).await?;
        let mut file = spill.reader()?;
        loop {
            let mut piece = vec![0; PIECE_BYTES];
            let read = file.read(&mut piece).await?;
            piece.truncate(read);
            if read == 0 || to.send(Ok(Bytes::from(piece))).await.is_err() {
                return Ok(());
            }
        }
    }

    /// Writes the rest of the response to a file, and releases the view.
    async fn spill_to_file(&self, mut encoder: PieceEncoder) -> io::Result<SpillFile> {
        let mut spill = self.spill_dir.create_file()?;
        let mut turn = self.workers.begin_job();
        loop {
            let step = move || {
                let piece = encoder.next_piece()?;
                piece.iter().try_for_each(|piece| spill.write(piece))?;
                io::Result::Ok((encoder, spill, piece.is_none()))
            };
            let stepped = self.workers.run_step(&mut turn, step).await;
            let is_complete;
            (encoder, spill, is_complete) = stepped.ok_or_else(|| io::Error::other("the node is stopping"))??;
            if is_complete {
                return Ok(spill);
            }
        }
    }
}
