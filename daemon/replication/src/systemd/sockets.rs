//! Takes over sockets on which the service manager listens (`LISTEN_FDS`), so that a restart refuses no connection.
//!
//! Their order may differ at each start, so they are identified by their names (`FileDescriptorName=`), and several may have the
//! same name. The type of a socket is queried from the kernel.

use rustix::net::{AddressFamily, SocketType, sockopt};
use std::fmt;
use std::io;
use std::net::{TcpListener, UdpSocket};
use std::os::fd::{AsFd, FromRawFd, OwnedFd};
use std::os::unix::net::UnixListener;
use std::sync::atomic::{AtomicBool, Ordering};

/// Passed sockets that have not been taken yet.
#[derive(Debug, Default)]
pub struct PassedSockets {
    sockets: Vec<Socket>,
}

#[derive(Debug)]
struct Socket {
    name: String,
    kind: SocketKind,
    fd: OwnedFd,
}

/// The type of a socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SocketKind {
    Tcp,
    Udp,
    Unix,
    Other,
}

impl fmt::Display for SocketKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            SocketKind::Tcp => "a listening TCP socket",
            SocketKind::Udp => "a UDP socket",
            SocketKind::Unix => "a listening unix stream socket",
            SocketKind::Other => "something else",
        })
    }
}

/// The passed sockets cannot be used, because the units that pass them are wrong.
#[derive(Debug, thiserror::Error)]
pub enum SocketsError {
    #[error("read LISTEN_FDS and LISTEN_FDNAMES")]
    ReadEnvironment {
        #[source]
        source: io::Error,
    },
    #[error(
        "socket {name:?} was passed, but this version supports only {known_names}; set FileDescriptorName= in its unit"
    )]
    UnknownName { name: String, known_names: String },
    #[error("socket {name:?} is {found}, but has to be {wanted}; correct Listen…= in its unit")]
    WrongKind { name: String, found: String, wanted: String },
    #[error("make socket {name:?} non-blocking")]
    SetNonBlocking {
        name: String,
        #[source]
        source: io::Error,
    },
}

/// Whether the descriptors were taken. This process owns and closes them, so they must not be taken twice.
static ARE_FDS_TAKEN: AtomicBool = AtomicBool::new(false);

impl PassedSockets {
    /// Returns the passed sockets, or nothing if this is called again. Child processes do not inherit them from now on.
    pub fn take() -> Result<PassedSockets, SocketsError> {
        let environment = |source| SocketsError::ReadEnvironment { source };
        if ARE_FDS_TAKEN.swap(true, Ordering::SeqCst) {
            return Ok(PassedSockets::default());
        }
        let mut sockets = Vec::new();
        for (raw, name) in sd_notify::listen_fds_with_names().map_err(environment)? {
            // SAFETY: the service manager opened the descriptor for this process (LISTEN_PID is this process, and setting
            // close-on-exec just now proved that it is open), and TAKEN prevents a second owner.
            #[expect(unsafe_code, reason = "a number from the environment becomes a descriptor that is owned")]
            let fd = unsafe { OwnedFd::from_raw_fd(raw) };
            sockets.push(Socket { name, kind: socket_kind_of(&fd), fd });
        }
        Ok(PassedSockets { sockets })
    }

    /// Returns an error if a socket has a name that is not in this list.
    pub fn check_names(&self, names: &[&str]) -> Result<(), SocketsError> {
        match self.sockets.iter().find(|socket| !names.contains(&socket.name.as_str())) {
            Some(socket) => Err(SocketsError::UnknownName { name: socket.name.clone(), known_names: names.join(", ") }),
            None => Ok(()),
        }
    }

    /// Takes the TCP listeners with this name.
    pub fn take_tcp(&mut self, name: &str) -> Result<Vec<TcpListener>, SocketsError> {
        let sockets = self.take_named(name, SocketKind::Tcp)?;
        let listeners = sockets.into_iter().map(TcpListener::from);
        listeners.map(|listener| make_non_blocking(name, listener, TcpListener::set_nonblocking)).collect()
    }

    /// Takes the UDP sockets with this name. There may be listeners with the same name.
    pub fn take_udp(&mut self, name: &str) -> Result<Vec<UdpSocket>, SocketsError> {
        let is_wanted = |socket: &Socket| socket.name == name && socket.kind == SocketKind::Udp;
        let (wanted, others) = std::mem::take(&mut self.sockets).into_iter().partition(is_wanted);
        self.sockets = others;
        let sockets = Vec::into_iter(wanted).map(|socket: Socket| UdpSocket::from(socket.fd));
        sockets.map(|socket| make_non_blocking(name, socket, UdpSocket::set_nonblocking)).collect()
    }

    /// Takes the unix listeners with this name.
    pub fn take_unix(&mut self, name: &str) -> Result<Vec<UnixListener>, SocketsError> {
        let sockets = self.take_named(name, SocketKind::Unix)?;
        let listeners = sockets.into_iter().map(UnixListener::from);
        listeners.map(|listener| make_non_blocking(name, listener, UnixListener::set_nonblocking)).collect()
    }

    /// Takes the descriptors that an earlier process of this service stored under this name.
    pub fn take_stored_fds(&mut self, name: &str) -> Result<Vec<OwnedFd>, SocketsError> {
        self.take_named(name, SocketKind::Other)
    }

