//! Brings this host into the condition that the state of the move demands, and reports when it is.
//!
//! The host never decides by itself. If it cannot read the state, it stays as it is, so both systems never serve at the same time.

use super::{
    forgotten, initial_status,
    installation::{Installation, Raft},
    ports::Target,
    registrations::Copier,
    relay::Relay,
    setup::Setup,
    system::{self, Readers},
    units::{self, is_konsul_aside, may_restart_konsul},
};
use crate::{
    client::{ApiRequest, Client},
    cmd::migrate::record::{self, Progress, Record, Report, State, Step},
    context::Context,
    output::Output,
};
use anyhow::ensure;
use hyper::header::HeaderValue;
use konsul_api::acl::Token;
use std::{convert::Infallible, time::Duration};
use tokio::time::{Instant, sleep};

/// Pauses between two looks at the host: while it works, while it copies registrations, and when only the state can change.
const WORKING: Duration = Duration::from_millis(250);
const COPYING: Duration = Duration::from_secs(2);
const IDLE: Duration = Duration::from_secs(60);
/// After the switch, the requests that have waited are answered before Konsul restarts on agents, and later on servers.
const SETTLE: Duration = Duration::from_secs(2);
/// A server of Consul waits this long for each one before it, which may be off.
const TURN: Duration = Duration::from_secs(15);
/// While this file exists, clients register in Konsul, and Consul's data directory is outdated.
const HANDED_OVER: &str = "registrations-are-in-konsul";
/// While these files exist, a restarted Consul may lack the state of TTL checks, and tags.
const LACKS_REPORTS: &str = "consul-lacks-reports";
const LACKS_TAGS: &str = "consul-lacks-tags";

/// The condition of a host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Posture {
    /// Consul has the ports.
    Consul,
    /// Consul has ended. The relay lets HTTP requests wait.
    Frozen,
    /// The same, but Consul runs aside. This freezes a single server, which has no majority to lose.
    FrozenAside,
    /// Konsul has the ports, or gets the requests from the relay.
    Konsul,
    /// Both run aside, and the relay passes requests to Konsul.
    Returning,
    /// Both run aside, and the relay lets HTTP requests wait.
    Holding,
}

fn posture(state: &State, name: &str, is_server: bool) -> Posture {
    let frozen = match (state.has_one_server, state.coordinator == name) {
        (true, _) => Posture::FrozenAside,
        (false, true) => Posture::Consul,
        (false, false) => Posture::Frozen,
    };
    match if state.without.contains(name) { state.step.origin() } else { state.step } {
        Step::Prepared | Step::Copying => Posture::Consul,
        // With a majority, Consul would notice the end of its clients, and release their locks.
        Step::EndingServers if !is_server => Posture::Consul,
        Step::EndingServers | Step::EndingClients => frozen,
        Step::EndingLeader => Posture::Frozen,
        Step::Switched => Posture::Konsul,
        Step::StartingConsul => Posture::Returning,
        Step::Holding => Posture::Holding,
    }
}

struct Follower<'f> {
    host: &'f Installation,
    konsul: &'f Client,
    output: Output,
    relay: Relay,
    copier: Copier,
    /// The posture that this process has entered last, in which attempt, and when.
    entered: Option<(Posture, u64)>,
    since: Instant,
    report: Report,
}

pub(crate) async fn follow(host: &Installation, context: &Context) -> anyhow::Result<Infallible> {
    let (konsul, output) = (&context.client, context.output);
    let report = Report { is_server: host.is_server, dns_token: host.dns_token.clone(), ..Report::default() };
    let (relay, copier) = (Relay::new()?, Copier::default());
    let mut follower = Follower { host, konsul, output, relay, copier, entered: None, since: Instant::now(), report };
    let (mut seen, mut wait, mut reported) = (0, WORKING, None);
    loop {
        host.resume(&mut follower.relay).await?;
        let Some(Record { state, index }) = Record::after(seen, wait, konsul).await.ok().filter(|it| it.index > 0)
        else {
            // Konsul restarts, or has no leader. Its own log says so.
            sleep(WORKING).await;
            seen = 0;
            continue;
        };
        seen = index;
        follower.converge(&state).await;
        let report = &follower.report;
        if reported.as_ref() != Some(report) && report.write(konsul).await.is_ok() {
            match &report.progress {
                Progress::Failed(why) => output.warn(&format!("{}: {why}", state.step.in_words())),
                Progress::Done => output.note(&format!("done on this host: {}", state.step.in_words())),
                Progress::Working => {}
            }
            reported = Some(report.clone());
        }
        wait = match (&report.progress, state.step) {
            _ if reported.as_ref() != Some(report) => WORKING,
            (Progress::Working, _) => WORKING,
            (Progress::Done, Step::Switched) => IDLE,
            (Progress::Done | Progress::Failed(_), _) => COPYING,
        };
    }
}

