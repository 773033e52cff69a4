//! A node with a DNS server.

use crate::dns::recording::{DnsTransport, query};
use crate::support::own_address;
use crate::wire::client::{self, Address, Request};
use serde_json::Value;
use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

/// An election takes a second, and longer on a busy machine.
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// The name of the node, which is not part of any other name.
pub(crate) const NAME: &str = "server-1";
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);

/// A running node, killed when dropped.
pub(crate) struct Server {
    process: Child,
    pub(crate) http: Address,
    pub(crate) dns: SocketAddr,
    _data: tempfile::TempDir,
}

impl Server {
    /// Starts a cluster of one node with these settings.
    pub(crate) fn start(settings: &[&str]) -> Server {
        Server::start_with(settings, &[])
    }

    /// Starts it with these environment variables.
    pub(crate) fn start_with(settings: &[&str], variables: &[(&str, &Path)]) -> Server {
        let server = Server::start_until("/health/ready", settings, variables);
        let zone = query("consul", "SOA", None);
        // The last four bits of the flags are the response code.
        server.wait_until("answers from its state", || ask(server.dns, &zone, DnsTransport::Udp)[3] & 0xf == 0);
        server
    }

    pub(crate) fn wait_until(&self, what: &str, is_so: impl Fn() -> bool) {
        let end = Instant::now() + START_TIMEOUT;
        while !is_so() {
            assert!(Instant::now() < end, "konsuld never {what}");
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    /// Starts a node that waits for a command to form or join a cluster.
    pub(crate) fn start_without_cluster() -> Server {
        Server::start_until("/health/live", &["cluster.form=init", "peer.listen=127.0.0.1:0"], &[])
    }

    fn start_until(probe: &str, settings: &[&str], variables: &[(&str, &Path)]) -> Server {
        let data = tempfile::tempdir().unwrap();
        let [http, dns] = [own_address(), own_address()];
        let mut command = Command::new(env!("CARGO_BIN_EXE_konsuld"));
        command.arg("--data-dir").arg(data.path()).arg("--http").arg(http.to_string()).args(["--node-name", NAME]);
        let listen = format!("dns.listen={dns}");
        let small =
            ["storage.free_reserve=16MiB", "storage.log_prealloc=1MiB", "storage.ballast=0", "cluster.open=true"];
        for setting in settings.iter().chain(&small).chain(&[listen.as_str()]) {
            command.args(["--set", setting]);
        }
        let process = command.envs(variables.iter().copied()).stdout(Stdio::null()).spawn().unwrap();
        let server = Server { process, http: Address(http), dns, _data: data };
        server.wait_until(probe, || client::get(server.http, probe).is_ok_and(|answer| answer.status == 200));
        server
    }

    pub(crate) fn register(&self, registration: &Value) {
        self.put("/v1/catalog/register", registration);
    }

    pub(crate) fn put(&self, path: &str, body: &Value) {
        let body = Some(serde_json::to_vec(body).unwrap());
        let request = Request { method: "PUT".to_owned(), path: path.to_owned(), body, ..Request::default() };
        let answer = client::send(self.http, &request).unwrap();
        assert_eq!(answer.status, 200, "{path}: {}", String::from_utf8_lossy(&answer.body));
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if let Err(error) = self.process.kill().and_then(|()| self.process.wait()) {
            eprintln!("konsuld was not stopped: {error}");
        }
    }
}

/// Sends a query and returns the reply.
pub(crate) fn ask(server: SocketAddr, query: &[u8], over: DnsTransport) -> Vec<u8> {
    match over {
        DnsTransport::Udp => {
            let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
            socket.set_read_timeout(Some(REPLY_TIMEOUT)).unwrap();
            socket.connect(server).unwrap();
            socket.send(query).unwrap();
            let mut reply = vec![0; 65_535];
            let length = socket.recv(&mut reply).expect("a reply comes in time");
            reply.truncate(length);
            reply
        }
        DnsTransport::Tcp => {
            let mut stream = TcpStream::connect(server).unwrap();
            stream.set_read_timeout(Some(REPLY_TIMEOUT)).unwrap();
            stream.write_all(&u16::try_from(query.len()).unwrap().to_be_bytes()).unwrap();
            stream.write_all(query).unwrap();
            let mut length = [0; 2];
            stream.read_exact(&mut length).unwrap();
            let mut reply = vec![0; usize::from(u16::from_be_bytes(length))];
            stream.read_exact(&mut reply).unwrap();
            reply
        }
    }
}
