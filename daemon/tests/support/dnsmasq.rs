//! A real DNS server with configurable records.

use super::janitor::Janitor;
use super::wait::wait_until;
use std::fs;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU8, Ordering};
use tempfile::TempDir;

/// Each server has its own address, so the port can be fixed.
pub(crate) const PORT: u16 = 5300;

pub(crate) struct Dnsmasq {
    address: SocketAddr,
    running: Option<Child>,
    // Dropped after the process: it ends remaining processes, then removes the directory.
    _janitor: Janitor,
    dir: TempDir,
}

impl Dnsmasq {
    /// Reserves an address, without starting a server yet.
    pub(crate) fn reserve() -> Dnsmasq {
        static NEXT: AtomicU8 = AtomicU8::new(1);
        let [.., high, low] = std::process::id().to_be_bytes();
        let ip = Ipv4Addr::new(127, 100 | (high & 0x1f), low, NEXT.fetch_add(1, Ordering::Relaxed));
        Dnsmasq::at(IpAddr::V4(ip))
    }

    /// Prepares a server at this address of the host.
    pub(crate) fn at(ip: IpAddr) -> Dnsmasq {
        let dir = tempfile::Builder::new().prefix("konsul-dns-").tempdir().unwrap();
        let janitor = Janitor::start(dir.path(), "");
        Dnsmasq { address: SocketAddr::from((ip, PORT)), running: None, _janitor: janitor, dir }
    }

    /// Answers for example.test from now on, with only these records and this TTL.
    pub(crate) fn start(ttl_s: u32, records: &[&str]) -> Dnsmasq {
        let mut server = Dnsmasq::reserve();
        server.restart(ttl_s, records);
        server
    }

    pub(crate) fn restart(&mut self, ttl_s: u32, records: &[&str]) {
        self.stop();
        let (ip, port) = (self.address.ip(), self.address.port());
        let text = format!(
            "port={port}\nlisten-address={ip}\nbind-interfaces\nno-resolv\nno-hosts\nuser=root\npid-file=\n\
             local=/example.test/\nlocal-ttl={ttl_s}\n{}\n",
            records.join("\n")
        );
        let file = self.dir.path().join("dnsmasq.conf");
        fs::write(&file, text).unwrap();
        let mut command = Command::new("dnsmasq");
        command.arg("--keep-in-foreground").arg(format!("--conf-file={}", file.display()));
        let child = command.stdin(Stdio::null()).spawn().expect("dnsmasq is there: apt-get install dnsmasq-base");
        self.running = Some(child);
        self.wait_for_answers();
    }

    pub(crate) fn stop(&mut self) {
        if let Some(mut child) = self.running.take() {
            child.kill().unwrap();
            child.wait().unwrap();
        }
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.address
    }

    /// The server binds TCP after UDP.
    fn wait_for_answers(&mut self) {
        wait_until(&format!("dnsmasq listens on {}", self.address), || {
            let ended = self.running.as_mut().and_then(|child| child.try_wait().unwrap());
            assert!(ended.is_none(), "dnsmasq ended with {ended:?}");
            TcpStream::connect(self.address).map(drop).map_err(|error| error.to_string())
        });
    }
}

impl Drop for Dnsmasq {
    fn drop(&mut self) {
        self.stop();
    }
}
