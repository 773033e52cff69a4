//! konsuld runs one node from its start to its end.

use konsul_replication::clock::ticks;
use konsul_replication::storage;
use konsul_replication::telemetry::{self, trace};
use konsuld::config::{Args, LoadedConfig, RequestedOutput};
use konsuld::node::{
    AdmittedAgent, ExitReason, Node, NodeError, TraceCollector, check_files, ensure_own_data_dir, offline,
};
use konsuld::open_files;
use konsuld::shutdown::{self, ReloadSignals};
use rustix::fs::Mode;
use rustix::process::umask;
use std::error::Error;
use std::io::{self, Write as _};
use std::process::ExitCode;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio_util::sync::CancellationToken;

// Many threads constantly allocate buffers and free each other's. The system allocator would keep the freed memory.
#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// The node could not start, or a part of it failed. systemd restarts it.
const EXIT_FAILED: u8 = 1;
/// The configuration is invalid, the data directory belongs to another user, another program uses a configured port, or the host has
/// unsupported memory pages. A restart would not help.
const EXIT_BAD_CONFIG: u8 = 2;
/// The node or host was removed from its cluster, the cluster was recovered without it, or another process has its identity. A restart
/// would not help.
const EXIT_REMOVED: u8 = 3;
/// The node has left its cluster, as a client of it requested. The service manager regards that as a success, and does not restart it.
const EXIT_LEFT_CLUSTER: u8 = 4;
/// The log, a snapshot or the state contains something that only a newer version understands. A restart would not help.
const EXIT_BINARY_TOO_OLD: u8 = 5;

fn main() -> ExitCode {
    // Only their owner can read new files. Shared ones, such as the admin socket, set their own mode.
    umask(Mode::RWXG | Mode::RWXO);
    // Invalid arguments end the process here, before anything is opened.
    let args = Args::parse_or_exit();
    if let Err(error) = storage::check_page_size(rustix::param::page_size()) {
        return report_failure(&error, EXIT_BAD_CONFIG);
    }
    if !args.runs_node() {
        return run_without_node(&args);
    }
    ticks::start();
    let (raft, http) = match (build_runtime("raft"), build_runtime("http")) {
        (Ok(raft), Ok(http)) => (raft, http),
        (Err(error), _) | (_, Err(error)) => return report_failure(&error, EXIT_FAILED),
    };
    let _runtime_guard = raft.enter();
    // Installed before the configuration is read. A SIGHUP in the meantime then causes a reload, and does not end the process.
    let hangups = match shutdown::install_reload_signals() {
        Ok(hangups) => hangups,
        Err(error) => return report_failure(&error, EXIT_FAILED),
    };
    let loaded = match LoadedConfig::load(&args) {
        Ok(loaded) => loaded,
        Err(error) => return report_failure(&error, EXIT_BAD_CONFIG),
    };
    if let Err(error) = ensure_own_data_dir(&loaded.config().storage.data_dir) {
        return report_failure(&error, EXIT_BAD_CONFIG);
    }
    // Installed after the configuration was read. Until then the first signal ends the process, even while it waits for a
    // configuration from a pipe.
    let stop = match shutdown::cancel_on_stop_signal() {
        Ok(stop) => stop,
        Err(error) => return report_failure(&error, EXIT_FAILED),
    };
    if let Err(error) = telemetry::init(&loaded.config().log) {
        return report_failure(&error, EXIT_FAILED);
    }
    for warning in loaded.warnings() {
        tracing::warn!("{warning}");
    }
    open_files::raise_limit();
    // A restarted node is better than a partly working one.
    telemetry::abort_on_panic();
    if let Some(traces) = &loaded.config().traces {
        match TraceCollector::new(traces) {
            Ok(collector) => trace::start(traces, collector, http.handle()),
            Err(error) => return report_failure(&error, EXIT_BAD_CONFIG),
        }
    }
    let code = raft.block_on(run(loaded, http.handle(), stop, hangups));
    trace::flush();
    http.shutdown_background();
    telemetry::flush();
    code
}

/// Prints something or works on files, without running a node.
fn run_without_node(args: &Args) -> ExitCode {
    if let Some(work) = &args.offline {
        return offline::run(work, args);
    }
    let RequestedOutput { text, warnings } = match args.render_requested_output(check_files) {
        Ok(printed) => printed,
        Err(error) => return report_failure(&error, EXIT_BAD_CONFIG),
    };
    for warning in warnings {
        telemetry::print_before_logging(&format!("warning: {warning}"));
    }
    match io::stdout().write_all(text.as_bytes()).and_then(|()| io::stdout().flush()) {
        // A reader that closes the pipe early, such as `head`, has all the output that it needs.
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => report_failure(&error, EXIT_FAILED),
        Ok(()) | Err(_) => ExitCode::SUCCESS,
    }
}

