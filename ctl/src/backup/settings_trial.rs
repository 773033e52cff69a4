//! The work of `konsul-settings.service`: tries new backup settings, and reads the files of this host for an import.
//!
//! The unit has the user and the sandbox of the backup services, so a destination that works here works for them.

use super::{
    archive::age::Recipients,
    destination::{
        bucket::{self, Bucket, BucketAddress},
        location::BackupLocation,
    },
};
use crate::{
    backup_conf::{BackupConf, CONF_PATH, SettingsUser, is_cluster_variable, syntax},
    client::server::host_name,
    cluster::host_settings::SettingsClient,
    context::Context,
    file::ScratchFile,
    format::duration::now_ms,
    host::own_unit,
};
use anyhow::{Context as _, bail, ensure};
use konsul_api::settings::{HostSettings, SettingsSource, TrialAnswer, TrialTask};
use std::{fs, io::Write as _, path::Path, time::Duration};
use tokio::time::timeout;

/// An operator waits for the result, so a failed request is repeated only briefly.
const RETRY_TIME: Duration = Duration::from_secs(5);
const BUCKET_TIMEOUT: Duration = Duration::from_secs(45);
const CONTENT: &[u8] = b"Konsul has tested this destination. You can delete this file.\n";
/// Each service has a private `/tmp` and no home directories, and `/run` and `/dev` are in memory.
const UNUSABLE_DIRS: [&str; 7] = ["/tmp", "/var/tmp", "/run", "/dev", "/home", "/root", "/var/lib/konsul"];

/// Returns the mistakes in settings, each in one sentence.
pub(crate) type FindMistakes = fn(&BackupConf) -> Vec<String>;

/// The operations with which a trial tests a bucket.
#[derive(Clone, Copy)]
pub(super) enum BucketTrial {
    /// Writes, lists, reads and deletes an object.
    AllPermissions,
    /// For a trial that is repeated. Imported keys may lack the permission to delete, so that each repetition would leave an object.
    Listing,
}

/// Answers the requests of the cluster. Returns when systemd has to start the service again.
pub(crate) async fn serve(find_mistakes: FindMistakes, context: &Context) -> anyhow::Result<()> {
    let client = SettingsClient::for_service(context)?;
    let mut has_fresh_files = true;
    loop {
        if let Some(trial) = client.poll().await.trial
            && let Some(task) = trial.tasks.iter().copied().find(|task| !task.is_for_notifier())
        {
            // systemd copies the files of root for the service, and only at its start.
            if task == TrialTask::ReadFiles && !has_fresh_files && own_unit::is_main_process() {
                return Ok(());
            }
            let work = async {
                match task {
                    TrialTask::ReadFiles => {
                        read_files(find_mistakes).with_context(|| format!("{CONF_PATH} cannot be imported"))
                    }
                    _ => Box::pin(try_settings(trial.settings.clone(), find_mistakes, context)).await,
                }
            };
            if let Err(error) = Box::pin(client.answer(&trial, task, work)).await {
                context.output.warn(&format!("the result of a trial was not reported: {error:#}"));
            }
        }
        has_fresh_files = false;
    }
}

fn read_files(find_mistakes: FindMistakes) -> anyhow::Result<TrialAnswer> {
    BackupConf::adopt(HostSettings { source: SettingsSource::Files, ..HostSettings::default() }, SettingsUser::Service);
    let conf = BackupConf::read();
    if let Some(mistake) = find_mistakes(&conf).first() {
        bail!("{mistake}");
    }
    check_drop_ins(&BackupConf::read_file())?;
    let mut values = conf.to_settings()?;
    if let Some(BackupLocation::Bucket(address)) = BackupLocation::from_conf(&conf) {
        bucket::add_keys_of_service_file(&address, &mut values)?;
    }
    let fingerprint = BackupConf::read_file().fingerprint();
    Ok(TrialAnswer { values, own_copy: conf.keeps_own_backups(), fingerprint, ..TrialAnswer::default() })
}

/// Fails if a drop-in of another unit has a setting that the file lacks. This service does not see it, so the import would lose it.
fn check_drop_ins(file: &BackupConf) -> anyhow::Result<()> {
    for unit in ["archive", "backup", "verify", "notify"] {
        for path in glob::glob(&format!("/etc/systemd/system/konsul-{unit}.service.d/*.conf"))?.flatten() {
            let text = fs::read_to_string(&path).unwrap_or_default();
            let lines = text.lines().filter_map(|line| line.trim().strip_prefix("Environment="));
            for assignment in lines.flat_map(syntax::split_arguments) {
                let name = assignment.split('=').next().unwrap_or_default();
                let is_lost = is_cluster_variable(name) && file.value(name).is_none();
                ensure!(!is_lost, "{} sets {name}; move that into the file", path.display());
            }
        }
    }
    Ok(())
}

