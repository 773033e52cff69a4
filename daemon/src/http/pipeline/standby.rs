//! Refuses clients while Consul is in charge of this host.
//!
//! During a move, this node has a copy of Consul's keys and tokens, but not the tokens' latest state, and perhaps not Consul's demand for
//! client certificates. `konsulctl migrate` names a file in the drop-in that moves the node to its side ports, and creates that file only
//! while clients are meant to use Konsul.

use crate::http::protocol::client::Client;
use crate::http::protocol::error::ApiError;
use std::path::PathBuf;
use std::sync::LazyLock;

/// Not a key of the configuration, because an earlier version has to start with the same drop-in.
static SERVING_FILE: LazyLock<Option<PathBuf>> =
    LazyLock::new(|| std::env::var_os("KONSULD_STANDBY_UNLESS").map(PathBuf::from));

/// Runs for each request, so that a connection from an earlier step of the move gains nothing.
pub(super) fn check(client: &Client) -> Result<(), ApiError> {
    let Some(file) = &*SERVING_FILE else { return Ok(()) };
    match client {
        Client::Remote(_) | Client::Encrypted(..) if !file.exists() => Err(ApiError::forbidden(
            "Konsul serves no clients while Consul is in charge; see `sudo konsulctl migrate status`".to_owned(),
        )),
        // An agent has checked its own clients.
        Client::Remote(_) | Client::Encrypted(..) | Client::Agent(_) | Client::Local(_) => Ok(()),
    }
}
