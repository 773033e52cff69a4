//! Repeats what an agent of Consul forgets when the move restarts it.

use super::registrations::{Registration, konsul_definitions, send_with_token};
use crate::{
    client::{ApiRequest, Client, path::Path},
    format::json::{array_field, select_fields},
    migration::{
        consul::{definitions, stored::StoredRegistrations},
        effect_traits::PortTarget,
        host::installation::ConsulInstallation,
    },
};
use anyhow::bail;
use serde_json::{Value, json};

/// Consul stores the last report of each TTL check, but does not load it for a service of its files. That lacks its output, and also its
/// status if the start files were not used.
pub(crate) async fn resend_ttl_reports(host: &ConsulInstallation) -> anyhow::Result<()> {
    let reports = StoredRegistrations::read(&host.service.data_dir)?.ttl_reports;
    if reports.is_empty() {
        return Ok(());
    }
    for (service, token) in definitions::tokens_by_service_id(&host.service.read_config_sources()) {
        let consul = host.consul_client(PortTarget::PortOwner, token.parse()?);
        let checks: Value = consul.get("/v1/agent/checks").await?;
        for (id, report) in &reports {
            let check = &checks[id];
            let is_lacking =
                check["Output"] == "" && select_fields(check, &["Status", "Output"]) != report.request_body();
            if check["ServiceID"] == service && check["Type"] == "ttl" && is_lacking {
                let request = ApiRequest::put(Path::of_object("/v1/agent/check/update/", id));
                consul.send_expecting_success(&request.json(&report.request_body())?).await?.bytes().await?;
            }
        }
    }
    Ok(())
}

/// A restarted agent may report a check before it has read the catalog. That overwrites the tags that clients have changed there.
pub(crate) async fn restore_tags(host: &ConsulInstallation, konsul: &Client, consul: &Client) -> anyhow::Result<()> {
    let rows = konsul_definitions(konsul).await?;
    let running: Value = consul.get("/v1/agent/services").await?;
    // The data directory has the tags of the other services.
    for (id, known) in Registration::from_files(&host.service.read_config_sources()) {
        let Some(row) = rows.services.iter().find(|row| row.service.id == id) else { continue };
        let differs = running[&id].is_object() && array_field(&running[&id], "Tags") != row.service.tags;
        if row.service.enable_tag_override && differs && known.unknown_fields.is_empty() {
            let body = Registration::from_service(&json!(row.service)).body;
            let request = ApiRequest::put("/v1/agent/service/register").json(&body)?;
            if let Some(why) = send_with_token(known.token.as_deref(), &request, consul).await? {
                bail!("set the tags of the service {id}: {why}");
            }
        }
    }
    Ok(())
}
