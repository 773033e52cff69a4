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

/// Sends the stored last report of each TTL check to Consul again, if the check belongs to a service in Consul's files and lacks that
/// report.
///
/// Consul does not load the stored report of such a check. The check then has no output, and also loses its status if the start files were
/// not used.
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
            let is_ttl_of_service = check["ServiceID"] == service && check["Type"] == "ttl";
            let lacks_report =
                check["Output"] == "" && select_fields(check, &["Status", "Output"]) != report.request_body();
            if is_ttl_of_service && lacks_report {
                let request = ApiRequest::put(Path::of_object("/v1/agent/check/update/", id));
                consul.send_expecting_success(&request.json(&report.request_body())?).await?.bytes().await?;
            }
        }
    }
    Ok(())
}

/// Registers services of Consul's files again with the tags that they have in Konsul, if clients may change these tags and Consul has other
/// ones.
///
/// A restarted agent may report a check before it has read the catalog. That overwrites the tags that clients have changed there.
pub(crate) async fn restore_tags(host: &ConsulInstallation, konsul: &Client, consul: &Client) -> anyhow::Result<()> {
    let rows = konsul_definitions(konsul).await?;
    let in_consul: Value = consul.get("/v1/agent/services").await?;
    // The data directory has the tags of the other services.
    for (id, in_file) in Registration::from_files(&host.service.read_config_sources()) {
        let Some(row) = rows.services.iter().find(|row| row.service.id == id) else { continue };
        let has_other_tags = in_consul[&id].is_object() && array_field(&in_consul[&id], "Tags") != row.service.tags;
        if row.service.enable_tag_override && has_other_tags && in_file.unknown_fields.is_empty() {
            let body = Registration::from_service(&json!(row.service)).body;
            let request = ApiRequest::put("/v1/agent/service/register").json(&body)?;
            if let Some(why) = send_with_token(in_file.token.as_deref(), &request, consul).await? {
                bail!("set the tags of the service {id}: {why}");
            }
        }
    }
    Ok(())
}
