//! Reports the settings of this host's services to the cluster, which compares them with those of the other servers.

use crate::{
    client::{ApiRequest, ClientError},
    context::Context,
};
use konsul_api::archive::{BackupOperation, BackupReport, BackupSettings, BackupStatus};
use std::time::Duration;

pub(crate) const BACKUP_PATH: &str = "/v1/cluster/backup";
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Reports this host's settings, and returns whether the node has recorded them. A node of an earlier version answers 400.
pub(crate) async fn report(settings: BackupSettings, context: &Context) -> anyhow::Result<bool> {
    let report = BackupReport { kind: BackupOperation::Settings, settings: Some(settings), ..BackupReport::default() };
    let response: Result<BackupStatus, ClientError> =
        context.client.send_for_json(&ApiRequest::put(BACKUP_PATH).json(&report)?).await;
    match response {
        Ok(_) => Ok(true),
        Err(error) if error.status() == Some(400) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// Reports the hash of the notification address, and retries until the node has recorded it. After that, it stays pending forever.
pub(crate) async fn report_notify_address_hash(hash: String, context: &Context) -> ! {
    let settings = BackupSettings { receiver: Some(hash), ..BackupSettings::default() };
    loop {
        // The pause also precedes the first request, because a request would start a node again that is being stopped.
        tokio::time::sleep(RETRY_DELAY).await;
        if report(settings.clone(), context).await.is_ok_and(|is_recorded| is_recorded) {
            std::future::pending::<!>().await;
        }
    }
}
