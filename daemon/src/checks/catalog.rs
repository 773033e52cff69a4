//! The operations of the catalog that the agent needs: read, write, watch. A host that is not a member has the same over the network.

use futures_util::future::BoxFuture;
use konsul_replication::watch::{Topic, Watch, Watches};
use konsul_state::{CatalogWrite, DecodeError, HostRows, Index, Node, NotApplied, StateError, View, WatchKind};
use sha2::{Digest as _, Sha256};
use std::error::Error;

/// The catalog, as an agent uses it.
pub trait Catalog: Send + Sync {
    /// Returns a host with all its services and checks, as this node knows it now.
    fn host<'c>(&'c self, name: &'c str) -> BoxFuture<'c, Result<HostRows, CatalogError>>;

    /// Returns a host with some of its services and checks. The cost does not depend on the others.
    fn selected_rows<'c>(
        &'c self,
        name: &'c str,
        part: &'c RowSelection,
    ) -> BoxFuture<'c, Result<HostRows, CatalogError>>;

    /// Returns whether the rows of other hosts can be read.
    fn can_read_other_hosts(&self) -> bool {
        true
    }

    /// Returns whether the row with the name of this host describes it, and not an earlier host with that name.
    fn is_own_row(&self, _node: &Node<'_>) -> bool {
        true
    }

    /// Returns whether this host is in contact with a leader.
    fn has_leader(&self) -> bool;

    /// Returns whether a client should wait for its write. Otherwise this host may not write for some seconds, even if there is a leader.
    fn takes_writes_soon(&self) -> BoxFuture<'_, bool> {
        Box::pin(async { true })
    }

    /// Writes a change. Returns when it is committed and this node can read it.
    fn write<'c>(&'c self, write: &'c CatalogWrite<'c>) -> BoxFuture<'c, Result<WriteOutcome, CatalogError>>;

    /// Subscribes to changes of a host with its services and checks. The caller reads the catalog after this call, so that it misses none.
    fn watch_host(&self, host: &str) -> Box<dyn CatalogSubscription>;

    /// Subscribes to changes of the checks of a service and of its host, or of the host alone if `service` is `None`.
    fn watch_health(&self, host: &str, service: Option<&str>) -> Box<dyn CatalogSubscription>;
}

/// Returns the hash by which nodes recognize the encoded rows of a host.
pub fn rows_hash(encoded: &[u8]) -> [u8; 16] {
    let digest: [u8; 32] = Sha256::digest(encoded).into();
    std::array::from_fn(|at| digest[at])
}

/// Selects some services of a host with their checks, and some single checks.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RowSelection {
    /// Ids of services. An empty id stands for the checks of the host itself.
    pub service_ids: Vec<String>,
    /// Ids of single checks.
    pub check_ids: Vec<String>,
}

impl RowSelection {
    /// Selects one service with its checks.
    pub fn service(id: &str) -> RowSelection {
        RowSelection { service_ids: vec![id.to_owned()], check_ids: Vec::new() }
    }

    /// Selects one service with its checks, and the checks of its host.
    pub fn service_and_host_checks(service_id: &str) -> RowSelection {
        RowSelection { service_ids: vec![String::new(), service_id.to_owned()], check_ids: Vec::new() }
    }

    /// Selects one check.
    pub fn check(id: &str) -> RowSelection {
        RowSelection { service_ids: Vec::new(), check_ids: vec![id.to_owned()] }
    }

    /// Reads this part of a host.
    pub fn read(&self, view: &View, host: &str) -> Result<HostRows, StateError> {
        view.host_rows_subset(host, &as_strs(&self.service_ids), &as_strs(&self.check_ids))
    }

    /// Reads this part from the complete rows of a host.
    pub fn read_from(&self, host: &HostRows) -> Result<HostRows, DecodeError> {
        host.subset(&as_strs(&self.service_ids), &as_strs(&self.check_ids))
    }
}

fn as_strs(ids: &[String]) -> Vec<&str> {
    ids.iter().map(String::as_str).collect()
}

/// A subscription to changes of the catalog.
pub trait CatalogSubscription: Send {
    /// Returns when something may have changed since the subscription or since the previous call returned.
    fn next(&mut self) -> BoxFuture<'_, ()>;
}

/// The outcome of a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WriteOutcome {
    /// Whether the changed or removed row existed.
    pub row_existed: bool,
    /// Rows that a later write changes have a greater index.
    pub index: Index,
}

/// Reading or writing the catalog failed.
#[derive(Debug, thiserror::Error)]
pub enum CatalogError {
    /// The catalog refused the change. The same change will be refused again until other rows change.
    #[error(transparent)]
    Refused(#[from] NotApplied),
    /// This host may not make the change. The same change will be refused again until the permissions of the host change.
    #[error("{text}")]
    PermissionDenied {
        text: String,
        /// The permission that is missing, for example `service:write web`; `None`: no permission would allow the change.
        missing_permission: Option<String>,
        /// The reason that the server has reported.
        reason: Option<konsul_api::error_reason::ErrorReason>,
    },
    /// The catalog cannot be reached at present, or the outcome of a write is unknown. The cause depends on where the catalog is.
    #[error(transparent)]
    Unavailable(Box<dyn Error + Send + Sync>),
}

/// Subscribes as [`Catalog::watch_host`] describes, for a catalog with a state on this host.
pub fn subscribe(watches: &Watches, host: &str) -> Box<dyn CatalogSubscription> {
    Box::new(watches.subscribe(vec![Topic::key(WatchKind::HostRows, host.to_ascii_lowercase().as_bytes())]))
}

/// Subscribes to changes of the rows of all hosts.
pub fn subscribe_to_hosts(watches: &Watches) -> Box<dyn CatalogSubscription> {
    Box::new(watches.subscribe(vec![Topic::prefix(WatchKind::HostRows, b"")]))
}

/// Subscribes as [`Catalog::watch_health`] describes. A change of a check of the host is reported for each service on it.
pub fn subscribe_to_health(watches: &Watches, host: &str, service: Option<&str>) -> Box<dyn CatalogSubscription> {
    let key = |table, name: &str| Topic::key(table, name.to_ascii_lowercase().as_bytes());
    Box::new(watches.subscribe(match service {
        Some(name) => vec![key(WatchKind::Services, name), key(WatchKind::Checks, name)],
        None => vec![key(WatchKind::Nodes, host), key(WatchKind::Checks, ""), Topic::prefix(WatchKind::Services, b"")],
    }))
}

impl CatalogSubscription for Watch {
    fn next(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(self.changed())
    }
}
