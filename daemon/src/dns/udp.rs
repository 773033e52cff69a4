//! Answers queries over UDP.

use super::resolver::Protocol;
use super::responder::{Client, QueryAdmission, Responder};
use nix::libc::{in_addr, in_pktinfo, in6_addr, in6_pktinfo};
use nix::sys::socket::{
    ControlMessage, ControlMessageOwned, MsgFlags, SockaddrStorage, recvmsg, sendmsg, setsockopt, sockopt,
};
use std::io::{self, IoSlice, IoSliceMut};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::AsRawFd as _;
use std::rc::Rc;
use std::time::Duration;
use tokio::io::Interest;
use tokio::net::UdpSocket;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// Maximum size of a query. Valid queries with all usual options are smaller.
pub(super) const QUERY_BYTES_MAX: usize = 4_096;
/// Maximum number of queries that are answered before other tasks of the thread run.
const QUERIES_PER_BATCH_MAX: usize = 64;
/// Pause after an error of the socket.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(50);

/// A received query.
pub(super) struct Datagram {
    pub(super) len: usize,
    source_address: SockaddrStorage,
    pub(super) client: IpAddr,
    /// The destination address of the query, if the socket has several addresses.
    destination_ip: Option<IpAddr>,
}

/// Answers queries until `stop` is cancelled. Later queries stay in the socket. If it belongs to systemd, the next process answers
/// them.
pub(super) async fn serve(socket: std::net::UdpSocket, responder: Rc<Responder>, stop: CancellationToken) {
    let address = socket.local_addr();
    if let Err(error) = serve_socket(socket, &responder, &stop).await {
        tracing::error!(?address, %error, "the node no longer serves DNS over UDP; restart it");
    }
}

/// Answers queries until `stop` is cancelled, and then waits for the unfinished replies. Each batch of queries shares one permit.
async fn serve_socket(
    socket: std::net::UdpSocket,
    responder: &Rc<Responder>,
    stop: &CancellationToken,
) -> io::Result<()> {
    socket.set_nonblocking(true)?;
    let is_wildcard = enable_pktinfo(&socket)?;
    let socket = Rc::new(UdpSocket::from_std(socket)?);
    let replies = ReplySender { socket: Rc::clone(&socket), tasks: TaskTracker::new() };
    let mut query = vec![0; QUERY_BYTES_MAX];
    let mut reply = Vec::new();
    while let Some(ready) = stop.run_until_cancelled(socket.readable()).await {
        ready?;
        let permit = responder.permit().await;
        for _ in 0..QUERIES_PER_BATCH_MAX {
            let arrived = match socket.try_io(Interest::READABLE, || receive(&socket, &mut query, is_wildcard)) {
                Ok(Some(arrived)) => arrived,
                Ok(None) => continue,
                // All pending queries have been read.
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) => {
                    tracing::warn!(%error, "cannot receive DNS queries");
                    sleep(RETRY_DELAY).await;
                    break;
                }
            };
            reply.clear();
            let query = &query[..arrived.len];
            let client = Client::Udp(arrived.client);
            let Some(deferred) = responder.respond(query, client, permit.as_ref(), &mut reply) else {
                replies.send(&responder.admission, query, &mut reply, arrived).await;
                continue;
            };
            // Another datacenter has to complete this reply. A task waits for it, so that the batch continues.
            let query = query.to_vec();
            let sender = replies.clone();
            let responder = Rc::clone(responder);
            replies.tasks.spawn_local(async move {
                let mut reply = responder.complete(deferred, &query, client).await;
                sender.send(&responder.admission, &query, &mut reply, arrived).await;
            });
        }
    }
    replies.tasks.close();
    replies.tasks.wait().await;
    Ok(())
}

/// Sends the replies of a socket.
#[derive(Clone)]
pub(super) struct ReplySender {
    pub(super) socket: Rc<UdpSocket>,
    /// Owns the replies that wait for a recursor or for another datacenter.
    pub(super) tasks: TaskTracker,
}

impl ReplySender {
    /// Sends a reply, if there is one. A reply that needs a recursor is completed and sent by a task of its own, so the caller does not
    /// wait for it.
    pub(super) async fn send(&self, admission: &QueryAdmission, query: &[u8], reply: &mut [u8], arrived: Datagram) {
        let Some(unfinished) = admission.pending_recursion(query, reply, arrived.client) else {
            return self.send_now(reply, &arrived).await;
        };
        let replies = self.clone();
        self.tasks.spawn_local(async move {
            if let Some(reply) = unfinished.finish(Protocol::Udp).await {
                replies.send_now(&reply, &arrived).await;
            }
        });
    }

