//! Decides whether this node serves a client while Consul is in charge of its host.
//!
//! During a move, this node has a copy of Consul's data, but not the tokens' latest state, and perhaps not Consul's demand for client
//! certificates. `konsulctl migrate` names a file in the drop-in that moves the node to its side ports, and creates that file only while
//! clients are meant to use Konsul. The other files are in the same directory. They are read for each request, so that a connection from
//! an earlier step of the move gains nothing.

use sha2::{Digest as _, Sha256};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

/// Not a key of the configuration, because only the drop-in of a migration sets it.
static SERVING_MARKER_PATH: LazyLock<Option<PathBuf>> =
    LazyLock::new(|| std::env::var_os("KONSULD_STANDBY_UNLESS").map(PathBuf::from));

/// Exists from before Consul loses its ports until the relay has passed on its last query.
const CONSUL_REPLACED_FILE: &str = "consul-is-replaced";
/// Exist while root compares the two systems. DNS has its own secret, because a datagram has no proven receiver.
const HTTP_SECRET_FILE: &str = "comparison-http.secret";
const DNS_SECRET_FILE: &str = "comparison-dns.secret";

/// Returns whether a request is served. `secret` is only called during a move.
pub(crate) fn admits_request<'r>(secret: impl FnOnce() -> Option<&'r [u8]>) -> bool {
    let Some(file) = &*SERVING_MARKER_PATH else { return true };
    file.exists() || secret().is_some_and(|secret| ends_with_secret(secret, &file.with_file_name(HTTP_SECRET_FILE)))
}

/// Returns whether a DNS query is answered. The comparison sends its secret as the last EDNS option.
pub(crate) fn admits_dns_query(query: &[u8]) -> bool {
    let Some(file) = &*SERVING_MARKER_PATH else { return true };
    file.with_file_name(CONSUL_REPLACED_FILE).exists() || ends_with_secret(query, &file.with_file_name(DNS_SECRET_FILE))
}

fn ends_with_secret(bytes: &[u8], file: &Path) -> bool {
    let Ok(secret) = fs::read(file) else { return false };
    // The time to compare hashes reveals nothing about the secret.
    !secret.is_empty() && Sha256::digest(&bytes[bytes.len().saturating_sub(secret.len())..]) == Sha256::digest(&secret)
}
