//! Keeps the unit of Consul active without a process, for the units that require it and the deployment tools that reload it.
//!
//! Until `finish`, the drop-in lasts only until the next boot. Without it, the unit is blocked.

use super::{
    installation::ConsulInstallation,
    system::{self, ReadableBy, systemctl},
};
use std::path::{Path, PathBuf};

/// Sorts last, because a later drop-in could name Consul's command again.
const DROP_IN_FILE_NAME: &str = "zz-konsul-migrate.conf";
const NO_PROCESS_DROP_IN_TEXT: &str = "# By `konsulctl migrate`: Konsul has replaced Consul.\n[Service]\nType=oneshot\n\
                               RemainAfterExit=yes\nRestart=no\nWatchdogSec=0\nUser=\nGroup=\nSupplementaryGroups=\n\
                               EnvironmentFile=\nWorkingDirectory=\nPIDFile=\nReadWritePaths=\nReadOnlyPaths=\n\
                               StateDirectory=\nLogsDirectory=\nConfigurationDirectory=\nLoadCredential=\nExecCondition=\n\
                               ExecStartPre=\nExecStartPost=\nExecReload=\nExecStop=\nExecStopPost=\nExecStart=\n\
                               ExecStart=+/bin/true\n";
const UNBLOCK_DROP_IN_TEXT: &str = "[Unit]\nDescription=Substitute for Consul, which Konsul has replaced\nConditionPathExists=\n\
                         AssertPathExists=\nStartLimitIntervalSec=0\n";
/// Marks a start by the move itself, which is not a reload.
const STARTED_BY_MIGRATION_MARKER: &str = "/run/konsul/substitute-starts";
/// The variables of the unit are meant for Consul.
const RELOAD_COMMAND: &str = "/usr/bin/env -i /usr/bin/konsulctl migrate reload";

fn drop_in_path(root: &str, host: &ConsulInstallation) -> PathBuf {
    format!("{root}/systemd/system/{}.d/{DROP_IN_FILE_NAME}", host.service.unit).into()
}

/// Returns whether this host has taken the last step of the switch.
pub(crate) fn has_consul_placeholder(host: &ConsulInstallation) -> bool {
    drop_in_path("/run", host).exists()
}

pub(super) fn is_placeholder_permanent(host: &ConsulInstallation) -> bool {
    drop_in_path("/etc", host).exists()
}

/// Starts Consul's unit without a process. From then on, a reload or a restart of the unit reloads Konsul.
pub(super) async fn start_consul_placeholder(host: &ConsulInstallation) -> anyhow::Result<()> {
    let commands = format!(
        "ExecStart=+/bin/sh -c 'test -e {STARTED_BY_MIGRATION_MARKER} || exec {RELOAD_COMMAND}'\nExecReload=+{RELOAD_COMMAND}\n"
    );
    system::write_file_durably(
        &drop_in_path("/run", host),
        format!("{NO_PROCESS_DROP_IN_TEXT}{commands}{UNBLOCK_DROP_IN_TEXT}"),
        ReadableBy::All,
    )?;
    systemctl(&["daemon-reload"]).await?;
    // While the marker exists, `ExecStart=` skips the reload. The marker is removed even if the start fails.
    system::write_file_durably(Path::new(STARTED_BY_MIGRATION_MARKER), "", ReadableBy::Root)?;
    let started = systemctl(&["start", "--job-mode=ignore-dependencies", &host.service.unit]).await;
    system::remove_file_durably(Path::new(STARTED_BY_MIGRATION_MARKER))?;
    started
}

/// Leaves the unit stopped and blocked. Its own `ExecStop=` must not run, because `consul leave` would now reach Konsul.
pub(super) async fn stop_consul_placeholder(host: &ConsulInstallation) -> anyhow::Result<()> {
    let path = drop_in_path("/run", host);
    if !path.exists() {
        return Ok(());
    }
    system::write_file_durably(&path, NO_PROCESS_DROP_IN_TEXT, ReadableBy::All)?;
    systemctl(&["daemon-reload"]).await?;
    systemctl(&["stop", "--job-mode=ignore-requirements", &host.service.unit]).await?;
    system::remove_file_durably(&path)?;
    systemctl(&["daemon-reload"]).await
}

/// Lets the unit outlast the removal of Consul, and override a new installation.
pub(super) async fn make_placeholder_permanent(host: &ConsulInstallation) -> anyhow::Result<()> {
    // The removal of Consul's package would otherwise stop the units that require this one.
    let settings = format!(
        "{NO_PROCESS_DROP_IN_TEXT}{UNBLOCK_DROP_IN_TEXT}Wants=konsul.service\nAfter=konsul.service\nRefuseManualStop=yes\n"
    );
    system::write_file_durably(&drop_in_path("/etc", host), settings, ReadableBy::All)?;
    // Neither packages nor deployment tools use this directory.
    let unit = Path::new("/usr/local/lib/systemd/system").join(&host.service.unit);
    system::write_file_durably(&unit, NO_PROCESS_DROP_IN_TEXT, ReadableBy::All)?;
    system::remove_file_durably(&drop_in_path("/run", host))?;
    systemctl(&["daemon-reload"]).await
}
