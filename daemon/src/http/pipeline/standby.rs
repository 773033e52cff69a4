//! Refuses clients while Consul is in charge of this host.

use crate::http::protocol::client::Client;
use crate::http::protocol::error::ApiError;
use crate::standby::admits_request;
use hyper::header::{HeaderMap, HeaderValue};

/// Lets the comparison of `konsulctl migrate` through. It grants no permission.
const MIGRATE_COMPARISON_HEADER: &str = "x-konsul-comparison";

/// Refuses clients on TCP or TLS while Consul is in charge during a migration. The comparison of both systems passes with its secret.
pub(super) fn refuse_while_consul_serves(client: &Client, headers: &HeaderMap) -> Result<(), ApiError> {
    let secret = || headers.get(MIGRATE_COMPARISON_HEADER).map(HeaderValue::as_bytes);
    match client {
        Client::PlainTcp(_) | Client::Tls(..) if !admits_request(secret) => Err(ApiError::forbidden(
            "Konsul serves no clients while Consul is in charge; see `sudo konsulctl migrate status`".to_owned(),
        )),
        // An agent has checked its own clients.
        Client::PlainTcp(_) | Client::Tls(..) | Client::Agent(_) | Client::Link(_) | Client::AdminSocket(_) => Ok(()),
    }
}