impl Follower<'_> {
    async fn converge(&mut self, state: &State) {
        let wanted = posture(state, &self.host.name, self.host.is_server);
        let is_new_step = (self.report.attempt, self.report.step) != (state.attempt, state.step);
        let is_done = !is_new_step && self.report.progress == Progress::Done;
        if is_done && wanted != Posture::Consul {
            return;
        }
        (self.report.attempt, self.report.step) = (state.attempt, state.step);
        let done = async {
            if self.entered != Some((wanted, state.attempt)) {
                self.enter(wanted, state).await?;
                (self.entered, self.since) = (Some((wanted, state.attempt)), Instant::now());
            }
            self.advance(wanted, state, is_done).await
        };
        self.report.progress = match Box::pin(done).await {
            Ok(true) => Progress::Done,
            Ok(false) => Progress::Working,
            Err(error) => Progress::Failed(format!("{error:#}")),
        };
    }

    /// Takes the steps that a posture needs once, and at once.
    async fn enter(&mut self, posture: Posture, state: &State) -> anyhow::Result<()> {
        let host = self.host;
        let blocked_by = units::blocked_by()?;
        ensure!(
            blocked_by.is_none_or(|attempt| attempt <= state.attempt),
            "the cluster was restored to a state before the switch; Consul stays off, because its data may be outdated"
        );
        if posture == Posture::Holding {
            // First, so that clients wait and are not refused.
            self.relay.freeze();
        }
        units::set_konsul_serving(matches!(posture, Posture::Konsul | Posture::Returning))?;
        match posture {
            Posture::Consul if host.is_consul_aside() => {
                self.pass(Target::ConsulAside)?;
                // Consul has to get its ports even without that.
                if let Err(error) = self.snapshot_consul(state).await {
                    self.output.warn(&format!("Consul restarts without a new snapshot: {error:#}"));
                }
            }
            Posture::Consul => {}
            Posture::Frozen | Posture::FrozenAside => {
                if state.step == Step::EndingServers {
                    let consul = host.consul(Target::Owner, state.token(self.konsul).await?);
                    self.report.term = Some(Raft::of(&consul).await?.term);
                }
                self.freeze(state).await?;
                if posture == Posture::FrozenAside {
                    self.keep_health().await;
                    host.start_consul_aside().await?;
                }
            }
            Posture::Konsul => self.take_over(state).await?,
            Posture::Returning => {
                self.hand_over(state).await?;
                host.set_watches(false).await?;
                if !host.is_consul_aside() {
                    self.keep_health().await;
                    host.start_consul_aside().await?;
                }
            }
            Posture::Holding => {
                self.relay.open(&host.ports)?;
                self.copy_to_consul(state).await?;
            }
        }
        Ok(())
    }

    /// Takes the steps that may have to wait. Returns whether the posture is complete.
    async fn advance(&mut self, posture: Posture, state: &State, was_done: bool) -> anyhow::Result<bool> {
        let host = self.host;
        Ok(match posture {
            Posture::Consul => self.restore_consul(state).await? && self.keep_up(state, was_done).await?,
            Posture::Frozen | Posture::Holding => true,
            Posture::FrozenAside => self.has_consul_started(Target::ConsulAside).await?,
            Posture::Konsul => {
                let settle = if host.is_server { 2 * SETTLE } else { SETTLE };
                !is_konsul_aside() || (self.since.elapsed() > settle && self.move_konsul(false).await?)
            }
            Posture::Returning => {
                let is_aside = is_konsul_aside() || self.move_konsul(true).await?;
                is_aside
                    && self.pass(Target::KonsulAside).map(|()| true)?
                    && self.has_consul_started(Target::ConsulAside).await?
            }
        })
    }

    /// Prepares a start of Consul, which has to happen even if this fails.
    async fn keep_health(&self) {
        if let Err(error) = initial_status::write(self.host, self.konsul).await {
            self.output.warn(&format!("the checks of Consul begin as critical: {error:#}"));
        }
    }

    async fn has_consul_started(&self, target: Target) -> anyhow::Result<bool> {
        let has_started = self.host.has_started(target).await;
        if has_started {
            initial_status::remove(self.host)?;
        } else {
            initial_status::give_up_if_late(self.host).await?;
        }
        Ok(has_started)
    }

    fn pass(&mut self, target: Target) -> anyhow::Result<()> {
        self.relay.pass(target);
        self.relay.open(&self.host.ports)
    }

    /// Restarts Konsul on other ports, if the cluster can spare this node now.
    async fn move_konsul(&mut self, is_aside: bool) -> anyhow::Result<bool> {
        if is_aside {
            self.host.check_side_ports(Target::KonsulAside)?;
        }
        let may = may_restart_konsul().await;
        if may {
            self.host.restart_konsul(is_aside, &mut self.relay).await?;
        }
        Ok(may)
    }

    /// Ends Consul, takes its ports, and copies the last registrations that it has acknowledged.
    async fn freeze(&mut self, state: &State) -> anyhow::Result<()> {
        self.relay.freeze();
        self.host.end_consul(state.attempt).await?;
        self.relay.open(&self.host.ports)?;
        self.copy_to_konsul().await
    }

    /// Makes Konsul the system that has the registrations of this host.
    async fn hand_over(&mut self, state: &State) -> anyhow::Result<()> {
        let handed_over = system::own(HANDED_OVER);
        if !handed_over.exists() {
            // Otherwise this host has missed the steps before, or has restarted since.
            if self.entered != Some((Posture::Frozen, state.attempt)) {
                self.freeze(state).await?;
            }
            system::save(&handed_over, "", Readers::Root)?;
        }
        Ok(())
    }

    async fn take_over(&mut self, state: &State) -> anyhow::Result<()> {
        self.hand_over(state).await?;
        if is_konsul_aside() {
            self.pass(Target::KonsulAside)?;
        }
        // It runs after a failed attempt to go back.
        if self.host.is_consul_aside() {
            self.host.end_consul(state.attempt).await?;
        }
        initial_status::remove(self.host)?;
        self.host.disable_consul().await?;
        self.host.set_watches(true).await
    }

    /// Gives Consul its ports again. Returns whether it has them.
    async fn restore_consul(&mut self, state: &State) -> anyhow::Result<bool> {
        let host = self.host;
        if units::blocked_by()?.is_some() {
            if !self.is_turn(state).await? {
                return Ok(false);
            }
            host.set_watches(false).await?;
            self.keep_health().await;
            self.relay.freeze();
            host.end_consul(state.attempt).await?;
            self.relay.close().await;
            self.relay.drained().await;
            system::save(&system::own(LACKS_REPORTS), "", Readers::Root)?;
            if system::own(HANDED_OVER).exists() {
                system::save(&system::own(LACKS_TAGS), "", Readers::Root)?;
            }
            system::remove(&system::own(HANDED_OVER))?;
            Installation::unblock_consul()?;
            self.relay.pass(Target::Owner);
            (self.copier, self.report.term) = (Copier::default(), None);
        }
        host.complete_start_of_consul().await?;
        Ok(true)
    }

    /// A restarted server of Consul responds while it replays its log. Without a new snapshot, it would show the state before the switch,
    /// and agents would write the tags of that time back.
    async fn snapshot_consul(&self, state: &State) -> anyhow::Result<()> {
        if self.host.is_server {
            let consul = self.host.consul(Target::ConsulAside, state.token(self.konsul).await?).stale();
            Raft::settled(&consul).await?;
            // The server has stored it when the response begins.
            consul.ask(&ApiRequest::get("/v1/snapshot").patient(IDLE)).await?;
        }
        Ok(())
    }

    /// Returns whether Consul may restart. Its running servers do so in the order of their names, and keep their majority.
    async fn is_turn(&self, state: &State) -> anyhow::Result<bool> {
        if !self.host.is_server || !self.host.is_consul_aside() {
            return Ok(true);
        }
        let reports = record::prepared(self.konsul).await?;
        let before = reports.iter().filter(|(name, report)| report.is_server && **name < self.host.name);
        let before: Vec<&Progress> = before.map(|(_, report)| report.progress_in(state)).collect();
        let patience = TURN * u32::try_from(before.len())?;
        Ok(before.iter().all(|progress| **progress == Progress::Done) || self.since.elapsed() > patience)
    }

    /// Copies what has changed in the running Consul. Returns whether Consul works.
    async fn keep_up(&mut self, state: &State, was_done: bool) -> anyhow::Result<bool> {
        if state.step.is_of_attempt() && state.step != Step::Copying {
            return Ok(true);
        }
        if !was_done && !self.has_consul_started(Target::Owner).await? {
            return Ok(false);
        }
        self.repeat_forgotten(state).await?;
        if !was_done && state.step == Step::Copying {
            ensure!(
                Setup::derive().await?.installation == *self.host,
                "the configuration of Consul has changed, or Konsul was upgraded; run `sudo konsulctl migrate prepare` there again"
            );
        }
        self.copier.copy_files(self.host, self.konsul).await?;
        self.copy_to_konsul().await?;
        Ok(true)
    }

    /// Consul refuses all tokens for a moment after its start. One that is gone for good is reported for a while, and then given up.
    async fn repeat_forgotten(&self, state: &State) -> anyhow::Result<()> {
        let (reports, tags) = (system::own(LACKS_REPORTS), system::own(LACKS_TAGS));
        let is_due = self.since.elapsed() < IDLE;
        if reports.exists() && is_due {
            forgotten::repeat_reports(self.host).await?;
        }
        system::remove(&reports)?;
        if tags.exists() && is_due {
            forgotten::repeat_tags(self.konsul, &self.consul(Target::Owner, state).await?).await?;
        }
        system::remove(&tags)
    }

    async fn copy_to_konsul(&mut self) -> anyhow::Result<()> {
        let left = self.copier.copy_to_konsul(self.host, self.konsul).await?;
        self.report.losses = record::shortened(self.host.losses.iter().cloned().chain(left));
        Ok(())
    }

    /// Returns a client with the token that `back` has created for the services of this host.
    async fn consul(&self, target: Target, state: &State) -> anyhow::Result<Client> {
        let secret = match state.accessor {
            Some(_) => self.konsul.get::<Token>("/v1/internal/migration/token").await?.secret_id,
            None => String::new(),
        };
        Ok(self.host.consul(target, HeaderValue::from_str(&secret)?))
    }

    async fn copy_to_consul(&mut self, state: &State) -> anyhow::Result<()> {
        let consul = self.consul(Target::ConsulAside, state).await?;
        self.report.losses =
            record::shortened(Copier::default().copy_to_consul(self.host, self.konsul, &consul).await?);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use Posture::{Consul, Frozen, FrozenAside, Konsul};

    #[test]
    fn consul_loses_its_majority_before_its_clients_end_and_its_leader_ends_last() {
        for (step, has_one_server, expected) in [
            (Step::Copying, false, [Consul, Consul, Consul, Consul]),
            (Step::EndingServers, false, [Consul, Frozen, Consul, Consul]),
            (Step::EndingClients, false, [Consul, Frozen, Frozen, Consul]),
            (Step::EndingLeader, false, [Frozen, Frozen, Frozen, Consul]),
            (Step::Switched, false, [Konsul, Konsul, Konsul, Konsul]),
            (Step::EndingServers, true, [FrozenAside, FrozenAside, Consul, Consul]),
            (Step::EndingClients, true, [FrozenAside, FrozenAside, FrozenAside, Consul]),
        ] {
            let without = ["absent".to_owned()].into();
            let state = State { step, has_one_server, coordinator: "leader".to_owned(), without, ..State::default() };
            let hosts = [("leader", true), ("follower", true), ("client", false), ("absent", false)];
            assert_eq!(hosts.map(|(name, is_server)| posture(&state, name, is_server)), expected, "{step:?}");
        }
    }
}
