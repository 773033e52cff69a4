//! `konsulctl reboot`: waits for the reboot lock, and reboots this host. `konsul-drain.service` uses two hidden options at each boot and
//! shutdown.

use super::restart::{self, RestartDecision, TURN_PATH};
use crate::{
    client::{
        ApiRequest, ClientError, is_transient,
        path::Path,
        server::{ADMIN_SOCKET, ServerAddress},
    },
    context::Context,
    exit::{Exit, usage_error},
    host::{interrupt::StopSignals, program, shutdown},
};
use anyhow::{Context as _, bail};
use futures_util::FutureExt as _;
use konsul_api::{
    availability::PROOF_TIME,
    cluster::ClusterStatus,
    reboot::{DrainResponse, RebootAssessment, RebootCancellation, TIME_LIMIT_MS_MAX},
    time::millis,
    unit_report::guarded_service,
};
use serde::Serialize;
use std::{fs, io::ErrorKind, time::Duration};
use tokio::time::{Instant, sleep, sleep_until, timeout};

const BOOT_ID_PATH: &str = "/proc/sys/kernel/random/boot_id";
/// Exists once the journal says that it is unknown whether a reboot is required.
const UNKNOWN_MARK_PATH: &str = "/run/konsul-reboot-unknown";
/// Exists if the distribution still required a reboot right after one. The timer would then reboot the host again and again.
const INEFFECTIVE_MARK_PATH: &str = "/run/konsul-reboot-ineffective";
const INEFFECTIVE_REASON: &str =
    "the last reboot has not ended the request for one, so the timer waits until you reboot by hand";
const MAY_BE_EXPECTED: &str =
    "the cluster may still expect a reboot of this host; end that with `konsulctl reboot --cancel HOST`";
/// The pause between two attempts grows, because thousands of hosts may be waiting.
const RETRY_DELAY_MIN: Duration = Duration::from_secs(1);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(8);
/// The longest delay of a shutdown while the cluster has no leader.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
const DRAIN_TIME_DEFAULT: Duration = Duration::from_secs(5);

/// `konsulctl reboot`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "A cluster-wide reboot lock ensures that only one host reboots at a time. A host gets the lock when \
                  the servers would keep their quorum and each of its services has a passing instance on another \
                  host. If a service runs only on this host, waiting cannot help, so the command warns and reboots. \
                  The service of a standby pair moves first, and the host reboots only once it works elsewhere. \
                  It waits for a blocking inhibitor (systemd-inhibit), a running `lock --once-per` job, and a rollout \
                  of `watch --one-at-a-time`. The lock is released when the host is back and its checks pass as \
                  before.\n\n\
    konsul-reboot.timer runs this command every night with --if-required, if you enable it.\n\n\
    Exit code 0 if the host reboots, could reboot, or needs no reboot; 3 if it did not get the lock.\n\n\
    Examples:\n  sudo konsulctl reboot --dry-run\n  sudo konsulctl reboot\n  sudo konsulctl reboot --cancel web7"
)]
pub(crate) struct RebootArgs {
    /// Only show whether this host could reboot now
    #[arg(long, conflicts_with = "wait")]
    dry_run: bool,
    /// Do nothing unless the distribution says that a reboot is required. Also wait during maintenance, and keep more than half of a
    /// failing service's instances running
    #[arg(long)]
    if_required: bool,
    /// Give up if this host does not get the reboot lock within this time [default: no limit]
    #[arg(long, value_name = "DURATION", value_parser = crate::format::duration::parse)]
    wait: Option<Duration>,
    /// How long the host may take to recover before `konsulctl status` reports it
    #[arg(long, value_name = "DURATION", default_value = "15m", value_parser = parse_time_limit)]
    time_limit: Duration,
    /// Release a host's reboot lock and cancel its pending reboot, so that other hosts can proceed. Only a server can name another host
    #[arg(long, value_name = "HOST", conflicts_with_all = ["dry_run", "if_required", "wait", "time_limit"])]
    cancel: Option<String>,
    /// Report the id of this boot to the cluster
    #[arg(long, hide = true)]
    report_boot: bool,
    /// If this host shuts down, take it out of DNS, and give its clients this time
    #[arg(long, hide = true)]
    drain: Option<String>,
}

