//! Ports of 127.0.0.1 that belong to one test until its process ends.

use std::net::{Ipv4Addr, SocketAddr};
use std::ops::Range;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{self, UnixDatagram};
use std::sync::Mutex;

/// Below the ports that the kernel chooses for connections and for port 0.
const PORTS: Range<u16> = 18_000..24_000;

/// Returns an address without a listener, which no other test and no outgoing connection takes.
pub(crate) fn own_address() -> SocketAddr {
    /// The name of each socket shows other processes that its port is taken.
    static CLAIMS: Mutex<Vec<UnixDatagram>> = Mutex::new(Vec::new());
    for port in PORTS {
        let name = net::SocketAddr::from_abstract_name(format!("konsul-test-port-{port}")).unwrap();
        let Ok(claim) = UnixDatagram::bind_addr(&name) else { continue };
        CLAIMS.lock().unwrap().push(claim);
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        if !is_used_by_another_program(address) {
            return address;
        }
    }
    panic!("all ports of {PORTS:?} are in use");
}

/// Does not bind the port, because a process that another thread starts at this moment would hold a copy of the socket for a while.
fn is_used_by_another_program(address: SocketAddr) -> bool {
    let port = format!(":{:04X}", address.port());
    let has_port = |line: &str| line.split_whitespace().nth(1).is_some_and(|local| local.ends_with(&port));
    // A kernel without IPv6 lacks two of the tables.
    let tables = ["tcp", "udp", "tcp6", "udp6"].map(|table| std::fs::read_to_string(format!("/proc/net/{table}")));
    tables.iter().flatten().any(|table| table.lines().any(has_port))
}
