//! Sets up what other nodes need to join this one: a CA, an open port and an address. A node that formed a single-node cluster
//! by itself has none of them.
//!
//! A single node does not need them. Without them it starts faster, opens no port to the network, and several such nodes can run on one
//! host. Creating the first join token sets them up. From the next start on, the node is like any other that has a certificate of its
//! cluster.

use super::cluster_ca::{ClusterCa, ClusterCaError};
use super::files::IdentityFiles;
use crate::cluster::local_address::{self, NoAdvertiseAddress};
use konsul_replication::durable::{self, DurableError};
use konsul_replication::systemd::open_port;
use konsul_replication::tasks::TaskTracker;
use konsul_replication::tls::{PeerTls, TlsError};
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio::sync::Mutex;

/// Time limit for writing the address, which is one log entry of a single-node cluster.
const ADDRESS_WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// The reason why other nodes cannot join yet.
#[derive(Debug, thiserror::Error)]
pub enum JoinPrerequisitesError {
    #[error(
        "other nodes cannot join this one, because it cannot listen on {address}; set peer.listen to a free address, \
         and restart the node"
    )]
    Listen { address: SocketAddr, source: io::Error },
    #[error(transparent)]
    Address(#[from] NoAdvertiseAddress),
    #[error("other nodes would refuse the certificate of this one")]
    CertificateFiles(#[from] TlsError),
    #[error("write this node's address")]
    Store(#[from] DurableError),
    #[error("create the certificate authority of this cluster")]
    Ca(#[from] ClusterCaError),
    #[error("the cluster did not record this node's address in time; try again")]
    AddressNotCommitted,
    #[error(
        "this node has lost its certificate, and its cluster has other members; restore {path}, or remove the data \
         directory and join again"
    )]
    IdentityLost { path: PathBuf },
    #[error("this node is stopping")]
    Stopping,
}

/// Starts to serve other nodes on this listener.
pub(super) type ServePeersFn = Box<dyn FnOnce(TcpListener) + Send + Sync>;

/// The port for other nodes.
pub enum PeerPort {
    /// The port is open, at this address, and already served.
    Open(SocketAddr),
    Closed {
        listen: SocketAddr,
        /// The listener that the service manager passed, which is not served yet.
        inherited_listener: Option<TcpListener>,
        serve: ServePeersFn,
    },
}

/// Components that a [`JoinPrerequisites`] needs.
pub struct JoinPrerequisitesDeps {
    pub ca: ClusterCa,
    pub files: IdentityFiles,
    pub port: PeerPort,
    /// The address that other nodes connect to; `None`: detected.
    pub advertise: Option<String>,
    /// The file that stores this address.
    pub address_file: PathBuf,
}

/// Sets up, once, what other nodes need to join this one. Cheap to clone.
#[derive(Clone)]
pub struct JoinPrerequisites {
    /// The components for the setup; `None`: it is complete.
    pending: Arc<Mutex<Option<JoinPrerequisitesDeps>>>,
    tasks: TaskTracker,
    /// The runtime of consensus and peer connections.
    runtime: Handle,
}

impl JoinPrerequisites {
    /// Creates the setup. Must be called on the runtime that serves peers.
    pub fn new(parts: JoinPrerequisitesDeps, tasks: TaskTracker) -> JoinPrerequisites {
        JoinPrerequisites { pending: Arc::new(Mutex::new(Some(parts))), tasks, runtime: Handle::current() }
    }

    /// Returns when other nodes can join. A failure leaves the node unchanged, and the next call tries again.
    pub async fn ensure_joinable(&self) -> Result<(), JoinPrerequisitesError> {
        let pending = Arc::clone(&self.pending);
        self.run_detached(async move { run_pending_setup(&mut *pending.lock().await).await }).await
    }

    /// Creates the CA of the cluster if it has none, because secrets cannot be sealed without it. This does not let other nodes join yet.
    /// Does nothing if the setup is complete, or if this node has certificate files and uses neither `init` nor `join`. Like static peers,
    /// such a node gets its CA only for a join token, because the CA changes which nodes it admits.
    pub async fn ensure_ca(&self) -> Result<(), JoinPrerequisitesError> {
        let pending = Arc::clone(&self.pending);
        self.run_detached(async move {
            match &*pending.lock().await {
                Some(JoinPrerequisitesDeps { ca, files, .. }) if !ca.tls().lacks_join_tokens() => {
                    ensure_ca(ca, files).await
                }
                _ => Ok(()),
            }
        })
        .await
    }

    /// Runs the setup in a separate task, so that a client that disconnects does not interrupt it.
    async fn run_detached(
        &self,
        work: impl Future<Output = Result<(), JoinPrerequisitesError>> + Send + 'static,
    ) -> Result<(), JoinPrerequisitesError> {
        self.tasks.spawn_on(work, &self.runtime).await.unwrap_or(Err(JoinPrerequisitesError::Stopping))
    }
}

/// Creates the CA of the cluster, unless this node has a certificate of it. A node that has other members but no such certificate has lost
/// its identity, which is an error. The exception is a node with certificate files that gets its CA only for a join token.
async fn ensure_ca(ca: &ClusterCa, files: &IdentityFiles) -> Result<(), JoinPrerequisitesError> {
    if ca.tls().own_cert().is_some() {
        return Ok(());
    }
    // With certificate files, the renewer stores the first certificate. Two writers could leave a key that does not match.
    if ca.tls().lacks_join_tokens() {
        return Ok(ca.enable_join_tokens().await?);
    }
    if ca.consensus().status().members.len() > 1 {
        return Err(JoinPrerequisitesError::IdentityLost { path: files.dir().to_owned() });
    }
    Ok(ca.create_for_single_node(files).await?)
}

/// Opens the peer port, creates the CA, announces the address of this node, and starts to serve other nodes. Only success empties
/// `pending`, so a failed setup can be repeated.
async fn run_pending_setup(pending: &mut Option<JoinPrerequisitesDeps>) -> Result<(), JoinPrerequisitesError> {
    let Some(JoinPrerequisitesDeps { ca, files, port, advertise, address_file }) = pending else { return Ok(()) };
    // From its next start on, the node requires this of its files.
    if let Some(config) = ca.tls().file_config() {
        PeerTls::open_for_host(config, &ca.consensus().identity().name)?;
    }
    // The port comes first, because opening it is most likely to fail. If a later step fails, it is closed again.
    let (new_listener, port_address) = port.bind()?;
    let rpc = local_address::advertised_address(advertise.as_deref(), port_address, None)?;
    durable::write(address_file, rpc.as_bytes())?;
    ensure_ca(ca, files).await?;
    if !ca.consensus().announcer().change_address(&rpc, ADDRESS_WRITE_TIMEOUT).await {
        return Err(JoinPrerequisitesError::AddressNotCommitted);
    }
    tracing::info!(%rpc, "other nodes can now join this one");
    if let Some(JoinPrerequisitesDeps { port: PeerPort::Closed { inherited_listener, serve, .. }, .. }) = pending.take()
        && let Some(listener) = new_listener.or(inherited_listener)
    {
        serve(listener);
    }
    Ok(())
}

impl PeerPort {
    /// Opens the port, unless it is open already or has an inherited listener. Returns the new listener, if any, and the address of the
    /// port.
    fn bind(&self) -> Result<(Option<TcpListener>, SocketAddr), JoinPrerequisitesError> {
        let (listen, inherited_listener) = match self {
            PeerPort::Open(local_address) => return Ok((None, *local_address)),
            PeerPort::Closed { listen, inherited_listener, .. } => (*listen, inherited_listener),
        };
        let failed = |source| JoinPrerequisitesError::Listen { address: listen, source };
        if let Some(inherited_listener) = inherited_listener {
            return Ok((None, inherited_listener.local_addr().map_err(failed)?));
        }
        let bound = open_port(listen, false).map_err(failed)?;
        let local_address = bound.local_addr().map_err(failed)?;
        Ok((Some(bound), local_address))
    }
}
