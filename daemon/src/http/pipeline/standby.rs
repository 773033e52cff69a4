//! Refuses clients while Consul is in charge of this host.

use crate::http::protocol::client::Client;
use crate::http::protocol::error::ApiError;
use crate::standby::admits_request;
use hyper::header::{HeaderMap, HeaderValue};

/// Lets the comparison of `konsulctl migrate` through. It grants no permission.
const SECRET_HEADER: &str = "x-konsul-comparison";

pub(super) fn check(client: &Client, headers: &HeaderMap) -> Result<(), ApiError> {
    let secret = || headers.get(SECRET_HEADER).map(HeaderValue::as_bytes);
    match client {
        Client::Remote(_) | Client::Encrypted(..) if !admits_request(secret) => Err(ApiError::forbidden(
            "Konsul serves no clients while Consul is in charge; see `sudo konsulctl migrate status`".to_owned(),
        )),
        // An agent has checked its own clients.
        Client::Remote(_) | Client::Encrypted(..) | Client::Agent(_) | Client::Local(_) => Ok(()),
    }
}