fn parse_time_limit(text: &str) -> Result<Duration, String> {
    let limit = crate::format::duration::parse(text)?;
    if millis(limit) <= TIME_LIMIT_MS_MAX { Ok(limit) } else { Err("the longest limit is 12h".to_owned()) }
}

/// A number without a unit means seconds, as elsewhere in a unit file.
fn parse_drain_time(text: &str) -> Result<Duration, String> {
    text.parse().map(Duration::from_secs).or_else(|_| crate::format::duration::parse(text))
}

/// The result of one attempt.
#[derive(Debug, Default, Serialize)]
struct RebootVerdict {
    can_reboot: bool,
    reason: String,
    interrupted_services: Vec<String>,
    /// The holder units whose services move to a standby first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    active_holders: Vec<String>,
}

impl RebootVerdict {
    fn no_reboot(reason: String) -> RebootVerdict {
        RebootVerdict { reason, ..RebootVerdict::default() }
    }

    /// Returns `None` if the assessment has no obstacle.
    fn refusal(assessment: &RebootAssessment) -> Option<RebootVerdict> {
        let reason = assessment.obstacle.clone()?;
        Some(RebootVerdict {
            interrupted_services: assessment.interrupted_services.clone(),
            ..RebootVerdict::no_reboot(reason)
        })
    }

    fn of_quorum(quorum: RestartDecision, assessment: RebootAssessment) -> RebootVerdict {
        let RebootAssessment { interrupted_services, active_holders, .. } = assessment;
        RebootVerdict { can_reboot: quorum.can_restart, reason: quorum.reason, interrupted_services, active_holders }
    }

    fn describe(&self, outcome: &str) -> String {
        let text = format!("{outcome}: {}{}", self.reason, restart::describe_interruptions(&self.interrupted_services));
        if self.can_reboot && !self.active_holders.is_empty() {
            return format!("{text}; {} first has to work on a standby", self.moving_units());
        }
        text
    }

    fn moving_units(&self) -> String {
        self.active_holders.iter().filter_map(|holder| guarded_service(holder)).collect::<Vec<_>>().join(", ")
    }
}

/// The attempts of this host to get the reboot lock.
struct Candidate<'c> {
    args: &'c RebootArgs,
    context: &'c Context,
    boot_id: String,
    /// Whether the cluster knows that this host waits.
    is_wait_reported: bool,
    /// Whether this run may have taken the lock. It releases no other: an earlier run may have begun a shutdown that is still delayed.
    may_have_lock: bool,
}

/// Runs the mode that the options choose. Without one, it waits for the reboot lock and reboots, or else gives up its claim.
pub(crate) async fn run(args: &RebootArgs, context: &Context) -> anyhow::Result<Exit> {
    if let Some(host) = &args.cancel {
        return cancel(host, context).await;
    }
    if let Some(text) = &args.drain {
        let delay = parse_drain_time(text).unwrap_or_else(|why| {
            // A mistake in the setting must not cost the protection.
            context.output.warn(&format!("KONSUL_DRAIN_TIME: {why}; using {DRAIN_TIME_DEFAULT:?}"));
            DRAIN_TIME_DEFAULT
        });
        return drain(delay, context).await;
    }
    let boot_id = fs::read_to_string(BOOT_ID_PATH).with_context(|| format!("read {BOOT_ID_PATH}"))?.trim().to_owned();
    let mut candidate = Candidate { args, context, boot_id, is_wait_reported: false, may_have_lock: false };
    if args.report_boot {
        return candidate.report_new_boot().await;
    }
    if args.if_required {
        match shutdown::is_reboot_required() {
            Ok(true) => {}
            Ok(false) => return report_no_reboot(None, args, context),
            Err(doubt) => return report_no_reboot(Some(doubt), args, context),
        }
    }
    if args.dry_run {
        let verdict = candidate.attempt().await?;
        if !args.if_required && was_reboot_ineffective() {
            context.output.warn(INEFFECTIVE_REASON);
        }
        context.output.print_result(&verdict, || verdict.describe(crate::output::yes_no(verdict.can_reboot)))?;
        return Ok(if verdict.can_reboot { Exit::Done } else { Exit::UnmetPrecondition });
    }
    if context.client.servers() != [ServerAddress::Unix(ADMIN_SOCKET.into())] {
        return Err(usage_error(format!(
            "this command reboots the host that it runs on, so it needs {ADMIN_SOCKET}; run it with sudo, and without another server"
        )));
    }
    let outcome = candidate.wait_and_reboot().await;
    if !matches!(outcome, Ok(Exit::Done)) {
        give_up_unless_shutting_down(&mut candidate).await;
    }
    outcome
}

