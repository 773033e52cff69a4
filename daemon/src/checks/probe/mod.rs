//! Runs a single probe with a timeout, and returns its result. This module does not depend on the catalog or on schedules.

mod connect;
mod descendants;
mod grpc;
mod http;
mod output;
mod script;
mod socket;
mod systemd;

pub(crate) use descendants::may_descend_from_check;
pub(super) use output::truncated;
pub use systemd::SystemdClient;

use super::definition::{Job, Probe, TlsVerification};
use super::target::{Address, Url};
use crate::go_format::duration;
use connect::Dialer;
use konsul_replication::tls::CheckTls;
use konsul_state::CheckStatus;
use rustix::io::Errno;
use std::io;
use std::time::Duration;

/// The result of a probe.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct CheckResult {
    pub status: CheckStatus,
    /// The output, for people.
    pub output: String,
}

impl CheckResult {
    pub fn passing(output: impl Into<String>) -> CheckResult {
        CheckResult { status: CheckStatus::Passing, output: output.into() }
    }

    pub fn critical(output: impl Into<String>) -> CheckResult {
        CheckResult { status: CheckStatus::Critical, output: output.into() }
    }

    fn timed_out(after: Duration) -> CheckResult {
        CheckResult::critical(format!("Timed out ({}) running check", duration::format_like_go(after)))
    }
}

/// This host lacks the resources for a probe, so the health of the service is unknown.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("this host cannot execute the check: {0}")]
pub(crate) struct ProbeResourcesExhausted(pub(super) String);

/// The result of a probe, if it could be run.
pub(crate) type ProbeResult = Result<CheckResult, ProbeResourcesExhausted>;

/// Returns a critical result for `error`, unless this host caused it by running out of descriptors or memory.
fn critical_or_exhausted(error: &io::Error, output: String) -> ProbeResult {
    let exhaustions = [Errno::MFILE, Errno::NFILE, Errno::NOMEM, Errno::NOBUFS, Errno::AGAIN];
    if exhaustions.iter().any(|errno| error.raw_os_error() == Some(errno.raw_os_error())) {
        Err(ProbeResourcesExhausted(output))
    } else {
        Ok(CheckResult::critical(output))
    }
}

/// Returns the address that a probe connects to, if it has a valid one.
fn address_of(probe: &Probe) -> Option<Address> {
    match probe {
        Probe::Tcp { address, .. }
        | Probe::Grpc { address, .. }
        | Probe::H2Ping { address, .. }
        | Probe::Udp { address } => Address::parse(address).ok(),
        Probe::Http(probe) => Url::parse(&probe.url).ok().map(|url| url.address),
        Probe::Unit { .. } | Probe::Script { .. } | Probe::Ttl(_) | Probe::Alias { .. } => None,
    }
}

/// Runs one probe. Returns `None` for types of checks that are not polled.
pub(super) async fn run_probe(job: &Job, systemd: &SystemdClient, check_tls: &CheckTls) -> Option<ProbeResult> {
    let output_bytes_max = job.output_bytes_max;
    let dialer = Dialer::look_up(address_of(&job.probe), job.is_from_other_host, check_tls).await;
    let probing = async {
        Some(match &job.probe {
            Probe::Tcp { address, tls } => socket::probe_tcp(address, tls.as_ref(), &dialer).await,
            Probe::Grpc { address, service, tls, tls_skip_verify, tls_server_name } => {
                let tls = tls
                    .then(|| TlsVerification { skip_verify: *tls_skip_verify, server_name: tls_server_name.clone() });
                grpc::probe(address, service, tls.as_ref(), &dialer).await
            }
            Probe::H2Ping { address, tls } => grpc::probe_h2_ping(address, tls.as_ref(), &dialer).await,
            Probe::Unit { unit } => match systemd.status(unit).await {
                Ok(result) => Ok(result),
                Err(error) => Err(ProbeResourcesExhausted(format!("{unit}: systemd cannot be queried: {error}"))),
            },
            // These types use the time limit themselves, because a timeout does not always mean failure or has output.
            Probe::Http(probe) => http::run(probe, &dialer, job.timeout, output_bytes_max).await,
            Probe::Udp { address } => socket::probe_udp(address, &dialer, job.timeout).await,
            Probe::Script { args } => script::run(args, job.timeout, output_bytes_max).await,
            Probe::Ttl(_) | Probe::Alias { .. } => return None,
        })
    };
    // Types that use the time limit themselves get some extra time.
    let extra_time = match &job.probe {
        Probe::Http(_) | Probe::Udp { .. } | Probe::Script { .. } => Duration::from_secs(2),
        _other => Duration::ZERO,
    };
    match tokio::time::timeout(job.timeout + extra_time, probing).await {
        Ok(result) => result,
        Err(_elapsed) => Some(Ok(CheckResult::timed_out(job.timeout))),
    }
}

#[cfg(test)]
mod tests;
