//! Holds the ports of Consul while neither system has them. It lets requests wait, or passes them on unchanged.
//!
//! So the system that receives the requests can change at once, without a restart. The relay has a thread of its own, because DNS must
//! not wait for a copy.

use super::ports::{ClientPort, Protocol};
use crate::migration::effect_traits::PortTarget;
use anyhow::Context as _;
use rustix::net::{AddressFamily, SocketFlags, SocketType, socket_with, sockopt};
use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    sync::{Arc, Weak},
    time::Duration,
};
use tokio::{
    io::copy_bidirectional,
    net::{TcpListener, TcpSocket, TcpStream, UdpSocket},
    runtime::{Builder, Handle},
    sync::{Semaphore, watch},
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

const LISTEN_BACKLOG: u32 = 4096;
/// The time that a system may need to open its port after a start.
const TARGET_START_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// Resolvers do not wait longer.
const DNS_TIMEOUT: Duration = Duration::from_secs(5);
/// Queries over UDP that wait at one port. Further ones stay in the kernel's buffer.
const PENDING_UDP_QUERIES_MAX: usize = 4096;

/// The receivers of requests; `None`: they wait.
#[derive(Debug, Clone, Copy, Default)]
struct Routes {
    http: Option<PortTarget>,
    dns: Option<PortTarget>,
    /// Counts how often all connections were ended.
    disconnect_generation: u64,
}

pub(super) struct Relay {
    pub(super) runtime: Handle,
    routes: watch::Sender<Routes>,
    tcp_tasks: JoinSet<()>,
    udp_tasks: JoinSet<()>,
    /// The sockets for UDP, which stay open until their last query is answered.
    sockets: Vec<Weak<UdpSocket>>,
}

impl Relay {
    pub(super) fn new() -> anyhow::Result<Self> {
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().context("start the relay")?;
        // It owns the connections, which may last as long as this process.
        let runtime = Box::leak(Box::new(runtime)).handle().clone();
        let routes = watch::Sender::default();
        Ok(Self { runtime, routes, tcp_tasks: JoinSet::new(), udp_tasks: JoinSet::new(), sockets: Vec::new() })
    }

    /// Passes waiting and new requests on.
    pub(super) fn forward_to(&self, http: PortTarget) {
        // Konsul's checks keep running, so it answers DNS queries for as long as the relay has the ports.
        let dns = if http == PortTarget::PortOwner { PortTarget::PortOwner } else { PortTarget::KonsulSidePort };
        self.routes.send_modify(|routes| {
            routes.http = Some(http);
            routes.dns = Some(dns);
        });
    }

    /// Lets new requests wait, during a restart of Konsul.
    pub(super) fn pause(&self) {
        self.routes.send_modify(|routes| {
            routes.http = None;
            routes.dns = None;
        });
    }

    /// Lets new HTTP requests wait, and ends all connections that were passed on. From now on, no client gets a response.
    pub(super) fn pause_http_and_disconnect(&self) {
        self.routes.send_modify(|routes| {
            *routes = Routes {
                http: None,
                dns: Some(PortTarget::KonsulSidePort),
                disconnect_generation: routes.disconnect_generation + 1,
            }
        });
    }

    /// Takes the ports, unless it has them.
    pub(super) fn bind_ports(&mut self, ports: &[ClientPort]) -> anyhow::Result<()> {
        if !self.tcp_tasks.is_empty() {
            return Ok(());
        }
        let _inside = self.runtime.enter();
        let bind = |port: &ClientPort| bind(*port).with_context(|| format!("listen on {}", port.address));
        for (port, listener, socket) in ports.iter().map(bind).collect::<anyhow::Result<Vec<_>>>()? {
            self.tcp_tasks.spawn(accept_connections(listener, port, self.routes.subscribe()));
            if let Some(socket) = socket.map(Arc::new) {
                self.sockets.push(Arc::downgrade(&socket));
                self.udp_tasks.spawn(receive_udp_queries(socket, port, self.routes.subscribe()));
            }
        }
        Ok(())
    }

    /// Frees the TCP ports. systemd can then open all ports, and receives new datagrams in place of the relay.
    pub(super) async fn close_tcp_listeners(&mut self) {
        self.tcp_tasks.shutdown().await;
    }

    /// Stops receiving. Requests that have arrived are still passed on.
    pub(super) async fn close(&mut self) {
        self.close_tcp_listeners().await;
        self.udp_tasks.shutdown().await;
    }

    /// Waits until all queries are answered, after `close`. Consul cannot open a port that another socket has.
    pub(super) async fn wait_until_drained(&mut self) {
        while self.sockets.iter().any(|socket| socket.strong_count() > 0) {
            sleep(RETRY_DELAY).await;
        }
        self.sockets.clear();
    }
}

fn bind(port: ClientPort) -> io::Result<(ClientPort, TcpListener, Option<UdpSocket>)> {
    let stream = tcp_socket(port.address)?;
    stream.set_reuseaddr(true)?;
    stream.bind(port.address)?;
    let listener = stream.listen(LISTEN_BACKLOG)?;
    if port.protocol != Protocol::Dns {
        return Ok((port, listener, None));
    }
    let family = if port.address.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let socket = socket_with(family, SocketType::DGRAM, SocketFlags::CLOEXEC | SocketFlags::NONBLOCK, None)?;
    sockopt::set_socket_reuseaddr(&socket, true)?;
    rustix::net::bind(&socket, &port.address)?;
    Ok((port, listener, Some(UdpSocket::from_std(socket.into())?)))
}

fn tcp_socket(address: SocketAddr) -> io::Result<TcpSocket> {
    if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }
}

