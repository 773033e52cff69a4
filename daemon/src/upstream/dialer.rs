//! Opens connections to one server.

use super::CONNECT_TIMEOUT;
use super::connection::{HeartbeatStream, Http1Connection};
use hyper::client::conn::http1;
use hyper::rt::Executor;
use hyper_util::rt::TokioIo;
use konsul_replication::tasks::TaskTracker;
use konsul_replication::tls::{AgentProtocol, AgentTls};
use rustix::net::sockopt;
use std::io;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::client::TlsStream;
use tokio_util::sync::CancellationToken;

/// A connection is lost if the server acknowledges no data for this time.
const UNACKED_DATA_MS_MAX: u32 = 4_000;
/// The server has to confirm an idle connection after this time, and then once per second.
const KEEPALIVE_IDLE_TIME: Duration = Duration::from_secs(2);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);

/// Runs the tasks of a connection until they end or `stop` is cancelled.
#[derive(Clone)]
pub struct ConnectionTasks {
    pub tracker: TaskTracker,
    pub stop: CancellationToken,
}

impl<F: Future<Output: Send> + Send + 'static> Executor<F> for ConnectionTasks {
    fn execute(&self, task: F) {
        self.tracker.spawn(self.stop.clone().run_until_cancelled_owned(task));
    }
}

pub(super) struct Dialer {
    pub(super) server: String,
    pub(super) tls: AgentTls,
    /// SHA-256 of the public key of the cluster's CA.
    pub(super) ca_pin: [u8; 32],
    pub(super) tasks: ConnectionTasks,
}

impl Dialer {
    /// Opens a connection with HTTP/1.1 within this time.
    pub(super) async fn connect(&self, limit: Duration) -> io::Result<Http1Connection> {
        let stream = HeartbeatStream::new(self.handshake(AgentProtocol::Http1, limit).await?);
        let (requests, connection) = http1::handshake(TokioIo::new(stream.clone())).await.map_err(io::Error::other)?;
        self.tasks.execute(connection);
        Ok(Http1Connection { requests, stream })
    }

    pub(super) async fn handshake(&self, protocol: AgentProtocol, limit: Duration) -> io::Result<TlsStream<TcpStream>> {
        // On the heap, because the state of TLS is large.
        let connected = Box::pin(async {
            // The kernel of the server accepts at once, however busy the server is.
            let (stream, address) = konsul_net::connect_to_peer(&self.server, CONNECT_TIMEOUT).await?;
            set_tcp_options(&stream)?;
            self.tls.connect(address.ip(), stream, self.ca_pin, protocol).await
        });
        let late = |_elapsed| io::Error::other(format!("no connection within {} s", limit.as_secs()));
        timeout(limit, connected).await.map_err(late)?
    }
}

fn set_tcp_options(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, KEEPALIVE_IDLE_TIME)?;
    sockopt::set_tcp_keepintvl(stream, KEEPALIVE_INTERVAL)?;
    sockopt::set_tcp_user_timeout(stream, UNACKED_DATA_MS_MAX)?;
    Ok(())
}