async fn try_settings(
    settings: HostSettings,
    find_mistakes: FindMistakes,
    context: &Context,
) -> anyhow::Result<TrialAnswer> {
    if let Some(name) = settings.unreadable.first() {
        bail!("this server cannot open the secret {name}");
    }
    BackupConf::adopt(settings, SettingsUser::Service);
    let mut conf = BackupConf::read();
    // Those of the file are reported by themselves, and must not block a change.
    conf.mistakes.clear();
    if let Some(mistake) = find_mistakes(&conf).first() {
        bail!("{mistake}");
    }
    let destination = BackupLocation::default_destination();
    let tried =
        try_destination(&destination, &Recipients::from_conf(&conf), BucketTrial::AllPermissions, context).await;
    tried.map_err(|error| anyhow::anyhow!(conf.with_setting_names(&format!("{error:#}"))))?;
    Ok(TrialAnswer::default())
}

/// Fails if this process cannot encrypt for the recipients, or cannot use the destination.
pub(super) async fn try_destination(
    destination: &BackupLocation,
    recipients: &Recipients,
    bucket_trial: BucketTrial,
    context: &Context,
) -> anyhow::Result<()> {
    if !recipients.is_empty() {
        recipients.check_accepted_by_age()?;
    }
    let address = match destination {
        BackupLocation::Path(dir) => return try_directory(dir),
        BackupLocation::Bucket(address) => address,
    };
    let tried = match bucket_trial {
        BucketTrial::AllPermissions => timeout(BUCKET_TIMEOUT, Box::pin(try_bucket(address, context))).await,
        BucketTrial::Listing => timeout(BUCKET_TIMEOUT, Box::pin(try_listing(address, context))).await,
    };
    tried.with_context(|| format!("{address} does not answer within {BUCKET_TIMEOUT:?}"))?
}

/// A missing directory is not created. That would need root, and would hide a share that is not mounted.
fn try_directory(dir: &Path) -> anyhow::Result<()> {
    let shown = dir.display();
    if own_unit::is_main_process()
        && let Some(parent) = UNUSABLE_DIRS.iter().find(|parent| dir.starts_with(parent))
    {
        bail!("the services cannot keep backups below {parent}; choose another directory");
    }
    let write_and_list = || {
        let mut file = tempfile::Builder::new().prefix(".trial-").tempfile_in(dir)?;
        file.write_all(CONTENT)?;
        file.as_file().sync_all()?;
        fs::read_dir(dir)?;
        file.close()
    };
    write_and_list().map_err(|error| {
        let remedy = format!("sudo install -d -o konsul -g konsul -m 700 {shown}");
        anyhow::anyhow!("the services cannot write to {shown}: {}; if it is mounted, run there: {remedy}", error.kind())
    })
}

/// Connects to a prefix below the destination, so that the list is short.
async fn connect_below(address: &BucketAddress, prefix: &str, context: &Context) -> anyhow::Result<Bucket> {
    let below = format!("{address}/{prefix}");
    let address: BucketAddress = below.trim_start_matches("s3://").parse().map_err(anyhow::Error::msg)?;
    Bucket::connect(&address, RETRY_TIME, context.output).await
}

async fn try_listing(address: &BucketAddress, context: &Context) -> anyhow::Result<()> {
    connect_below(address, "trial", context).await?.list().await.map(drop)
}

/// Needs each permission that backups need.
async fn try_bucket(address: &BucketAddress, context: &Context) -> anyhow::Result<()> {
    let name = "trial";
    let unique = format!("trial-{}-{}-{}", host_name(), now_ms(), std::process::id());
    let bucket = connect_below(address, &unique, context).await?;
    let mut file = ScratchFile::create()?;
    file.write(CONTENT)?;
    bucket.put(name, &file.path()).await.context("write")?;
    let listed = bucket.list().await.context("list");
    let read = bucket.read_small_object(name).await.context("read");
    bucket.remove(name).await.context("delete")?;
    ensure!(listed?.iter().any(|(listed, _)| listed == name), "the store does not list a new object");
    ensure!(fs::read(read?.path())? == CONTENT, "the store returns other bytes than it has received");
    Ok(())
}
