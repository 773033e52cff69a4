//! Reports the local faults of an agent to its cluster. They are one check of the host, so every server knows them, also a new leader.

use super::remote_catalog::RemoteCatalog;
use crate::checks::{Catalog as _, CatalogError, LOCAL_FAULTS_CHECK_ID, RowSelection};
use crate::upstream::{Upstream, channel_failure, runs_unsupported_release};
use konsul_api::upgrade::TOO_OLD_TEXT;
use konsul_replication::raft::{LocalFault, LocalFaults};
use konsul_replication::telemetry::chain;
use konsul_state::{CatalogWrite, Check, CheckStatus, Deregistration, Node, Registration, RegistrationOrigin};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Keeps the check of the host with this name current. Never returns.
pub(super) async fn publish(catalog: Arc<RemoteCatalog>, upstream: Upstream, host: String, faults: LocalFaults) {
    loop {
        sleep(POLL_INTERVAL).await;
        faults.set("channels", channel_fault(&upstream));
        faults.set("server-version", server_version_fault(&upstream).await);
        if let Err(error) = write_if_changed(&catalog, &host, &faults).await {
            tracing::debug!(error = chain(&error), "the faults of this host were not written to the catalog");
        }
    }
}

fn channel_fault(upstream: &Upstream) -> Option<LocalFault> {
    if !channel_failure::concerns_all_servers(upstream) {
        return None;
    }
    Some(LocalFault {
        text: "loses its connections to all servers".to_owned(),
        cause: "they fall silent while small packets pass; check firewalls and the MTU of this host".to_owned(),
        prevents_serving: false,
    })
}

async fn server_version_fault(upstream: &Upstream) -> Option<LocalFault> {
    if !runs_unsupported_release(upstream, "/v1/internal/agent/dns").await {
        return None;
    }
    let server = upstream.current_server()?;
    Some(LocalFault {
        text: "is too new for its servers".to_owned(),
        cause: format!("{server} {TOO_OLD_TEXT}"),
        prevents_serving: true,
    })
}

/// Makes the host's check of local faults match `faults`, and removes it if there are none. Skips a host that is not in the catalog.
async fn write_if_changed(catalog: &RemoteCatalog, host: &str, faults: &LocalFaults) -> Result<(), CatalogError> {
    let rows = catalog.selected_rows(host, &RowSelection::check(LOCAL_FAULTS_CHECK_ID)).await?;
    let unreadable = |error: konsul_state::DecodeError| CatalogError::Unavailable(error.into());
    let checks = rows.checks().map_err(unreadable)?;
    let (texts, causes): (Vec<_>, Vec<_>) = faults.all().into_values().map(|fault| (fault.text, fault.cause)).unzip();
    let name = texts.join(" and ");
    let output = causes.join("\n");
    let is_current = match checks.first() {
        Some(row) => row.value.name == name && row.value.output == output,
        None => name.is_empty() && output.is_empty(),
    };
    if is_current || rows.node().map_err(unreadable)?.is_none() {
        return Ok(());
    }
    let write = if texts.is_empty() {
        CatalogWrite::Deregister(Deregistration { node: host, service_id: "", check_id: LOCAL_FAULTS_CHECK_ID })
    } else {
        CatalogWrite::Register(fault_registration(host, &name, &output))
    };
    match catalog.write_without_channel(&write).await {
        // Falls back to the open channel, which also works without a free descriptor.
        Err(CatalogError::Unavailable(why)) => match timeout(POLL_INTERVAL, catalog.write(&write)).await {
            Ok(written) => written.map(drop),
            Err(_elapsed) => Err(CatalogError::Unavailable(why)),
        },
        written => written,
    }
}

fn fault_registration<'r>(host: &'r str, name: &'r str, output: &'r str) -> Registration<'r> {
    // Any other status would withdraw the services of the host.
    let status = CheckStatus::Passing;
    let origin = RegistrationOrigin::ConfigFile;
    let check = Check { id: LOCAL_FAULTS_CHECK_ID, name, output, status, origin, ..Check::default() };
    let node = Node { name: host, ..Node::default() };
    Registration { node, skip_node_update: true, checks: vec![check], ..Registration::default() }
}
