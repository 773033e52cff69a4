//! Restricts the requests that a browser may send on behalf of a web page.
//!
//! A browser lets every page send requests to every address, including this host. It hides the responses from pages of
//! other origins, but a write has taken effect by then. So requests that may change something are refused if they come from a
//! page of another origin. A page may also point its own host name to this host (DNS rebinding). Then it has the same
//! origin, and could read everything. So clients on this host must use a host name that is known to belong to this node.
//!
//! Other clients send neither `Origin` nor `Sec-Fetch-Site`, and use addresses or known names. This module does not depend on routes.

use crate::http::context::NodeState;
use crate::http::protocol::client::Client;
use crate::http::protocol::error::ApiError;
use hyper::header::{HOST, HeaderMap, HeaderValue, ORIGIN};
use hyper::http::request::Parts;
use hyper::{Method, Uri};
use std::fs;
use std::net::IpAddr;

/// The host names that are defined on this host.
const HOSTS_FILE: &str = "/etc/hosts";

/// Refuses requests that no web page may send.
pub(crate) fn check_browser_request(node: &NodeState<'_>, client: &Client, parts: &Parts) -> Result<(), ApiError> {
    // A proxy has already checked the requests of its clients, which use the host names of the proxy.
    if client.is_proxy() {
        return Ok(());
    }
    // Only programs on this host, including its browser, can reach a loopback address, and their own address is a loopback address, too.
    let is_loopback_client = client.address().is_some_and(|address| address.to_canonical().is_loopback());
    if is_loopback_client
        && let Some(host) =
            parts.headers.get_all(HOST).iter().map(header_text).find(|host| !is_known_host(node, strip_port(host)))
    {
        node.host().refusal_metrics().unknown_host.inc();
        return Err(ApiError::forbidden(format!(
            "{:?} is not an allowed host name of this node; use localhost or an address, or add the name to \
                 `http.allowed_hosts` in the configuration of this node",
            strip_port(host)
        )));
    }
    let only_reads = matches!(parts.method, Method::GET | Method::HEAD | Method::OPTIONS);
    if !only_reads && let Some(origin) = foreign_origin(&parts.headers, &node.host().limits.current().allowed_hosts) {
        node.host().refusal_metrics().cross_origin.inc();
        return Err(ApiError::forbidden(format!(
            "web pages of {origin} may not change anything here; if that is intended, add their host name to \
                 `http.allowed_hosts` in the configuration of this node"
        )));
    }
    Ok(())
}

/// Returns the text of a header. Invalid text is replaced by one that matches nothing.
fn header_text(value: &HeaderValue) -> &str {
    value.to_str().unwrap_or("?.?")
}

/// Returns the host without its port.
fn strip_port(host: &str) -> &str {
    match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|b| b.is_ascii_digit()) => name,
        Some(_) | None => host,
    }
}

fn is_known_host(node: &NodeState<'_>, name: &str) -> bool {
    let name = name.strip_suffix('.').unwrap_or(name);
    let is_name = |other: &str| other.eq_ignore_ascii_case(name);
    let advertised = || node.host().config.advertise.parse::<Uri>().ok()?.host().map(is_name);
    is_safe_from_dns_rebinding(name)
        || is_in_private_domain(name)
        || node.host().limits.current().allowed_hosts.iter().any(|allowed| allowed == "*" || is_name(allowed))
        || is_name(&node.host().node_name)
        || advertised() == Some(true)
        || is_issuer_host(node, name)
        || fs::read_to_string(HOSTS_FILE).is_ok_and(|hosts| hosts_file_defines(&hosts, name))
}

/// Returns whether the name is under a domain that public name servers do not resolve. Such a name may belong to a tenant.
fn is_in_private_domain(name: &str) -> bool {
    name.rsplit_once('.')
        .is_some_and(|(_, last)| ["internal", "consul"].iter().any(|known| last.eq_ignore_ascii_case(known)))
}

