//! Repeats what an agent of Consul forgets when the move restarts it.

use super::{
    installation::Installation,
    registrations::{Registrations, has_own_tags, of_konsul},
};
use crate::{
    client::{ApiRequest, Client},
    cmd::migrate::{consul::definitions, seam::Target},
    json::{elements, only},
    path::Path,
};
use serde_json::Value;

/// Consul stores the last report of each TTL check, but does not load it for a service of its files. That would be critical until its
/// next report.
pub(super) async fn repeat_reports(host: &Installation) -> anyhow::Result<()> {
    let reports = Registrations::of_consul(&host.service.data_dir)?.reports;
    if reports.is_empty() {
        return Ok(());
    }
    for (service, token) in definitions::tokens(&host.service.configuration()) {
        let consul = host.consul(Target::Owner, token.parse()?);
        let checks: Value = consul.get("/v1/agent/checks").await?;
        for (id, report) in &reports {
            let check = &checks[id];
            if check["ServiceID"] == service && check["Type"] == "ttl" && check["Status"] != report["Status"] {
                let request = ApiRequest::put(Path::below("/v1/agent/check/update/", id));
                consul.ask(&request.json(&only(report, &["Status", "Output"]))?).await?.bytes().await?;
            }
        }
    }
    Ok(())
}

/// A restarted agent may report a check before it has read the catalog. That overwrites the tags that clients have changed there.
pub(super) async fn repeat_tags(konsul: &Client, consul: &Client) -> anyhow::Result<()> {
    let (rows, services) = (of_konsul(konsul).await?, consul.get::<Value>("/v1/agent/services").await?);
    for (id, body) in Registrations::of(elements(&rows, "Services").iter().filter(has_own_tags), [].iter()).services {
        if services[&id].is_object() {
            consul.ask(&ApiRequest::put("/v1/agent/service/register").json(&body)?).await?.bytes().await?;
        }
    }
    Ok(())
}
