//! Reports the settings of this host's services to the cluster, which compares them with those of the other servers.

use crate::{client::ApiRequest, context::Context};
use konsul_api::archive::{BackupOperation, BackupReport, BackupSettings, BackupStatus};
use std::time::Duration;

pub(crate) const BACKUP_PATH: &str = "/v1/cluster/backup";
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Reports this host's settings.
pub(crate) async fn report(settings: BackupSettings, context: &Context) -> anyhow::Result<()> {
    let report = BackupReport { kind: BackupOperation::Settings, settings: Some(settings), ..BackupReport::default() };
    context.client.send_for_json::<BackupStatus>(&ApiRequest::put(BACKUP_PATH).json(&report)?).await?;
    Ok(())
}

/// Reports the hash of the notification address, and retries until the node has recorded it. After that, it stays pending forever.
pub(crate) async fn report_notify_address_hash(hash: String, context: &Context) -> ! {
    let settings = BackupSettings { receiver: Some(hash), ..BackupSettings::default() };
    loop {
        // The pause also precedes the first request, because a request would start a node again that is being stopped.
        tokio::time::sleep(RETRY_DELAY).await;
        if report(settings.clone(), context).await.is_ok() {
            std::future::pending::<!>().await;
        }
    }
}