/// Returns the tenant to which the host of this request is reserved, if there is one.
pub(crate) fn tenant_for_host_header(node: &NodeState<'_>, headers: &HeaderMap) -> Option<String> {
    let NodeState::Member(context) = node else { return None };
    let host = header_text(headers.get(HOST)?);
    // Most clients use an address or a short name, which cannot belong to a tenant.
    if is_safe_from_dns_rebinding(strip_port(host)) {
        return None;
    }
    let tenants = context.cluster.issuer.tenant_store().tenants().ok()?;
    tenants.find_by_domain(host).map(|tenant| tenant.name.clone())
}

/// Returns whether this is the host name of a tenant. A proxy on this host forwards the name that verifiers use for the tenant.
fn is_issuer_host(node: &NodeState<'_>, name: &str) -> bool {
    let NodeState::Member(context) = node else { return false };
    let tenants = context.cluster.issuer.tenant_store().tenants();
    tenants.is_ok_and(|tenants| tenants.list.iter().any(|tenant| tenant.issuer_host().eq_ignore_ascii_case(name)))
}

/// Returns whether no public name server resolves this host: an address, a name without a dot, or a name under
/// `localhost`.
fn is_safe_from_dns_rebinding(name: &str) -> bool {
    // A host that ends in a number is an address, also in an old notation such as 127.1.
    let last = name.rsplit('.').next().unwrap_or(name);
    let is_number = match last.strip_prefix("0x") {
        Some(hex) => hex.bytes().all(|b| b.is_ascii_hexdigit()),
        None => !last.is_empty() && last.bytes().all(|b| b.is_ascii_digit()),
    };
    is_number || !name.contains('.') || name.starts_with('[') || last.eq_ignore_ascii_case("localhost")
}

/// Returns whether a file in the format of `/etc/hosts` defines this name.
fn hosts_file_defines(hosts: &str, name: &str) -> bool {
    hosts.lines().any(|line| {
        let line = line.split('#').next().unwrap_or_default();
        let mut words = line.split_ascii_whitespace();
        words.next().is_some_and(|address| address.parse::<IpAddr>().is_ok())
            && words.any(|known| known.eq_ignore_ascii_case(name))
    })
}

/// Returns the origin of the page that sends this request, unless it is that of this node or its host is in `allowed`. The header
/// `Sec-Fetch-Site` decides if it is present. Without it, `Origin` is compared with `Host`.
fn foreign_origin<'h>(headers: &'h HeaderMap, allowed: &[String]) -> Option<&'h str> {
    let origin = headers.get(ORIGIN).map(header_text);
    let origin_host = origin.and_then(|origin| origin.split_once("://")).map(|(_, host)| host);
    if origin_host.is_some_and(|host| allowed.iter().any(|allowed| allowed.eq_ignore_ascii_case(strip_port(host)))) {
        return None;
    }
    let shown_origin = origin.filter(|origin| *origin != "null").unwrap_or("another site");
    match headers.get("sec-fetch-site").map(HeaderValue::as_bytes) {
        // `none`: the user entered the address, and no page sends the request.
        Some(b"same-origin" | b"none") => None,
        // Another port of the same host is `same-site`.
        Some(_) => Some(shown_origin),
        // Browsers send this header only to https and to this host. Behind a proxy, `Host` may be the name that the proxy uses for this
        // node.
        None => match origin {
            Some(origin) if !is_same_origin(origin, headers.get(HOST).map(header_text)) => Some(shown_origin),
            Some(_) | None => None,
        },
    }
}

