//! Loopback addresses that only one cluster uses, so that clusters run in parallel on the default ports.

use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, TcpListener};
use std::sync::atomic::{AtomicU32, Ordering};

/// A socket on this port of the last address shows other processes that the subnet is in use.
const CLAIM_PORT: u16 = 8299;

pub(crate) struct Subnet {
    prefix: [u8; 3],
    _claim: TcpListener,
}

impl Subnet {
    /// Reserves 254 addresses. A process takes other ones each time, so that late requests of a test do not reach the next cluster.
    pub(crate) fn reserve() -> Subnet {
        static TAKEN: AtomicU32 = AtomicU32::new(0);
        loop {
            let number = (std::process::id() << 8) + TAKEN.fetch_add(1, Ordering::Relaxed);
            let [.., high, low] = number.to_be_bytes();
            // 127.0.0.0/16 is left to the programs of the machine.
            let prefix = [127, high.max(1), low];
            match TcpListener::bind((Ipv4Addr::new(127, prefix[1], low, 254), CLAIM_PORT)) {
                Ok(claim) => return Subnet { prefix, _claim: claim },
                Err(error) => assert_eq!(error.kind(), ErrorKind::AddrInUse, "reserve the addresses {prefix:?}"),
            }
        }
    }

    pub(crate) fn address(&self, host: usize) -> IpAddr {
        let [first, second, third] = self.prefix;
        IpAddr::V4(Ipv4Addr::new(first, second, third, u8::try_from(host).unwrap()))
    }
}
