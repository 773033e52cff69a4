//! Lets the services in Consul's files keep their health when the move restarts Consul.
//!
//! Consul starts a check as critical, and first runs it at a random time within its interval. Only a definition can name another status.
//! So a temporary file repeats the services whose checks succeed in Konsul, which has kept running them.

use super::{
    installation::Installation,
    registrations::{is_ttl, of_konsul},
    system::{self, Readers},
};
use crate::{
    client::Client,
    cmd::migrate::{
        consul::{configuration, definitions},
        seam::UnitAction,
    },
    json::{elements, text},
};
use anyhow::Context as _;
use serde_json::json;
use std::{fs, os::unix::fs::MetadataExt as _, path::PathBuf, time::Duration};
use tokio::time::timeout;

/// Clients may be waiting for Consul meanwhile.
const READ_TIMEOUT: Duration = Duration::from_secs(2);
/// Consul has read its configuration after this time, or has refused it.
const START_TIMEOUT: Duration = Duration::from_secs(15);

fn path(host: &Installation) -> Option<PathBuf> {
    configuration::start_file(&host.service.arguments, &host.service.working_dir)
}

pub(super) async fn write(host: &Installation, konsul: &Client) -> anyhow::Result<()> {
    let Some(path) = path(host) else { return Ok(()) };
    system::remove(&path)?;
    let rows = timeout(READ_TIMEOUT, of_konsul(konsul)).await.context("read the checks of Konsul")??;
    let status_of = |service: &str| {
        let checks = elements(&rows, "Checks").iter().filter(|row| !is_ttl(row)).map(|row| &row["Check"]);
        let own: Vec<&str> = checks.filter(|it| it["ServiceID"] == service).map(|it| text(it, "Status")).collect();
        ["warning", "passing"].into_iter().find(|status| own.contains(status) && !own.contains(&"critical"))
    };
    let services = definitions::with_status(&host.service.configuration(), status_of);
    if services.is_empty() {
        return Ok(());
    }
    // The definitions have tokens. The operator may own the data directory, but Consul has created this one.
    let own = fs::metadata(host.service.data_dir.join("serf")).context("find the user of Consul")?;
    system::save(&path, format!("{:#}\n", json!({ "services": services })), Readers::User(own.uid()))
}

/// Removes the file, which would hide later changes of the operator's files.
pub(super) fn remove(host: &Installation) -> anyhow::Result<()> {
    path(host).map_or(Ok(()), |path| system::remove(&path))
}

/// Starts Consul without the file if it may have refused it. That has no effect on a running Consul.
pub(super) async fn give_up_if_late(host: &Installation) -> anyhow::Result<()> {
    let written = path(host).and_then(|path| fs::metadata(path).ok()?.modified().ok());
    if written.is_some_and(|time| time.elapsed().ok().is_none_or(|age| age > START_TIMEOUT)) {
        remove(host)?;
        host.systemd(UnitAction::StartConsul).await?;
    }
    Ok(())
}
