//! Sends a large response as its difference to one that the receiver already has.
//!
//! Both sides keep responses as lists of chunks, so the work for a change follows the size of the change: only new chunks are hashed, sent
//! and compressed for clients. This module works on bytes. It does not depend on routes or permissions, nor on the roles of the two nodes.
//!
//! The exchange follows RFC 9842, but not with its names. Its `Available-Dictionary` and `dcz` stand for the SHA-256 and the compression of
//! whole bodies, which each side would repeat for each change, and the sender for each receiver that lags.

mod chunks;
mod format;
mod offer;
mod receiver;
mod sender;
mod store;

pub(crate) use format::{BodyDecoder, DifferenceError};
pub(crate) use offer::{BYTES_MAX_HEADER, Offer, is_difference, mark_as_difference};
pub(crate) use receiver::{Coding, DifferenceReceiver, Exchange};
pub(crate) use sender::{DifferenceSender, ReadKind, SharedDigest};
pub(crate) use store::{Budget, RequestKey};

#[cfg(test)]
mod tests;
