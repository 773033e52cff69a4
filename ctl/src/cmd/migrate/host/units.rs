//! Starts and ends Consul and Konsul on this host, on their own ports or aside.
//!
//! Files record what is in force, so that it survives a crash of this service and a reboot.

use super::{
    installation::Installation,
    ports::{Protocol, Target},
    relay::Relay,
    system::{self, Readers, command_line, own, remove, save, systemctl},
};
use crate::server::ADMIN_SOCKET;
use anyhow::{Context as _, ensure};
use std::{
    fs,
    io::ErrorKind,
    net::{TcpListener, UdpSocket},
    path::{Path, PathBuf},
};

/// While this file exists, systemd does not start Consul. It contains the number of the attempt that created it.
const BLOCK: &str = "consul-is-replaced";
/// These files exist while a start of Consul or a restart of Konsul is incomplete.
const CONSUL_STARTS: &str = "consul-starts";
const KONSUL_RESTARTS: &str = "konsul-restarts";
/// Konsul serves clients at its side ports only while this file exists.
const KONSUL_SERVES: &str = "konsul-serves";
const KONSUL_ASIDE: &str = "60-konsul-migrate.conf";
const NOTE: &str = "# By `konsulctl migrate`.\n";

fn drop_in(unit: &str, name: &str) -> PathBuf {
    PathBuf::from(format!("/etc/systemd/system/{unit}.d/{name}"))
}

/// Returns the attempt that has blocked Consul; `None`: it may run.
pub(crate) fn blocked_by() -> anyhow::Result<Option<u64>> {
    let path = own(BLOCK);
    let attempt = path.exists().then(|| anyhow::Ok(fs::read_to_string(&path)?.trim().parse()?));
    attempt.transpose().with_context(|| format!("read {}", path.display()))
}

pub(crate) fn is_konsul_aside() -> bool {
    drop_in("konsul.service", KONSUL_ASIDE).exists()
}

/// Lets Konsul accept or refuse clients while it runs aside. This applies from the next request.
pub(super) fn set_konsul_serving(is_serving: bool) -> anyhow::Result<()> {
    if is_serving { save(&own(KONSUL_SERVES), "", Readers::Root) } else { remove(&own(KONSUL_SERVES)) }
}

/// Returns whether the cluster can spare this node for a restart, and reserves the turn for it.
pub(super) async fn may_restart_konsul() -> bool {
    let server = format!("unix://{ADMIN_SOCKET}");
    system::run("konsulctl", &["--server", &server, "cluster", "can-restart", "--hand-over"]).await.is_ok()
}

impl Installation {
    /// Writes the drop-ins with which both systems run on this host.
    pub(crate) fn install_drop_ins(&self) -> anyhow::Result<()> {
        let guard = format!("{NOTE}[Unit]\nConditionPathExists=!{}\n", own(BLOCK).display());
        save(&drop_in(&self.service.unit, "50-konsul-migrate.conf"), guard, Readers::All)?;
        self.set_konsul_aside(true)
    }

    fn protocols(&self) -> impl Iterator<Item = Protocol> {
        Protocol::ALL.into_iter().filter(|protocol| self.ports.iter().any(|port| port.protocol == *protocol))
    }

    /// Fails if another process has one of these side ports, so that the attempt ends before clients depend on them.
    pub(super) fn check_side_ports(&self, target: Target) -> anyhow::Result<()> {
        for port in &self.ports {
            let address = port.at(target);
            let step = || format!("the move needs the address {address}; `ss -lntup` shows the process that has it");
            let datagrams = (port.protocol == Protocol::Dns).then(|| UdpSocket::bind(address).map(drop));
            let errors = [TcpListener::bind(address).err(), datagrams.and_then(Result::err)];
            // Other errors concern an address that this host no longer has.
            ensure!(errors.iter().flatten().all(|error| error.kind() != ErrorKind::AddrInUse), step());
        }
        Ok(())
    }

    /// Overrides the addresses in konsul.toml, which therefore never changes, or removes the overrides.
    fn set_konsul_aside(&self, is_aside: bool) -> anyhow::Result<()> {
        let mut service =
            format!("{NOTE}[Service]\nEnvironment=KONSULD_STANDBY_UNLESS={}\n", own(KONSUL_SERVES).display());
        for protocol in Protocol::ALL {
            let (name, address) = (protocol.name(), protocol.konsul_aside());
            let path = drop_in(&format!("konsul-{name}.socket"), KONSUL_ASIDE);
            if !is_aside || !self.protocols().any(|used| used == protocol) {
                remove(&path)?;
                continue;
            }
            let datagram =
                if protocol == Protocol::Dns { format!("ListenDatagram={address}\n") } else { String::new() };
            save(&path, format!("{NOTE}[Socket]\nListenStream=\nListenStream={address}\n{datagram}"), Readers::All)?;
            service.push_str(&format!("Environment=KONSUL_{}_LISTEN={address}\n", name.to_uppercase()));
        }
        let path = drop_in("konsul.service", KONSUL_ASIDE);
        if is_aside { save(&path, service, Readers::All) } else { remove(&path) }
    }

