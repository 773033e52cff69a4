//! The work of `konsul-notify.service`: runs the notifier with the cluster's settings, follows their changes, and tries new ones.
//!
//! The notifier matters most while its daemon is dead. So it keeps the last settings in its state directory, where only its user can read
//! them, and starts with those.

use super::{delivery_test_socket, run_notifier_loop, send_test_message_itself, settings::Settings};
use crate::{
    backup_conf::{BackupConf, SettingsUser},
    cluster::host_settings::SettingsClient,
    context::Context,
    file::AtomicFile,
};
use anyhow::{Context as _, anyhow, bail};
use konsul_api::settings::{self, HostSettings, SettingsSource, TrialAnswer, TrialRequest, TrialTask};
use std::{convert::Infallible, env, fs, future::pending, path::PathBuf};

const COPY_FILE_NAME: &str = "settings.json";
const STATE_DIR: &str = "/var/lib/konsul-notify";

fn copy_path() -> PathBuf {
    env::var_os("STATE_DIRECTORY").map_or_else(|| STATE_DIR.into(), PathBuf::from).join(COPY_FILE_NAME)
}

/// Returns the settings that the service has seen last. Before its first contact with a server, the files apply.
pub(crate) fn last_known_settings() -> HostSettings {
    let copy = fs::read(copy_path()).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok());
    copy.unwrap_or_else(|| HostSettings { source: SettingsSource::Files, ..HostSettings::default() })
}

/// Leaves out the keys of the bucket, which the notifier must not keep.
fn for_notifier(mut stored: HostSettings) -> HostSettings {
    stored.values.retain(|name, _| !settings::is_about_backups(name));
    stored.unreadable.retain(|name| !settings::is_about_backups(name));
    stored
}

fn parse(stored: &HostSettings) -> anyhow::Result<Option<Settings>> {
    let conf = BackupConf::resolve(stored, SettingsUser::Service);
    Settings::from_conf(&conf).map_err(|error| anyhow!(conf.with_setting_names(&format!("{error:#}"))))
}

/// Runs the service until the process ends.
pub(crate) async fn run(context: &Context) -> anyhow::Result<Infallible> {
    let client = SettingsClient::for_service(context)?;
    let listener = delivery_test_socket::listen()?;
    let mut stored = last_known_settings();
    let mut is_process_start = true;
    loop {
        let in_use = parse(&stored).unwrap_or_else(|error| {
            context.output.error(&format!("no notification is sent: {error:#}"));
            None
        });
        let notifier = async {
            match &in_use {
                Some(settings) => Box::pin(run_notifier_loop(settings, is_process_start, context)).await,
                None => pending().await,
            }
        };
        tokio::select! {
            never = delivery_test_socket::serve(listener.as_ref(), in_use.as_ref()) => match never {},
            never = notifier => match never {},
            () = Box::pin(follow_until_changed(&client, &mut stored, in_use.as_ref(), context)) => {}
        }
        is_process_start = false;
    }
}

/// Keeps `stored` and its copy current, and answers trials. Returns when the notifier needs other settings than those `in_use`.
async fn follow_until_changed(
    client: &SettingsClient,
    stored: &mut HostSettings,
    in_use: Option<&Settings>,
    context: &Context,
) {
    loop {
        let response = client.poll().await;
        let current = for_notifier(response.settings);
        // A server that lacks the key of a secret does not replace a receiver that works.
        if current != *stored && current.unreadable.is_empty() {
            if let Err(error) = save_copy(&current) {
                context.output.error(&format!("{error:#}"));
            }
            *stored = current;
            let wanted = parse(stored).unwrap_or(None);
            if wanted.as_ref().map(|settings| &settings.checksum) != in_use.map(|settings| &settings.checksum) {
                return;
            }
        }
        if let Some(trial) = response.trial
            && let Some(task) = trial.tasks.iter().copied().find(|task| task.is_for_notifier())
            && let Err(error) = client.answer(&trial, task, Box::pin(try_settings(&trial, task, context))).await
        {
            context.output.warn(&format!("the result of a trial was not reported: {error:#}"));
        }
    }
}

fn save_copy(stored: &HostSettings) -> anyhow::Result<()> {
    AtomicFile::save(copy_path(), &serde_json::to_vec(stored)?)
        .context("keep the settings for the time without a daemon")
}

async fn try_settings(trial: &TrialRequest, task: TrialTask, context: &Context) -> anyhow::Result<TrialAnswer> {
    let candidate = for_notifier(trial.settings.clone());
    if let Some(name) = candidate.unreadable.first() {
        bail!("this server cannot open the secret {name}");
    }
    if let Some(settings) = parse(&candidate)?
        && task == TrialTask::SendMessage
    {
        send_test_message_itself(&settings, context).await?;
    }
    Ok(TrialAnswer::default())
}
