//! Takes the instances of this host out of DNS before it shuts down, as far as others replace them.
//!
//! The mark is a critical check of the host. Unlike `serfHealth`, it ends no session, and unlike maintenance, it ends by itself: each process
//! removes a mark that it has not set. So that also happens after a restore of a backup.

use super::ChecksError;
use super::check_state::HostCatalog;
use konsul_api::catalog::SHUTDOWN_CHECK_ID;
use konsul_state::{
    CatalogWrite, Check, CheckStatus, Deregistration, HostRows, Node, Registration, RegistrationOrigin,
};

/// Sets or removes the mark, if these rows of the host differ.
pub(super) async fn set_mark(
    host_catalog: &HostCatalog,
    rows: &HostRows,
    is_draining: bool,
) -> Result<(), ChecksError> {
    let is_marked = rows.checks()?.iter().any(|row| row.value.id == SHUTDOWN_CHECK_ID);
    if is_marked == is_draining || rows.node()?.is_none() {
        return Ok(());
    }
    let write = if is_draining {
        let check = Check {
            id: SHUTDOWN_CHECK_ID,
            name: "Shutdown",
            status: CheckStatus::Critical,
            output: "the host has announced its shutdown",
            origin: RegistrationOrigin::ConfigFile,
            ..Check::default()
        };
        let node = Node { name: &host_catalog.node, ..Node::default() };
        let checks = vec![check];
        CatalogWrite::Register(Registration { node, skip_node_update: true, checks, ..Registration::default() })
    } else {
        CatalogWrite::Deregister(Deregistration {
            node: &host_catalog.node,
            service_id: "",
            check_id: SHUTDOWN_CHECK_ID,
        })
    };
    host_catalog.catalog.write(&write).await?;
    Ok(())
}
