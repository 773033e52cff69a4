//! Addresses to listen on: parses the usual notations, and determines which addresses the kernel allows at the same time.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

/// Parses an address as users of consul, etcd and shells write it: `10.0.0.1:8500`, `:8500` and `*:8500` (all IPv4 addresses),
/// `localhost:8500`, `http://10.0.0.1:8500`, `[::1]:8500`. If only `8500` or `10.0.0.1` is given, `usual` supplies the other part.
pub(super) fn parse_address(text: &str, usual: SocketAddr) -> Option<SocketAddr> {
    let text = text.strip_prefix("http://").map_or(text, |rest| rest.trim_end_matches('/'));
    if text.is_empty() {
        return None;
    }
    if let Ok(address) = text.parse() {
        return Some(address);
    }
    let is_only_port = text.bytes().all(|byte| byte.is_ascii_digit());
    if is_only_port {
        return Some(SocketAddr::new(usual.ip(), text.parse().ok()?));
    }
    let (host, port) = match text.rsplit_once(':') {
        Some((host, port)) if !text.ends_with(']') => (host, port.parse().ok()?),
        // There is no port. In `[::1]`, the last colon is part of the address.
        Some(_) | None => (text, usual.port()),
    };
    Some(SocketAddr::new(parse_ip(host)?, port))
}

/// Parses an IP address. An IPv6 address needs brackets, because its last part could otherwise be a port.
fn parse_ip(host: &str) -> Option<IpAddr> {
    match host {
        "" | "*" => Some(Ipv4Addr::UNSPECIFIED.into()),
        "localhost" => Some(Ipv4Addr::LOCALHOST.into()),
        _address => match host.strip_prefix('[').and_then(|host| host.strip_suffix(']')) {
            Some(v6) => v6.parse::<Ipv6Addr>().ok().map(IpAddr::V6),
            None => host.parse::<Ipv4Addr>().ok().map(IpAddr::V4),
        },
    }
}

/// Returns whether the socket of this address must accept only IPv6 connections. A socket on `[::]` normally accepts IPv4
/// connections too, but the kernel refuses that if another socket has an IPv4 address with the same port.
pub fn is_ipv6_only(address: SocketAddr, listed: &[SocketAddr]) -> bool {
    let is_ipv6_wildcard = is_wildcard(address) && address.is_ipv6();
    let shares_port_with_ipv4 =
        address.port() != 0 && listed.iter().any(|other| other.is_ipv4() && other.port() == address.port());
    is_ipv6_wildcard && shares_port_with_ipv4
}

/// Returns whether the kernel refuses to bind both addresses, provided that `[::]` accepts only IPv6.
pub(super) fn have_bind_conflict(a: SocketAddr, b: SocketAddr) -> bool {
    let same_family = a.is_ipv4() == b.is_ipv4();
    let same_port = a.port() == b.port() && a.port() != 0;
    same_port && same_family && (a.ip() == b.ip() || is_wildcard(a) || is_wildcard(b))
}

fn is_wildcard(address: SocketAddr) -> bool {
    address.ip().is_unspecified()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_read_as_consul_etcd_and_shells_write_them() {
        let usual: SocketAddr = "127.0.0.1:8500".parse().unwrap();
        let table = [
            ("10.0.0.1:8501", "10.0.0.1:8501"),
            (":8501", "0.0.0.0:8501"),
            ("*:8501", "0.0.0.0:8501"),
            ("8501", "127.0.0.1:8501"),
            ("localhost:8501", "127.0.0.1:8501"),
            ("localhost", "127.0.0.1:8500"),
            ("0.0.0.0", "0.0.0.0:8500"),
            ("http://10.0.0.1:8501/", "10.0.0.1:8501"),
            ("http://localhost:8501", "127.0.0.1:8501"),
            ("[::1]:8501", "[::1]:8501"),
            ("[::1]", "[::1]:8500"),
        ];
        for (text, expected) in table {
            assert_eq!(parse_address(text, usual), Some(expected.parse().unwrap()), "{text}");
        }
        let wrong = [
            "",
            ":",
            "n1:8500",
            "10.0.0.1:",
            "::1",
            "::1:8500",
            "https://10.0.0.1:8500",
            "70000",
            ":70000",
            "[::1",
            "a b",
        ];
        for text in wrong {
            assert_eq!(parse_address(text, usual), None, "{text}");
        }
    }

    #[test]
    fn conflicting_listen_addresses_are_detected() {
        let address = |text: &str| text.parse::<SocketAddr>().unwrap();
        let table = [
            ("0.0.0.0:1", "[::]:1", false),
            ("127.0.0.1:1", "[::]:1", false),
            ("127.0.0.1:1", "127.0.0.1:2", false),
            ("127.0.0.1:0", "127.0.0.1:0", false),
            ("127.0.0.1:1", "127.0.0.1:1", true),
            ("127.0.0.1:1", "0.0.0.0:1", true),
            ("[::1]:1", "[::]:1", true),
        ];
        for (a, b, expected) in table {
            assert_eq!(have_bind_conflict(address(a), address(b)), expected, "{a} {b}");
        }
        let both = ["0.0.0.0:1", "[::]:1", "[::]:2"].map(address);
        assert_eq!(both.map(|one| is_ipv6_only(one, &both)), [false, true, false]);
    }
}
