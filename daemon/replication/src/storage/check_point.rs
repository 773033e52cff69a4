//! Computes digests of the state at check points of the log, outside the apply thread.
//!
//! The apply thread commits at the check point and opens a view there, so that every node digests the same state. Reading the whole state
//! takes a third of a second for a million keys. A separate thread does that, so that no write waits for it. A check point is skipped if
//! two others are still in progress.

use crate::telemetry::chain;
use konsul_state::{Digest, Index, View};
use std::io;
use std::sync::mpsc::{self, SyncSender, TrySendError};
use tokio::sync::watch;

/// The digest of the state at one log index.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IndexedDigest {
    pub index: Index,
    pub digest: Digest,
}

/// Computes digests and keeps the newest one.
#[derive(Debug)]
pub(super) struct CheckPointDigester {
    view_queue: SyncSender<(Index, View)>,
    newest: watch::Receiver<Option<IndexedDigest>>,
}

impl CheckPointDigester {
    /// Starts the thread, which ends when this value is dropped.
    pub(super) fn start() -> io::Result<CheckPointDigester> {
        let (view_queue, queue) = mpsc::sync_channel::<(Index, View)>(1);
        let (newest_sender, newest) = watch::channel(None);
        std::thread::Builder::new().name("digest".to_owned()).spawn(move || {
            while let Ok((index, view)) = queue.recv() {
                match view.digest() {
                    Ok(digest) => {
                        tracing::debug!(index = index.get(), %digest, "computed the digest of the state");
                        newest_sender.send_replace(Some(IndexedDigest { index, digest }));
                    }
                    Err(error) => {
                        let error = chain(&error);
                        tracing::error!(index = index.get(), error, "the state cannot be read completely");
                    }
                }
            }
        })?;
        Ok(CheckPointDigester { view_queue, newest })
    }

    /// Passes on the view of the state at the check point `index`.
    pub(super) fn submit(&self, index: Index, view: View) {
        match self.view_queue.try_send((index, view)) {
            Ok(()) => {}
            Err(TrySendError::Full(_)) => {
                tracing::debug!(index = index.get(), "check point skipped, because newer ones are waiting");
            }
            // The digest thread panicked, and the process is about to end.
            Err(TrySendError::Disconnected(_)) => {}
        }
    }

    /// Returns the newest digest since the start.
    pub(super) fn newest(&self) -> Option<IndexedDigest> {
        *self.newest.borrow()
    }
}