    async fn send_now(&self, reply: &[u8], arrived: &Datagram) {
        if !reply.is_empty()
            && let Err(error) = self.socket.async_io(Interest::WRITABLE, || send(&self.socket, reply, arrived)).await
        {
            // The client repeats its query, or is gone.
            tracing::debug!(%error, client = %arrived.client, "a DNS reply was not sent");
        }
    }
}

/// Enables the destination address of received queries, if the socket listens on all addresses of the host. Its replies must come
/// from the queried address, because clients ignore others. Returns whether this is such a socket.
pub(super) fn enable_pktinfo(socket: &std::net::UdpSocket) -> io::Result<bool> {
    match socket.local_addr()? {
        address if !address.ip().is_unspecified() => return Ok(false),
        SocketAddr::V4(_) => setsockopt(socket, sockopt::Ipv4PacketInfo, &true)?,
        SocketAddr::V6(_) => setsockopt(socket, sockopt::Ipv6RecvPacketInfo, &true)?,
    }
    Ok(true)
}

/// Receives a query. Returns `None` if it has no address to reply to. On a wildcard socket, also reads the queried address from the control
/// messages.
pub(super) fn receive(socket: &UdpSocket, query: &mut [u8], is_wildcard: bool) -> io::Result<Option<Datagram>> {
    let mut control_buffer = if is_wildcard { nix::cmsg_space!(in6_pktinfo) } else { Vec::new() };
    control_buffer.resize(control_buffer.capacity(), 0);
    let control = if is_wildcard { Some(control_buffer.as_mut_slice()) } else { None };
    let mut slices = [IoSliceMut::new(query)];
    let message = recvmsg::<SockaddrStorage>(socket.as_raw_fd(), &mut slices, control, MsgFlags::MSG_DONTWAIT)?;
    let Some(source_address) = message.address else { return Ok(None) };
    let Some(client) = ip_of(&source_address) else { return Ok(None) };
    let destination_ip = if is_wildcard { message.cmsgs()?.find_map(|cmsg| pktinfo_destination(&cmsg)) } else { None };
    Ok(Some(Datagram { len: message.bytes, source_address, client, destination_ip }))
}

fn ip_of(address: &SockaddrStorage) -> Option<IpAddr> {
    let v4 = address.as_sockaddr_in().map(|address| IpAddr::V4(address.ip()));
    v4.or_else(|| address.as_sockaddr_in6().map(|address| IpAddr::V6(address.ip())))
}

fn pktinfo_destination(message: &ControlMessageOwned) -> Option<IpAddr> {
    match message {
        ControlMessageOwned::Ipv4PacketInfo(info) => {
            Some(Ipv4Addr::from_bits(u32::from_be(info.ipi_spec_dst.s_addr)).into())
        }
        ControlMessageOwned::Ipv6PacketInfo(info) => Some(info.ipi6_addr.s6_addr.into()),
        _ => None,
    }
}

/// Sends a reply from the address that was queried.
fn send(socket: &UdpSocket, reply: &[u8], arrived: &Datagram) -> io::Result<()> {
    let socket = socket.as_raw_fd();
    let slices = [IoSlice::new(reply)];
    let flags = MsgFlags::MSG_DONTWAIT;
    let sent = match arrived.destination_ip {
        None => sendmsg(socket, &slices, &[], flags, Some(&arrived.source_address)),
        Some(IpAddr::V4(from)) => {
            let ipi_spec_dst = in_addr { s_addr: from.to_bits().to_be() };
            let info = in_pktinfo { ipi_ifindex: 0, ipi_spec_dst, ipi_addr: in_addr { s_addr: 0 } };
            sendmsg(socket, &slices, &[ControlMessage::Ipv4PacketInfo(&info)], flags, Some(&arrived.source_address))
        }
        Some(IpAddr::V6(from)) => {
            let info = in6_pktinfo { ipi6_addr: in6_addr { s6_addr: from.octets() }, ipi6_ifindex: 0 };
            sendmsg(socket, &slices, &[ControlMessage::Ipv6PacketInfo(&info)], flags, Some(&arrived.source_address))
        }
    };
    sent.map(drop).map_err(io::Error::from)
}
