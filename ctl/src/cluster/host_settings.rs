//! Fetches the cluster's settings for this host from its server, and lets services follow and try their changes.

use crate::{
    backup_conf::{BackupConf, SettingsUser},
    client::{ApiRequest, Client, ClientError, server::ServerAddress},
    context::Context,
};
use konsul_api::{
    archive::{BackupOperation, BackupReport, BackupSettings, BackupStatus},
    settings::{HostSettings, HostSettingsResponse, SettingsSource, TrialAnswer, TrialRequest, TrialTask},
};
use std::time::Duration;
use tokio::time::sleep;

pub(crate) const BACKUP_PATH: &str = "/v1/cluster/backup";
const HOST_PATH: &str = "/v1/internal/settings/host";
/// The time after which a service notices a change or a trial.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Reports where this host's services write.
pub(crate) async fn report(settings: BackupSettings, context: &Context) -> anyhow::Result<()> {
    let report = BackupReport { kind: BackupOperation::Settings, settings: Some(settings), ..BackupReport::default() };
    context.client.send_for_json::<BackupStatus>(&ApiRequest::put(BACKUP_PATH).json(&report)?).await?;
    Ok(())
}

/// The admin socket of this host's server, which alone gives out the secrets.
pub(crate) struct SettingsClient(Client);

impl SettingsClient {
    /// Returns `None` if the command names no admin socket, and this user may not use that of the host.
    pub(crate) fn of(context: &Context) -> Option<Self> {
        let named = context.client.servers().first().cloned();
        let socket =
            named.into_iter().chain([ServerAddress::of_this_host()]).find(|it| matches!(it, ServerAddress::Unix(_)))?;
        Some(Self(Client::new(vec![socket], context.client.timeout())))
    }

    pub(crate) fn for_service(context: &Context) -> anyhow::Result<Self> {
        Self::of(context)
            .ok_or_else(|| anyhow::anyhow!("the settings are unknown without the admin socket of a server"))
    }

    pub(crate) async fn fetch(&self) -> Result<HostSettingsResponse, ClientError> {
        match self.0.get(HOST_PATH).await {
            // The daemon of 1.1.0 may still run after the package was upgraded.
            Err(error) if error.status() == Some(404) => {
                let settings = HostSettings { source: SettingsSource::Files, ..HostSettings::default() };
                Ok(HostSettingsResponse { settings, trial: None })
            }
            response => response,
        }
    }

    /// Waits for the next response. The pause comes first, because a request would start a node again that is being stopped. A failure is
    /// not printed, because the status of the cluster reports a server that does not answer.
    pub(crate) async fn poll(&self) -> HostSettingsResponse {
        loop {
            sleep(POLL_INTERVAL).await;
            if let Ok(response) = self.fetch().await {
                return response;
            }
        }
    }

    /// Announces that this service begins a task, does it, and reports the result. If a report fails, the next poll has the task again.
    pub(crate) async fn answer(
        &self,
        trial: &TrialRequest,
        task: TrialTask,
        work: impl Future<Output = anyhow::Result<TrialAnswer>>,
    ) -> anyhow::Result<()> {
        let notifier = task.is_for_notifier();
        self.send_answer(&TrialAnswer { id: trial.id, notifier, ..TrialAnswer::default() }).await?;
        let result =
            work.await.unwrap_or_else(|error| TrialAnswer { error: format!("{error:#}"), ..TrialAnswer::default() });
        self.send_answer(&TrialAnswer { id: trial.id, notifier, done: true, ..result }).await
    }

    async fn send_answer(&self, answer: &TrialAnswer) -> anyhow::Result<()> {
        self.0.send_for_json::<bool>(&ApiRequest::put(HOST_PATH).json(answer)?).await?;
        Ok(())
    }
}

/// Makes the cluster's settings those of this process, if it runs on a server and may use its admin socket. Fails only if that server does
/// not answer. Other hosts, such as agents, have no settings.
pub(crate) async fn load(user: SettingsUser, context: &Context) -> Result<(), ClientError> {
    let Some(client) = SettingsClient::of(context) else { return Ok(()) };
    match client.fetch().await {
        Ok(response) => BackupConf::adopt(response.settings, user),
        Err(error) if error.is_unresponsive() => return Err(error),
        Err(_) => {}
    }
    Ok(())
}