/// Creates a runtime. Consensus and HTTP have separate threads, so that a flood of requests cannot cause an election. Each runtime
/// uses half of the cores: the log writer and the apply thread need some as well, and with more threads than cores, context
/// switches make a write 50 % more expensive.
fn build_runtime(name: &str) -> io::Result<Runtime> {
    let threads = (std::thread::available_parallelism()?.get() / 2).max(1);
    Builder::new_multi_thread().worker_threads(threads).thread_name(name).enable_all().build()
}

/// Runs this host until it stops: as an agent if it has joined as one, and as a server in any other case.
async fn run(loaded: LoadedConfig, http: &Handle, stop: CancellationToken, hangups: ReloadSignals) -> ExitCode {
    let agent = stop.run_until_cancelled(AdmittedAgent::load_or_join(loaded.config())).await;
    if stop.is_cancelled() {
        return ExitCode::SUCCESS;
    }
    match agent.unwrap_or(Err(NodeError::StoppedBeforeJoin)) {
        Ok(None) => {}
        Ok(Some(host)) => return Box::pin(run_agent(host, loaded, http, stop, hangups)).await,
        Err(error) => return report_failure(&error, EXIT_FAILED),
    }
    // Verifies and recovers the storage. No port is open yet.
    let node = match Box::pin(Node::open(loaded, &stop)).await {
        Ok(node) => node,
        Err(NodeError::StoppedBeforeJoin) => return ExitCode::SUCCESS,
        Err(error @ NodeError::ExcludedFromCluster { .. }) => return report_failure(&error, EXIT_REMOVED),
        Err(error) if error.needs_newer_binary() => return report_failure(&error, EXIT_BINARY_TOO_OLD),
        Err(error) => return report_failure(&error, EXIT_FAILED),
    };
    let running = match Box::pin(node.start(http, &stop, hangups)).await {
        Ok(running) => running,
        Err(_) if stop.is_cancelled() => return ExitCode::SUCCESS,
        Err(NodeError::JoinedAsAgent) => {
            tracing::info!("this host has joined a cluster without becoming a member, and starts again");
            return restart_unless_stopped(&stop);
        }
        Err(joined @ NodeError::JoinedOtherDatacenter { .. }) => {
            tracing::info!("{joined}");
            return restart_unless_stopped(&stop);
        }
        Err(error) if error.is_port_taken() => return report_failure(&error, EXIT_BAD_CONFIG),
        Err(error) => return report_failure(&error, EXIT_FAILED),
    };
    let end = running.wait_for_exit_reason(&stop).await;
    if end.needs_drain() {
        running.drain(end).await;
    }
    exit_or_restart(end, &stop)
}

/// Runs a host that belongs to a cluster without being a member.
async fn run_agent(
    host: AdmittedAgent,
    loaded: LoadedConfig,
    http: &Handle,
    stop: CancellationToken,
    hangups: ReloadSignals,
) -> ExitCode {
    let running = match host.start(loaded, http, hangups).await {
        Ok(running) => running,
        Err(_) if stop.is_cancelled() => return ExitCode::SUCCESS,
        Err(error) if error.is_port_taken() => return report_failure(&error, EXIT_BAD_CONFIG),
        Err(error) => return report_failure(&error, EXIT_FAILED),
    };
    let end = running.until_stopped(&stop).await;
    // A host that leaves restarts if an operator has given it a token for its next cluster.
    let has_token = running.drain(end).await;
    if has_token && end == ExitReason::LeftCluster {
        return restart_unless_stopped(&stop);
    }
    exit_or_restart(end, &stop)
}

/// Returns the exit code, or starts this binary again.
fn exit_or_restart(end: ExitReason, stop: &CancellationToken) -> ExitCode {
    match end {
        ExitReason::Requested => ExitCode::SUCCESS,
        ExitReason::RestartToJoin => restart_unless_stopped(stop),
        // Without a service manager, the exit code is that of every removed host.
        ExitReason::LeftCluster if std::env::var_os("NOTIFY_SOCKET").is_some() => ExitCode::from(EXIT_LEFT_CLUSTER),
        ExitReason::LeftCluster | ExitReason::Removed | ExitReason::Excluded => ExitCode::from(EXIT_REMOVED),
        ExitReason::BinaryTooOld => ExitCode::from(EXIT_BINARY_TOO_OLD),
        ExitReason::Failed => ExitCode::from(EXIT_FAILED),
    }
}

/// Replaces this process by a new run of the binary. Returns an exit code instead if a stop was requested, if a service manager does the
/// restart, or if the replacement fails.
fn restart_unless_stopped(stop: &CancellationToken) -> ExitCode {
    trace::flush();
    telemetry::flush();
    // The next process would not know of a signal that this one has received.
    if stop.is_cancelled() {
        return ExitCode::SUCCESS;
    }
    match shutdown::restart_process() {
        // The service manager treats this exit code as a failure, and restarts the process.
        Ok(()) => ExitCode::from(EXIT_FAILED),
        Err(error) => report_failure(&error, EXIT_FAILED),
    }
}

/// Prints an error with all its causes.
fn report_failure(error: &(dyn Error + 'static), code: u8) -> ExitCode {
    telemetry::print_fatal_error(&telemetry::chain(error));
    ExitCode::from(code)
}
