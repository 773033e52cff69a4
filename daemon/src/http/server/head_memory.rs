//! Counts long request heads in the memory for requests and responses.
//!
//! The HTTP library enlarges the buffer of a connection until a head fits, and does not shrink it again. So the memory is reserved before
//! the buffer grows, and the connection is closed after that request.

use super::HEAD_BYTES_MAX;
use crate::http::limits::{LiveLimits, MemoryFull, Reservation};
use std::sync::OnceLock;

/// The buffer that the library has for every connection.
const UNBUDGETED_BYTES_MAX: usize = 8 << 10;
/// The buffer doubles when it is full, and a part of the head is copied when it is parsed.
const RESERVED_BYTES: usize = 2 * HEAD_BYTES_MAX;

/// The memory for the heads of one connection.
#[derive(Debug)]
pub(super) struct HeadMemory {
    limits: LiveLimits,
    reservation: OnceLock<Result<Reservation, MemoryFull>>,
}

impl HeadMemory {
    pub(super) fn new(limits: LiveLimits) -> HeadMemory {
        HeadMemory { limits, reservation: OnceLock::new() }
    }

    /// Reserves the memory for reading more of a head, of which this many bytes have arrived.
    pub(super) fn reserve_rest(&self, received_bytes: usize) -> Result<(), MemoryFull> {
        if received_bytes < UNBUDGETED_BYTES_MAX {
            return Ok(());
        }
        match self.reservation.get_or_init(|| self.limits.reserve(RESERVED_BYTES)) {
            Ok(_) => Ok(()),
            Err(full) => Err(*full),
        }
    }

    pub(super) fn is_reserved(&self) -> bool {
        matches!(self.reservation.get(), Some(Ok(_)))
    }

    /// Returns the error if a head has got no memory.
    pub(super) fn refusal(&self) -> Option<MemoryFull> {
        self.reservation.get()?.as_ref().err().copied()
    }
}