/// Waits until requests for this port are passed on. Returns the address for them, and the number of disconnects.
async fn wait_for_route(port: ClientPort, routes: &mut watch::Receiver<Routes>) -> io::Result<(SocketAddr, u64)> {
    loop {
        let current = *routes.borrow_and_update();
        let target = if port.protocol == Protocol::Dns { current.dns } else { current.http };
        if let Some(target) = target {
            return Ok((port.address_of(target), current.disconnect_generation));
        }
        routes.changed().await.map_err(io::Error::other)?;
    }
}

#[expect(clippy::disallowed_methods, reason = "a connection outlasts its listener, and ends with its client")]
async fn accept_connections(listener: TcpListener, port: ClientPort, routes: watch::Receiver<Routes>) {
    loop {
        match listener.accept().await {
            // A failure ends the connection, which its client notices.
            Ok((client, _)) => drop(tokio::spawn(forward_stream(client, port, routes.clone()))),
            // For example, there are too many open files.
            Err(_) => sleep(RETRY_DELAY).await,
        }
    }
}

/// Connects a client to the system that gets the requests, as soon as there is one and it listens. Then copies in both directions
/// until the connection ends or the relay disconnects its clients.
async fn forward_stream(
    mut client: TcpStream,
    port: ClientPort,
    mut routes: watch::Receiver<Routes>,
) -> io::Result<()> {
    // Both systems give clients on the loopback address a special treatment, so the others must not seem to be there.
    let local_ip = client.local_addr()?.ip().to_canonical();
    let source = if local_ip.is_loopback() { None } else { Some(local_ip) };
    let mut first_failure = None;
    let (mut server, generation) = loop {
        let (address, generation) = wait_for_route(port, &mut routes).await?;
        match connect(address, source).await {
            Ok(server) => break (server, generation),
            Err(error) => {
                let failing_since = first_failure.get_or_insert_with(Instant::now);
                if failing_since.elapsed() > TARGET_START_TIMEOUT {
                    return Err(error);
                }
            }
        }
        sleep(RETRY_DELAY).await;
    };
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    tokio::select! {
        // No response may pass after a disconnect.
        biased;
        _ = routes.wait_for(|routes| routes.disconnect_generation != generation) => Ok(()),
        copied = copy_bidirectional(&mut client, &mut server) => copied.map(drop),
    }
}

async fn connect(address: SocketAddr, source: Option<IpAddr>) -> io::Result<TcpStream> {
    let socket = tcp_socket(address)?;
    if let Some(ip) = source.filter(|ip| ip.is_ipv4() == address.is_ipv4()) {
        socket.bind(SocketAddr::new(ip, 0))?;
    }
    socket.connect(address).await
}

/// Forwards each query in a task of its own, which sends it again whenever the routes change before the reply arrives.
#[expect(clippy::disallowed_methods, reason = "a query outlasts its listener, and ends by its timeout")]
async fn receive_udp_queries(socket: Arc<UdpSocket>, port: ClientPort, routes: watch::Receiver<Routes>) {
    let slots = Arc::new(Semaphore::new(PENDING_UDP_QUERIES_MAX));
    let mut buffer = vec![0; usize::from(u16::MAX)];
    while let Ok(slot) = Arc::clone(&slots).acquire_owned().await {
        let Ok((length, client)) = socket.recv_from(&mut buffer).await else { continue };
        let socket = Arc::clone(&socket);
        let query = buffer[..length].to_vec();
        let mut routes = routes.clone();
        // After a failure, the resolver repeats its query.
        drop(tokio::spawn(timeout(DNS_TIMEOUT, async move {
            let _slot = slot;
            loop {
                let (address, _) = wait_for_route(port, &mut routes).await?;
                tokio::select! {
                    Ok(reply) = forward_query(address, &query) => return socket.send_to(&reply, client).await,
                    // The system that was asked may have stopped.
                    _ = routes.changed() => {}
                }
            }
        })));
    }
}

async fn forward_query(address: SocketAddr, query: &[u8]) -> io::Result<Vec<u8>> {
    let any: IpAddr = if address.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(address).await?;
    socket.send(query).await?;
    let mut reply = Vec::with_capacity(usize::from(u16::MAX));
    socket.recv_buf(&mut reply).await?;
    Ok(reply)
}
