//! A node that is in no cluster yet, and the membership that it gets by forming or joining one.

use super::ca::{IssueTimeAndLifetime, SealingError, SealingKeys, Subject};
use super::datacenter::ReportedDatacenter;
use super::identity::{self, IdentityFiles};
use super::local_address::{self, NoAdvertiseAddress};
use super::quorum_loss_recovery::ReportedRetainedEntry;
use konsul_replication::storage::Identity;
use konsul_replication::tls::{MemberId, PeerTls, TlsCredentials};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Node id of the first member.
const FIRST_NODE_ID: u64 = 1;

/// The node that wants to join or form a cluster.
#[derive(Debug, Clone)]
pub struct NewNodeConfig {
    pub name: String,
    /// The address that it publishes to other nodes; `None`: detected.
    pub advertised_rpc: Option<String>,
    pub http_url: String,
    /// The address that its peer listener is bound to.
    pub peer_listen: SocketAddr,
    pub data_dir: PathBuf,
    /// Path of the sealing keys if another program provides them; `None`: they are in the data directory.
    pub sealing_key_file: Option<PathBuf>,
    /// How long certificates are valid.
    pub cert_lifetime: Duration,
    /// Whether it may form a cluster.
    pub may_form_cluster: bool,
    /// The name of the datacenter in its configuration.
    pub datacenter: ReportedDatacenter,
    /// Its end of TLS, which has its certificate files if it brings some.
    pub tls: Option<PeerTls>,
}

/// The result: this node is in a cluster, or about to form one. The identity must be stored before anything else happens.
pub struct NewMembership {
    pub identity: Identity,
    pub tls_credentials: TlsCredentials,
    /// The address that other nodes connect to.
    pub rpc_address: String,
    /// The name of the datacenter of the cluster that it has joined.
    pub datacenter: ReportedDatacenter,
    /// Where the last recovery of that cluster has forked its log.
    pub last_retained_entry: ReportedRetainedEntry,
}

/// The reason why no cluster was formed.
#[derive(Debug, thiserror::Error)]
pub enum FormClusterError {
    #[error(transparent)]
    CreateCa(#[from] identity::CreateCaError),
    #[error("read the sealing keys")]
    Sealing(#[from] SealingError),
}

/// Returns this node's sealing keys.
pub fn sealing_keys(data_dir: &Path, file: Option<&Path>) -> Result<SealingKeys, SealingError> {
    match file {
        Some(path) => SealingKeys::external(path),
        None => SealingKeys::in_data_dir(data_dir),
    }
}

impl NewNodeConfig {
    /// Returns what its certificate files contain now, if it brings some.
    pub fn files(&self) -> Option<TlsCredentials> {
        self.tls.as_ref().and_then(PeerTls::file_credentials)
    }

    /// Returns the address at which other nodes reach this one. `toward`: one of them.
    pub fn advertised_address(&self, toward: Option<SocketAddr>) -> Result<String, NoAdvertiseAddress> {
        local_address::advertised_address(self.advertised_rpc.as_deref(), self.peer_listen, toward)
    }

    /// Creates the CA of a new cluster, and this node's certificate. Both are on disk when this returns.
    pub fn form_cluster(
        &self,
        cluster_id: [u8; 16],
        rpc_address: String,
        now_ms: u64,
    ) -> Result<NewMembership, FormClusterError> {
        let mut keys = sealing_keys(&self.data_dir, self.sealing_key_file.as_deref())?;
        let member = MemberId { cluster_id, node_id: FIRST_NODE_ID };
        let first = Subject { member, name: self.name.clone(), extra_host_names: Vec::new() };
        let files = IdentityFiles::in_data_dir(&self.data_dir);
        let tls_credentials = identity::create_ca(
            &files,
            &mut keys,
            &first,
            IssueTimeAndLifetime { now_ms, lifetime: self.cert_lifetime },
        )?;
        tracing::info!(cluster = %uuid::Uuid::from_bytes(cluster_id), "forming a new cluster");
        let identity =
            Identity { cluster_id, node_id: FIRST_NODE_ID, name: self.name.clone(), is_founder: true, epoch: 0 };
        Ok(NewMembership {
            identity,
            tls_credentials,
            rpc_address,
            datacenter: ReportedDatacenter(None),
            last_retained_entry: ReportedRetainedEntry(None),
        })
    }
}