/// Gives up the claim to the reboot lock. A shutdown that has begun also ends this command and its child. The host then keeps the lock.
async fn give_up_unless_shutting_down(candidate: &mut Candidate<'_>) {
    match shutdown::has_begun() {
        Ok(true) => {}
        Err(error) if candidate.may_have_lock => {
            candidate.context.output.warn(&format!("{error:#}; this host may be shutting down, so {MAY_BE_EXPECTED}"));
        }
        Ok(false) | Err(_) => candidate.give_up().await,
    }
}

/// Reports that no reboot is required. With a `doubt`, it reports why that is unknown instead.
fn report_no_reboot(doubt: Option<anyhow::Error>, args: &RebootArgs, context: &Context) -> anyhow::Result<Exit> {
    let warning = doubt.map(|why| format!("cannot tell whether a reboot is required: {why:#}"));
    if args.dry_run || context.output.is_json() || context.output.is_terminal() {
        let reason = warning.unwrap_or_else(|| "no reboot is required".to_owned());
        let verdict = RebootVerdict::no_reboot(reason);
        return context.output.print_result(&verdict, || verdict.reason.clone());
    }
    // The timer runs this every minute, so its journal gets only the warning, and only once per boot.
    if let Some(warning) = warning
        && claim_first_warning_of_boot()
    {
        context.output.warn(&warning);
    }
    Ok(Exit::Done)
}

/// Leaves a mark, and returns false if that exists already.
fn claim_first_warning_of_boot() -> bool {
    match fs::File::create_new(UNKNOWN_MARK_PATH) {
        Ok(_) => true,
        Err(error) => error.kind() != ErrorKind::AlreadyExists,
    }
}

