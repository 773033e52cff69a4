//! Rejects checks that can never pass. Their author learns of the mistake at once, not when a service is wrongly reported as dead.

use super::{HttpProbe, Probe};
use crate::checks::target::{Address, Url};
use hyper::Method;
use hyper::header::{HeaderName, HeaderValue};

/// Returns the reason why the check can never pass, or `None`.
pub(super) fn why_probe_cannot_pass(probe: &Probe) -> Option<String> {
    match probe {
        Probe::Http(probe) => why_http_cannot_pass(probe),
        Probe::Tcp { address, .. }
        | Probe::Udp { address }
        | Probe::Grpc { address, .. }
        | Probe::H2Ping { address, .. } => Address::parse(address).err(),
        Probe::Script { args } if args.first().is_some_and(String::is_empty) => Some("Args contains no command".into()),
        Probe::Script { .. } | Probe::Ttl(_) | Probe::Alias { .. } | Probe::Unit { .. } => None,
    }
}

fn why_http_cannot_pass(probe: &HttpProbe) -> Option<String> {
    if let Err(why) = Url::parse(&probe.url) {
        return Some(why);
    }
    if Method::from_bytes(probe.method.as_bytes()).is_err() {
        return Some(format!("{:?} is not an HTTP method", probe.method));
    }
    if let Some(status) = probe.expected_status.filter(|status| !(200..600).contains(status)) {
        return Some(format!("ExpectedStatus is {status}, but a response has a status from 200 to 599"));
    }
    for (name, values) in &probe.header {
        let is_valid = HeaderName::from_bytes(name.as_bytes()).is_ok()
            && values.iter().all(|value| HeaderValue::from_bytes(value.trim().as_bytes()).is_ok());
        if !is_valid {
            return Some(format!("{name:?} is not a valid HTTP header, or has an invalid value"));
        }
    }
    None
}
