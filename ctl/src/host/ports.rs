//! Finds out which TCP ports are open. A process is named by its directory in /proc.

use std::{
    collections::HashSet,
    fs,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    path::Path,
};

/// The state of a listening socket in /proc/net/tcp.
const TCP_STATE_LISTEN: &str = "0A";

/// Returns the addresses on which this process listens.
pub(crate) fn listening_addresses(process: &Path) -> Vec<SocketAddr> {
    let inodes: HashSet<String> = open_sockets(process).collect();
    listening_sockets(process)
        .into_iter()
        .filter(|(_, inode)| inodes.contains(inode))
        .map(|(address, _)| address)
        .collect()
}

/// Returns the inode of each socket that this process has open.
pub(crate) fn open_sockets(process: &Path) -> impl Iterator<Item = String> + use<> {
    let links =
        fs::read_dir(process.join("fd")).into_iter().flatten().flatten().filter_map(|fd| fs::read_link(fd.path()).ok());
    links.filter_map(|link| Some(link.to_str()?.strip_prefix("socket:[")?.strip_suffix(']')?.to_owned()))
}

/// Returns the addresses on which any process in the network of this one listens, with the inode of each socket.
pub(crate) fn listening_sockets(process: &Path) -> Vec<(SocketAddr, String)> {
    let read = |file: &str| fs::read_to_string(process.join(file)).unwrap_or_default();
    [read("net/tcp"), read("net/tcp6")]
        .iter()
        .flat_map(|text| text.lines().filter_map(parse_listening_socket))
        .collect()
}

/// Parses a line with `sl local_address rem_address st … inode` (proc(5)).
fn parse_listening_socket(line: &str) -> Option<(SocketAddr, String)> {
    let mut fields = line.split_whitespace().skip(1);
    let local = fields.next()?;
    let state = fields.nth(1)?;
    let inode = fields.nth(5)?;
    if state != TCP_STATE_LISTEN {
        return None;
    }
    let (ip, port) = local.split_once(':')?;
    // The address consists of words in the byte order of the host.
    let mut bytes = Vec::new();
    for word in 0..ip.len() / 8 {
        bytes.extend(u32::from_str_radix(ip.get(word * 8..word * 8 + 8)?, 16).ok()?.to_ne_bytes());
    }
    let ip = match bytes.len() {
        4 => IpAddr::V4(Ipv4Addr::from(<[u8; 4]>::try_from(bytes).ok()?)),
        _ => IpAddr::V6(Ipv6Addr::from(<[u8; 16]>::try_from(bytes).ok()?)),
    };
    let address = SocketAddr::new(ip, u16::from_str_radix(port, 16).ok()?);
    Some((address, inode.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listening_sockets_are_parsed_from_the_kernels_socket_table() {
        let line =
            "   0: 0100007F:2134 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 4711 1 0";
        assert_eq!(parse_listening_socket(line), Some(("127.0.0.1:8500".parse().expect("address"), "4711".to_owned())));
        let six = "   1: 00000000000000000000000001000000:2134 00000000000000000000000000000000:0000 0A 00000000:00000000 \
                   00:00000000 00000000     0        0 4712 1 0";
        assert_eq!(parse_listening_socket(six), Some(("[::1]:8500".parse().expect("address"), "4712".to_owned())));
        let connected = line.replace(" 0A ", " 01 ");
        assert_eq!(parse_listening_socket(&connected), None);
        assert_eq!(
            parse_listening_socket("  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt"),
            None
        );
    }
}
