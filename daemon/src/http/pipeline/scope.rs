//! Parts of the data that a request selects. Consul Enterprise has namespaces and partitions, and connected clusters are peers of
//! each other. Konsul has one of each, called `default`. A request that names another one is refused, because its client would otherwise
//! read, overwrite or delete the data of other clients.
//!
//! Bodies name such parts as well; see [`read_default_scope_name`](crate::go_format::object::read_default_scope_name).

use crate::http::protocol::error::ApiError;
use crate::http::protocol::query::{QueryString, quoted};
use hyper::header::{HeaderMap, HeaderValue};

const SCOPE_PARAMETERS: [&str; 7] = ["ns", "authmethod-ns", "partition", "peer", "sg", "sameness-group", "segment"];
const SCOPE_HEADERS: [(&str, &str); 2] =
    [("x-consul-namespace", "X-Consul-Namespace"), ("x-consul-partition", "X-Consul-Partition")];

/// Refuses a request whose parameters or headers name a scope, such as a namespace or a partition, other than `default` or `_all`.
pub(super) fn require_default_scope(query: &QueryString<'_>, headers: &HeaderMap) -> Result<(), ApiError> {
    let parameters = SCOPE_PARAMETERS
        .iter()
        .flat_map(|name| query.all_values(name).map(move |part| ("query parameter", *name, part)));
    let header_values = SCOPE_HEADERS.iter().flat_map(|(name, shown)| {
        headers.get_all(*name).iter().map(HeaderValue::as_bytes).map(move |part| ("header", *shown, part))
    });
    let Some((kind, name, part)) = parameters.chain(header_values).find(|(_, _, part)| !is_default(part)) else {
        return Ok(());
    };
    // Clients look for Consul's words.
    let about = match name {
        "ns" | "authmethod-ns" | "X-Consul-Namespace" => "Namespaces are a Consul Enterprise feature: ",
        "partition" | "X-Consul-Partition" => "Partitions are a Consul Enterprise feature: ",
        _ => "",
    };
    let name = quoted(name.as_bytes());
    let part = quoted(part);
    let text = format!("Invalid {kind}: {name} - {about}there is no {part}, only \"default\"; leave {name} out");
    Err(ApiError::bad_request(text))
}

/// Returns whether this is the default part. `consul members` sends `_all` for all network segments.
fn is_default(part: &[u8]) -> bool {
    matches!(part, b"" | b"default" | b"_all")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_non_default_namespace_partition_or_peer_is_refused() {
        let refused = |raw: &str, lines: &[(&'static str, &'static str)]| {
            let headers = lines.iter().map(|(name, part)| (name.parse().unwrap(), part.parse().unwrap())).collect();
            require_default_scope(&QueryString::parse(Some(raw)).unwrap(), &headers)
                .err()
                .map(|error| error.to_string())
        };
        for raw in ["", "recurse&ns=", "ns=default&partition=default&peer=", "segment=_all", "nsx=a"] {
            assert_eq!(refused(raw, &[("x-consul-namespace", "default"), ("x-consul-token", "a")]), None, "{raw}");
        }
        for raw in SCOPE_PARAMETERS.map(|name| format!("recurse&{name}=team-a")) {
            assert!(refused(&raw, &[]).is_some(), "{raw}");
        }
        assert!(refused("ns=default&ns=team-a", &[]).is_some(), "whichever of them would count");
        for (name, _) in SCOPE_HEADERS {
            assert!(refused("", &[(name, "team-a")]).is_some(), "{name}");
        }
        let text = "Invalid query parameter: \"ns\" - Namespaces are a Consul Enterprise feature: there is no \"team-a\", only \
            \"default\"; leave \"ns\" out";
        assert_eq!(refused("ns=team-a", &[]).unwrap(), text);
    }
}