    /// Closes the sockets with this name, and returns their number. The service manager still listens on them.
    pub fn close(&mut self, name: &str) -> usize {
        let before = self.sockets.len();
        self.sockets.retain(|socket| socket.name != name);
        before - self.sockets.len()
    }

    fn take_named(&mut self, name: &str, wanted: SocketKind) -> Result<Vec<OwnedFd>, SocketsError> {
        let (of_name, others): (Vec<Socket>, Vec<Socket>) =
            std::mem::take(&mut self.sockets).into_iter().partition(|socket| socket.name == name);
        self.sockets = others;
        if let Some(socket) = of_name.iter().find(|socket| socket.kind != wanted) {
            return Err(SocketsError::WrongKind {
                name: name.to_owned(),
                found: socket.kind.to_string(),
                wanted: wanted.to_string(),
            });
        }
        Ok(of_name.into_iter().map(|socket| socket.fd).collect())
    }
}

fn make_non_blocking<L>(name: &str, listener: L, set: fn(&L, bool) -> io::Result<()>) -> Result<L, SocketsError> {
    set(&listener, true).map_err(|source| SocketsError::SetNonBlocking { name: name.to_owned(), source })?;
    Ok(listener)
}

/// Returns the type of a descriptor. `Other` includes descriptors that are not sockets.
fn socket_kind_of(fd: impl AsFd) -> SocketKind {
    let listens = sockopt::socket_acceptconn(&fd).unwrap_or(false);
    let family = sockopt::socket_domain(&fd);
    let is_inet = matches!(family, Ok(AddressFamily::INET | AddressFamily::INET6));
    match sockopt::socket_type(&fd) {
        Ok(SocketType::STREAM) if is_inet && listens => SocketKind::Tcp,
        Ok(SocketType::STREAM) if family == Ok(AddressFamily::UNIX) && listens => SocketKind::Unix,
        Ok(SocketType::DGRAM) if is_inet => SocketKind::Udp,
        Ok(_) | Err(_) => SocketKind::Other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::TcpStream;
    use std::os::unix::net::UnixDatagram;

    fn passed_sockets(sockets: Vec<(&str, OwnedFd)>) -> PassedSockets {
        let of = |(name, fd): (&str, OwnedFd)| Socket { name: name.to_owned(), kind: socket_kind_of(&fd), fd };
        PassedSockets { sockets: sockets.into_iter().map(of).collect() }
    }

    #[test]
    fn the_kind_of_a_socket_comes_from_the_kernel() {
        let dir = tempfile::tempdir().unwrap();
        let tcp = TcpListener::bind("127.0.0.1:0").unwrap();
        let six = TcpListener::bind("[::1]:0");
        let udp = UdpSocket::bind("127.0.0.1:0").unwrap();
        let unix = UnixListener::bind(dir.path().join("s")).unwrap();
        assert_eq!(socket_kind_of(&tcp), SocketKind::Tcp);
        assert_eq!(six.map_or(SocketKind::Tcp, |six| socket_kind_of(&six)), SocketKind::Tcp);
        assert_eq!(socket_kind_of(&udp), SocketKind::Udp);
        assert_eq!(socket_kind_of(&unix), SocketKind::Unix);
        assert_eq!(socket_kind_of(UnixDatagram::unbound().unwrap()), SocketKind::Other);
        assert_eq!(
            socket_kind_of(TcpStream::connect(tcp.local_addr().unwrap()).unwrap()),
            SocketKind::Other,
            "it does not listen"
        );
        assert_eq!(socket_kind_of(std::fs::File::open("/dev/null").unwrap()), SocketKind::Other);
    }

    #[test]
    fn sockets_are_taken_by_name_whatever_their_order() {
        let dir = tempfile::tempdir().unwrap();
        let tcp = || TcpListener::bind("127.0.0.1:0").unwrap();
        let (a, b) = (tcp(), tcp());
        let of_b = b.local_addr().unwrap();
        let udp = UdpSocket::bind("127.0.0.1:0").unwrap();
        let unix = UnixListener::bind(dir.path().join("s")).unwrap();
        let mut passed = passed_sockets(vec![
            ("dns", tcp().into()),
            ("http", a.into()),
            ("admin", unix.into()),
            ("dns", udp.into()),
            ("http", b.into()),
        ]);
        passed.check_names(&["http", "rpc", "dns", "admin"]).unwrap();
        let http = passed.take_tcp("http").unwrap();
        assert_eq!((http.len(), http[1].local_addr().unwrap()), (2, of_b));
        assert_eq!(http[0].accept().unwrap_err().kind(), io::ErrorKind::WouldBlock);
        assert!(passed.take_tcp("rpc").unwrap().is_empty());
        assert_eq!(passed.take_unix("admin").unwrap().len(), 1);
        assert_eq!(passed.take_udp("dns").unwrap().len(), 1);
        assert_eq!((passed.close("dns"), passed.sockets.len()), (1, 0));
    }

    #[test]
    fn a_socket_with_an_unknown_name_or_the_wrong_kind_is_refused() {
        let udp = UdpSocket::bind("127.0.0.1:0").unwrap();
        let mut passed = passed_sockets(vec![("http", udp.into())]);
        let error = passed.check_names(&["rpc", "admin"]).unwrap_err().to_string();
        assert!(error.contains("\"http\"") && error.contains("rpc, admin") && error.contains("FileDescriptorName="));
        let error = passed.take_tcp("http").unwrap_err().to_string();
        assert!(error.contains("is a UDP socket, but has to be a listening TCP socket"), "{error}");
    }
}