/// Returns whether a page of this origin is served under this `Host`.
fn is_same_origin(origin: &str, host: Option<&str>) -> bool {
    let Some((scheme, at)) = origin.split_once("://") else { return false };
    let usual_port = if scheme == "https" { ":443" } else { ":80" };
    let without = |host: &str| host.strip_suffix(usual_port).unwrap_or(host).to_ascii_lowercase();
    host.is_some_and(|host| without(host) == without(at))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Some headers of a request.
    type HeaderPairs = [(&'static str, &'static str)];

    fn headers(lines: &HeaderPairs) -> HeaderMap {
        lines.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect()
    }

    #[test]
    fn ip_addresses_localhost_and_single_label_names_are_safe_from_dns_rebinding() {
        let safe = ["127.0.0.1", "10.1.2.3", "[::1]", "[fe80::1%25eth0]", "127.1", "0x7f.0x1", "2130706433"];
        for name in safe.iter().chain(&["localhost", "konsul.localhost", "ip6-localhost", "n1", ""]) {
            assert!(is_safe_from_dns_rebinding(name), "{name}");
        }
        for name in ["evil.example", "127.0.0.1.evil.example", "localhost.evil.example", "1.example", "?.?"] {
            assert!(!is_safe_from_dns_rebinding(name), "{name}");
        }
    }

    #[test]
    fn only_the_last_label_makes_a_domain_private() {
        let names = ["host.docker.internal", "consul.service.CONSUL", "internal.example.net", "a.notconsul"];
        assert_eq!(names.map(is_in_private_domain), [true, true, false, false]);
    }

    #[test]
    fn a_host_is_compared_without_its_port() {
        let table = [("a.example:8500", "a.example"), ("a.example", "a.example"), ("[::1]:8500", "[::1]")];
        for (host, name) in table {
            assert_eq!(strip_port(host), name);
        }
        assert!(is_safe_from_dns_rebinding(strip_port("[::1]")));
    }

    #[test]
    fn names_in_the_hosts_file_are_recognized_except_in_comments_and_invalid_lines() {
        let hosts = "127.0.0.1 localhost\n# 127.0.0.1 off.example\n127.0.1.1\tn1.example.net n1 # spare.example\nbad b.example\n";
        assert!(hosts_file_defines(hosts, "N1.example.net"));
        for name in ["off.example", "spare.example", "b.example", "127.0.1.1", "example.net"] {
            assert!(!hosts_file_defines(hosts, name), "{name}");
        }
    }

    #[test]
    fn only_browser_requests_from_other_origins_that_are_not_allowed_count_as_foreign() {
        let allowed = ["portal.example".to_owned()];
        let (host, proxied) = (("host", "localhost:8500"), ("host", "konsul.example"));
        let table: [(&HeaderPairs, Option<&str>); 16] = [
            // Clients that are not browsers.
            (&[host], None),
            (&[], None),
            (&[host, ("sec-fetch-mode", "cors")], None),
            // A page that is served from the same host and port.
            (&[host, ("origin", "http://localhost:8500"), ("sec-fetch-site", "same-origin")], None),
            (&[host, ("origin", "http://LOCALHOST:8500")], None),
            (&[host, ("origin", "null"), ("sec-fetch-site", "same-origin")], None),
            (&[host, ("sec-fetch-site", "none")], None),
            // Behind a proxy.
            (&[proxied, ("origin", "https://konsul.example")], None),
            (&[("host", "konsul.example:443"), ("origin", "https://konsul.example")], None),
            (&[host, ("origin", "https://konsul.example"), ("sec-fetch-site", "same-origin")], None),
            (&[host, ("origin", "http://portal.example:3000"), ("sec-fetch-site", "cross-site")], None),
            // Pages of other origins.
            (
                &[host, ("origin", "http://localhost:3000"), ("sec-fetch-site", "same-site")],
                Some("http://localhost:3000"),
            ),
            (&[host, ("origin", "https://evil.example")], Some("https://evil.example")),
            (&[host, ("sec-fetch-site", "cross-site")], Some("another site")),
            (&[host, ("origin", "null")], Some("another site")),
            (&[host, ("origin", "https://portal.example.evil.example")], Some("https://portal.example.evil.example")),
        ];
        for (lines, expected) in table {
            assert_eq!(foreign_origin(&headers(lines), &allowed), expected, "{lines:?}");
        }
    }
}