impl Candidate<'_> {
    /// Repeats the attempt, with growing pauses, and reboots as soon as this host may. Stops when `--wait` has passed or a signal arrives.
    /// After a signal or an error, this host may still hold the lock. The caller then decides whether to release it.
    async fn wait_and_reboot(&mut self) -> anyhow::Result<Exit> {
        let output = self.context.output;
        let mut signals = StopSignals::listen()?.with_hangup()?;
        let deadline = self.args.wait.map(|wait| Instant::now() + wait);
        let is_past_deadline = || deadline.is_some_and(|deadline| Instant::now() >= deadline);
        // `--wait 0` allows one attempt, although that attempt ends after the deadline.
        let refuses_late_reboot = self.args.wait != Some(Duration::ZERO);
        let mut delay = RETRY_DELAY_MIN;
        let mut shown_reason = String::new();
        loop {
            // Signals are checked only after the attempt. A request that is cut off could take the lock after this command has released it.
            let mut verdict = self.attempt().await?;
            if signals.recv().now_or_never().is_some() {
                return Ok(Exit::Interrupted);
            }
            if verdict.can_reboot && is_past_deadline() && refuses_late_reboot {
                verdict = RebootVerdict::no_reboot("the reboot lock became free too late".to_owned());
            }
            if verdict.can_reboot && !verdict.active_holders.is_empty() {
                let moved = tokio::select! {
                    moved = self.move_services(&verdict) => moved?,
                    () = signals.recv() => return Ok(Exit::Interrupted),
                };
                // The move has taken time, in which the cluster may have changed.
                verdict = if moved { self.attempt().await? } else { verdict };
                if !moved || !verdict.active_holders.is_empty() {
                    verdict =
                        RebootVerdict::no_reboot(format!("{} does not work on another host", verdict.moving_units()));
                    output.warn(&verdict.reason);
                }
            }
            if verdict.can_reboot {
                output.print_result(&verdict, || verdict.describe("rebooting"))?;
                program::run("systemctl", &["reboot"])?;
                return Ok(Exit::Done);
            }

            self.release_lock().await;
            let is_new_reason = shown_reason != verdict.reason;
            let prints_progress = !is_past_deadline() && !output.is_json();
            if is_new_reason && prints_progress {
                output.print_line(format!("waiting: {}", verdict.reason))?;
                shown_reason.clone_from(&verdict.reason);
            }

            let next_attempt_at = Instant::now() + delay;
            let wake_at = deadline.map_or(next_attempt_at, |deadline| next_attempt_at.min(deadline));
            delay = (delay * 2).min(RETRY_DELAY_MAX);
            tokio::select! {
                () = signals.recv() => return Ok(Exit::Interrupted),
                () = sleep_until(wake_at) => {}
            }
            if is_past_deadline() {
                output.print_result(&verdict, || format!("no reboot: {}", verdict.reason))?;
                return Ok(Exit::UnmetPrecondition);
            }
        }
    }

    /// Has the holders release their locks, and returns whether their services have then worked elsewhere. systemd restarts each holder as
    /// a standby, so a service that fails there comes back, even if this command is killed.
    async fn move_services(&self, verdict: &RebootVerdict) -> anyhow::Result<bool> {
        self.context.output.note(&format!(
            "moving {} to a standby; if it does not pass there within its TimeoutStartSec=, it comes back",
            verdict.moving_units()
        ));
        for holder in &verdict.active_holders {
            program::run("systemctl", &["kill", "--kill-whom=main", "--signal=TERM", "--", holder])?;
        }
        let begun = Instant::now();
        let mut releasing = verdict.active_holders.clone();
        let mut works_since = None;
        while begun.elapsed() < self.args.time_limit {
            sleep(RETRY_DELAY_MIN).await;
            let path = Path::new(TURN_PATH).with_flag("automatic", self.args.if_required);
            let Ok(RebootAssessment { obstacle, active_holders, uncovered_holders, .. }) =
                self.context.client.get(path).await
            else {
                works_since = None;
                continue;
            };
            releasing.retain(|holder| active_holders.contains(holder));
            let has_come_back = active_holders.len() > releasing.len();
            if has_come_back {
                break;
            }
            // A pair that has failed on all hosts does not block a reboot, so a missing obstacle does not prove the move.
            let is_uncovered = uncovered_holders.iter().any(|holder| verdict.active_holders.contains(holder));
            if obstacle.is_some() || is_uncovered || !releasing.is_empty() {
                works_since = None;
            } else if works_since.get_or_insert_with(Instant::now).elapsed() >= PROOF_TIME {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Tries once. An outage is a reason to wait, and not an error.
    async fn attempt(&mut self) -> anyhow::Result<RebootVerdict> {
        let reason = match self.check_and_take_lock().await {
            Ok(verdict) => return Ok(verdict),
            Err(error) if is_transient(&error) => error.to_string(),
            Err(error) => return Err(error),
        };
        Ok(RebootVerdict::no_reboot(reason))
    }

    /// Checks the obstacles and the quorum, takes the lock, and checks both again. A dry run ends before it takes the lock.
    async fn check_and_take_lock(&mut self) -> anyhow::Result<RebootVerdict> {
        let Candidate { args, context, .. } = *self;
        if !args.dry_run && !self.is_wait_reported {
            self.report_boot(Some(true)).await?;
            self.is_wait_reported = true;
        }
        let before = self.assess().await?;
        if let Some(refusal) = RebootVerdict::refusal(&before) {
            return Ok(refusal);
        }
        let quorum = restart::decide_for_host(context).await?;
        if args.dry_run || !quorum.can_restart {
            return Ok(RebootVerdict::of_quorum(quorum, before));
        }

        // The outcome of the request may stay unknown, so the lock counts as taken until the response has arrived.
        let has_taken_earlier = self.may_have_lock;
        if !before.held_lock {
            self.may_have_lock = true;
        }
        let path = Path::new(TURN_PATH).with_param("boot", &self.boot_id).with_param("limit", &millis(args.time_limit));
        let request = ApiRequest::post(path.with_flag("automatic", args.if_required));
        let taken: RebootAssessment = context.client.send_for_json(&request).await?;
        let has_taken_now = taken.obstacle.is_none() && !taken.held_lock;
        self.may_have_lock = has_taken_earlier || has_taken_now;
        if let Some(refusal) = RebootVerdict::refusal(&taken) {
            return Ok(refusal);
        }

        // Since the first check, the server that restarted before this one may have stopped, or a rollout, a job or apt may have begun.
        let quorum = restart::decide_for_host(context).await?;
        let after = self.assess().await?;
        if let Some(refusal) = RebootVerdict::refusal(&after) {
            return Ok(refusal);
        }
        Ok(RebootVerdict::of_quorum(restart::hand_over_if_leader(quorum, context).await?, after))
    }

    /// Asks the cluster and this host for an obstacle other than the quorum.
    async fn assess(&self) -> anyhow::Result<RebootAssessment> {
        let Candidate { args, context, .. } = *self;
        let path = Path::new(TURN_PATH).with_flag("complete", args.dry_run).with_flag("automatic", args.if_required);
        let assessment: RebootAssessment = context.client.get(path).await?;
        let mut obstacle = assessment.obstacle.or_else(|| local_obstacle(context));
        if obstacle.is_none() && args.if_required && was_reboot_ineffective() {
            obstacle = Some(INEFFECTIVE_REASON.to_owned());
        }
        Ok(RebootAssessment { obstacle, ..assessment })
    }

    /// Returns whether this boot follows a reboot under the lock.
    async fn report_boot(&self, needs_reboot: Option<bool>) -> Result<bool, ClientError> {
        let path = Path::new("/v1/internal/reboot/boot").with_param("boot", &self.boot_id);
        let request = ApiRequest::put(path.with_optional_param("required", needs_reboot));
        self.context.client.send_for_json(&request).await
    }

    /// Reports this boot, and retries until the cluster knows it, because this host holds the lock until then.
    async fn report_new_boot(&self) -> anyhow::Result<Exit> {
        // If that is unknown, the timer does not reboot either.
        let is_still_required = shutdown::is_reboot_required().unwrap_or(false);
        let mut delay = RETRY_DELAY_MIN;
        loop {
            let error = match self.report_boot(None).await {
                Ok(follows_locked_reboot) if follows_locked_reboot && is_still_required => {
                    #[expect(clippy::disallowed_methods, reason = "the mark is for this boot only")]
                    fs::write(INEFFECTIVE_MARK_PATH, "").with_context(|| format!("write {INEFFECTIVE_MARK_PATH}"))?;
                    self.context.output.warn(INEFFECTIVE_REASON);
                    return Ok(Exit::Done);
                }
                Ok(_) => return Ok(Exit::Done),
                Err(error) => anyhow::Error::from(error),
            };
            let status = self.context.client.get::<ClusterStatus>("/v1/cluster/status").await;
            // A host without a cluster holds no lock.
            if status.is_ok_and(|status| status.node.waiting.is_some()) {
                return Ok(Exit::Done);
            }
            if !is_transient(&error) {
                return Err(error);
            }
            sleep(delay).await;
            delay = (delay * 2).min(RETRY_DELAY_MAX);
        }
    }

    /// Releases the lock, because a host that is blocked must not hold it.
    async fn release_lock(&mut self) {
        if self.may_have_lock {
            let request = ApiRequest::delete(Path::new(TURN_PATH).with_param("boot", &self.boot_id));
            self.may_have_lock = self.context.client.send_expecting_success(&request).await.is_err();
        }
    }

    /// Releases the lock, and reports that this host no longer waits. Warns if either fails. With `--if-required`, the host continues to
    /// count as waiting, because the next run will ask again.
    async fn give_up(&mut self) {
        self.release_lock().await;
        let mut has_withdrawal_failed = false;
        if self.is_wait_reported && !self.args.if_required {
            let needs_reboot = Some(false);
            has_withdrawal_failed = self.report_boot(needs_reboot).await.is_err();
        }
        if self.may_have_lock || has_withdrawal_failed {
            self.context.output.warn(MAY_BE_EXPECTED);
        }
    }
}

fn was_reboot_ineffective() -> bool {
    fs::exists(INEFFECTIVE_MARK_PATH).is_ok_and(|exists| exists)
}

/// Returns a reason on this host that stands against a reboot.
fn local_obstacle(context: &Context) -> Option<String> {
    if context.client.servers() != [ServerAddress::Unix(ADMIN_SOCKET.into())] {
        return None;
    }
    let obstacle = obstacle_in_systemd().unwrap_or_else(|error| Some(format!("systemd cannot be asked: {error:#}")));
    obstacle.or_else(|| restart::configuration_mistake(super::start_check::NextStart::Boot, context))
}

fn obstacle_in_systemd() -> anyhow::Result<Option<String>> {
    if shutdown::has_begun()? {
        return Ok(Some("this host is shutting down already".to_owned()));
    }
    if program::unit_property("konsul-drain.service", "ActiveState")? != "active" {
        let text = "konsul-drain.service is not active, so this host would not leave DNS first; start it, or end the job \
                    that it waits for (`systemctl list-jobs`)";
        return Ok(Some(text.to_owned()));
    }
    // These run unprivileged in a sandbox, where logind grants no inhibitor.
    for unit in ["konsul-backup.service", "konsul-verify.service"] {
        if program::unit_property(unit, "SubState")? == "start" {
            return Ok(Some(format!("{unit} is running")));
        }
    }
    shutdown::blocking_inhibitor()
}

async fn cancel(host: &str, context: &Context) -> anyhow::Result<Exit> {
    let request = ApiRequest::delete(Path::new(TURN_PATH).with_param("host", host));
    let describe = |ended: &RebootCancellation| match (ended.had_turn, ended.was_waiting) {
        (true, _) => format!("{host} no longer holds the reboot lock; the other hosts continue"),
        (false, true) => format!("{host} no longer counts as waiting for a reboot, until it asks again"),
        (false, false) => format!("{host} neither holds the reboot lock nor waits for it; nothing was changed"),
    };
    context.send_and_print(&request, describe).await
}

/// Takes this host's instances out of DNS during a shutdown. If it has any, waits for `delay` so that clients can move. Does nothing if
/// only the unit stops, and not the host.
async fn drain(delay: Duration, context: &Context) -> anyhow::Result<Exit> {
    if !shutdown::is_stopping().context("this host has not left DNS")? {
        return Ok(Exit::Done);
    }
    // A request would start the daemon.
    if program::unit_property("konsul.service", "ActiveState").context("this host has not left DNS")? != "active" {
        context.output.warn("this host has not left DNS, because konsul.service does not run");
        return Ok(Exit::Done);
    }
    let request = ApiRequest::put("/v1/internal/reboot/drain");
    let Ok(drained) = timeout(DRAIN_TIMEOUT, context.client.send_for_json::<DrainResponse>(&request)).await else {
        bail!("this host has not left DNS, because no leader has answered within {DRAIN_TIMEOUT:?}");
    };
    if drained.context("this host has not left DNS")?.instances > 0 {
        context
            .output
            .note(&format!("DNS now prefers the instances of other hosts; the applications stop in {delay:?}"));
        sleep(delay).await;
    }
    Ok(Exit::Done)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_drain_time_is_in_seconds_unless_it_has_a_unit() {
        assert_eq!(parse_drain_time("30"), Ok(Duration::from_secs(30)));
        assert_eq!(parse_drain_time("1m"), Ok(Duration::from_secs(60)));
        assert!(parse_drain_time("soon").is_err());
    }
}
