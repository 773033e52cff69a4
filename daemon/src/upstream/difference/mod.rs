//! Sends a large response as its difference to one that the receiver already has.
//!
//! Both sides keep responses as lists of chunks, so the work for a change follows the size of the change: only new chunks are hashed, sent
//! and compressed for clients. This module works on bytes. It does not depend on routes or permissions, nor on the roles of the two nodes.
//!
//! The exchange follows RFC 9842, but not with its names. Its `Available-Dictionary` and `dcz` stand for the SHA-256 and the compression of
//! whole bodies, which each side would repeat for each change, and the sender for each receiver that lags.
//!
//! The receiver names its last response by a hash over the hashes of its chunks. The sender reads and encodes the
//! response as for any client, and says which chunks to copy. If one of 2,000 instances changes, that takes about 160
//! bytes instead of 1.6 MB.
//!
//! - A client gets a complete rebuilt response only if it has the hash that the server computed for this read. After a
//!   mismatch, the agent repeats the read without an offer.
//! - A server looks for the named response only among those for the same query and equal rules, and treats any other
//!   hash as unknown.
//! - Clients cannot ask for a difference: a server accepts offers only from agents and links, which remove those of
//!   their clients.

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
