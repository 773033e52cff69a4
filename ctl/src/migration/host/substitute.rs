//! Keeps the unit of Consul active without a process, for the units that require it and the deployment tools that reload it.
//!
//! Until `finish`, the drop-in lasts only until the next boot. Without it, the unit is blocked.

use super::{
    installation::Installation,
    system::{self, Readers, systemctl},
};
use std::path::{Path, PathBuf};

/// Sorts last, because a later drop-in could name Consul's command again.
const DROP_IN: &str = "zz-konsul-migrate.conf";
const NO_PROCESS_DROP_IN: &str = "# By `konsulctl migrate`: Konsul has replaced Consul.\n[Service]\nType=oneshot\n\
                               RemainAfterExit=yes\nRestart=no\nWatchdogSec=0\nUser=\nGroup=\nSupplementaryGroups=\n\
                               EnvironmentFile=\nWorkingDirectory=\nPIDFile=\nReadWritePaths=\nReadOnlyPaths=\n\
                               StateDirectory=\nLogsDirectory=\nConfigurationDirectory=\nLoadCredential=\nExecCondition=\n\
                               ExecStartPre=\nExecStartPost=\nExecReload=\nExecStop=\nExecStopPost=\nExecStart=\n\
                               ExecStart=+/bin/true\n";
const UNBLOCK_DROP_IN: &str = "[Unit]\nDescription=Substitute for Consul, which Konsul has replaced\nConditionPathExists=\n\
                         AssertPathExists=\nStartLimitIntervalSec=0\n";
/// Marks a start by the move itself, which is not a reload.
const START_MARKER: &str = "/run/konsul/substitute-starts";
/// The variables of the unit are meant for Consul.
const RELOAD_COMMAND: &str = "/usr/bin/env -i /usr/bin/konsulctl migrate reload";

fn drop_in(root: &str, host: &Installation) -> PathBuf {
    format!("{root}/systemd/system/{}.d/{DROP_IN}", host.service.unit).into()
}

/// Returns whether this host has taken the last step of the switch.
pub(crate) fn has_substitute(host: &Installation) -> bool {
    drop_in("/run", host).exists()
}

pub(super) fn is_permanent(host: &Installation) -> bool {
    drop_in("/etc", host).exists()
}

/// Makes a reload or a restart of the unit reload Konsul.
pub(super) async fn start(host: &Installation) -> anyhow::Result<()> {
    let commands = format!(
        "ExecStart=+/bin/sh -c 'test -e {START_MARKER} || exec {RELOAD_COMMAND}'\nExecReload=+{RELOAD_COMMAND}\n"
    );
    system::save(&drop_in("/run", host), format!("{NO_PROCESS_DROP_IN}{commands}{UNBLOCK_DROP_IN}"), Readers::All)?;
    systemctl(&["daemon-reload"]).await?;
    system::save(Path::new(START_MARKER), "", Readers::Root)?;
    let started = systemctl(&["start", "--job-mode=ignore-dependencies", &host.service.unit]).await;
    system::remove(Path::new(START_MARKER)).and(started)
}

/// Leaves the unit stopped and blocked. Its own `ExecStop=` must not run, because `consul leave` would now reach Konsul.
pub(super) async fn stop(host: &Installation) -> anyhow::Result<()> {
    let path = drop_in("/run", host);
    if !path.exists() {
        return Ok(());
    }
    system::save(&path, NO_PROCESS_DROP_IN, Readers::All)?;
    systemctl(&["daemon-reload"]).await?;
    systemctl(&["stop", "--job-mode=ignore-requirements", &host.service.unit]).await?;
    system::remove(&path)?;
    systemctl(&["daemon-reload"]).await
}

/// Lets the unit outlast the removal of Consul, and override a new installation.
pub(super) async fn make_permanent(host: &Installation) -> anyhow::Result<()> {
    // The removal of Consul's package would otherwise stop the units that require this one.
    let settings = format!(
        "{NO_PROCESS_DROP_IN}{UNBLOCK_DROP_IN}Wants=konsul.service\nAfter=konsul.service\nRefuseManualStop=yes\n"
    );
    system::save(&drop_in("/etc", host), settings, Readers::All)?;
    // Neither packages nor deployment tools use this directory.
    let unit = Path::new("/usr/local/lib/systemd/system").join(&host.service.unit);
    system::save(&unit, NO_PROCESS_DROP_IN, Readers::All)?;
    system::remove(&drop_in("/run", host))?;
    systemctl(&["daemon-reload"]).await
}