    /// Restarts Konsul on its side ports or on its own. Requests wait meanwhile.
    pub(super) async fn restart_konsul(&self, is_aside: bool, relay: &mut Relay) -> anyhow::Result<()> {
        save(&own(KONSUL_RESTARTS), if is_aside { "aside" } else { "own" }, Readers::Root)?;
        self.set_konsul_aside(is_aside)?;
        systemctl(&["daemon-reload"]).await?;
        relay.pause();
        systemctl(&["stop", "konsul.service", "konsul-*.socket"]).await?;
        if is_aside {
            relay.open(&self.ports)?;
        } else {
            relay.close_streams().await;
        }
        systemctl(&["start", "konsul-http.socket", "konsul-https.socket", "konsul-dns.socket", "konsul-admin.socket"])
            .await?;
        if !is_aside {
            relay.close().await;
        }
        relay.pass(if is_aside { Target::KonsulAside } else { Target::Owner });
        systemctl(&["start", "--no-block", "konsul.service"]).await?;
        remove(&own(KONSUL_RESTARTS))
    }

    /// Completes a restart of Konsul that was interrupted. Without Konsul, this host cannot read the state of the move.
    pub(super) async fn resume(&self, relay: &mut Relay) -> anyhow::Result<()> {
        match fs::read_to_string(own(KONSUL_RESTARTS)) {
            Ok(wanted) => self.restart_konsul(wanted == "aside", relay).await,
            Err(_absent) => Ok(()),
        }
    }

    /// In `/run`, because Consul must not start like this after a reboot.
    fn aside_drop_in(&self) -> PathBuf {
        PathBuf::from(format!("/run/systemd/system/{}.d/60-konsul-migrate.conf", self.service.unit))
    }

    pub(super) fn is_consul_aside(&self) -> bool {
        self.aside_drop_in().exists()
    }

    /// Keeps Consul from starting, also after a reboot, and ends it. Its data stays as it is.
    pub(super) async fn end_consul(&self, attempt: u64) -> anyhow::Result<()> {
        let unit = self.service.unit.as_str();
        save(&own(BLOCK), format!("{attempt}\n"), Readers::Root)?;
        // After another signal Consul would leave its cluster, which deregisters its services and releases their locks. This fails if
        // it does not run.
        systemctl(&["kill", "--signal=KILL", unit]).await.ok();
        // Applications with `Requires=` keep running. They also start later, because a unit whose condition fails counts as started.
        systemctl(&["stop", "--job-mode=ignore-requirements", unit]).await?;
        if self.is_consul_aside() {
            remove(&self.aside_drop_in())?;
            systemctl(&["daemon-reload"]).await?;
        }
        Ok(())
    }

    /// Starts the ended Consul on ports that clients do not know.
    pub(super) async fn start_consul_aside(&self) -> anyhow::Result<()> {
        let binary = &self.service.binary;
        ensure!(Path::new(binary).exists(), "{binary} no longer exists; install Consul again");
        self.check_side_ports(Target::ConsulAside)?;
        // A newer server refuses to start if this file is older than `server_rejoin_age_max`. That guards against a single outdated
        // server, but here all have paused together. Consul creates the file again.
        remove(&self.service.data_dir.join("server_metadata.json"))?;
        let mut protocols: Vec<Protocol> = self.protocols().collect();
        protocols.extend(Some(self.api.protocol).filter(|it| !protocols.contains(it)));
        let flags: Vec<String> =
            protocols.iter().map(|it| format!("-{}-port={}", it.name(), it.consul_aside())).collect();
        let words = self.service.arguments.iter().chain(&flags).map(String::as_str);
        // By default, an election takes five times as long.
        let words = words.chain(["-hcl=performance { raft_multiplier = 1 }"]);
        let line = command_line([binary.as_str(), "agent"].into_iter().chain(words));
        let text = format!(
            "{NOTE}[Unit]\nConditionPathExists=\n[Service]\nType=exec\nRestart=no\nExecStart=\nExecStart={line}\n"
        );
        save(&self.aside_drop_in(), text, Readers::All)?;
        systemctl(&["daemon-reload"]).await?;
        self.start_consul().await
    }

    pub(super) async fn start_consul(&self) -> anyhow::Result<()> {
        self.forget_failure().await;
        systemctl(&["start", "--no-block", &self.service.unit]).await
    }

    /// The signal has left the unit failed, and may have counted against its limit of starts.
    async fn forget_failure(&self) {
        // This fails if systemd has unloaded the unit.
        systemctl(&["reset-failed", &self.service.unit]).await.ok();
    }

    /// Lets the ended Consul start again.
    pub(super) fn unblock_consul() -> anyhow::Result<()> {
        save(&own(CONSUL_STARTS), "", Readers::Root)?;
        remove(&own(BLOCK))
    }

    /// Starts Consul if that is still due after `unblock_consul`.
    pub(super) async fn complete_start_of_consul(&self) -> anyhow::Result<()> {
        if !own(CONSUL_STARTS).exists() {
            return Ok(());
        }
        self.start_consul().await?;
        if self.service.is_enabled {
            systemctl(&["--no-reload", "enable", &self.service.unit]).await?;
        }
        remove(&own(CONSUL_STARTS))
    }

    pub(super) async fn disable_consul(&self) -> anyhow::Result<()> {
        self.forget_failure().await;
        systemctl(&["--no-reload", "disable", &self.service.unit]).await
    }

    /// Starts or stops the units that replace Consul's watches.
    pub(super) async fn set_watches(&self, are_on: bool) -> anyhow::Result<()> {
        for unit in &self.watches {
            systemctl(&["--no-reload", "--no-block", if are_on { "enable" } else { "disable" }, "--now", unit]).await?;
        }
        Ok(())
    }
}
