//! A closed-loop load generator for every server of this API.

pub(crate) mod acked;
pub(crate) mod bulk_load;
pub(crate) mod check;
mod cleanup;
mod closed_loop;
pub(crate) mod data;
mod discovery;
mod failover_connection;
pub(crate) mod report;
mod watchers;
mod wire;
pub(crate) mod worker;

use crate::{
    client::{ApiRequest, ClientError, path::Path, server::ServerAddress},
    context::Context,
    host::interrupt,
};
use acked::AckLog;
use anyhow::{Context as _, bail};
use bulk_load::BulkMethod;
use closed_loop::{RunPlan, StopCondition};
use data::{Dataset, ReadConsistency};
use discovery::BenchService;
use konsul_api::cluster::Leader;
use report::{Report, RunParameters, WatcherLatencies};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};
use watchers::WatchTarget;
use worker::{Op, Worker};

/// Number of clients that write missing keys before a read benchmark.
const PRELOAD_CLIENT_COUNT: usize = 16;

/// Options of every benchmark.
#[derive(Debug)]
pub(crate) struct CommonOptions {
    pub(crate) value_size: u32,
    pub(crate) prefix: String,
    pub(crate) spreads_over_servers: bool,
    pub(crate) leader_only: bool,
    pub(crate) keeps_keys: bool,
}

/// Options of the closed loops.
#[derive(Debug)]
pub(crate) struct KvLoadOptions {
    pub(crate) common: CommonOptions,
    pub(crate) clients: u32,
    pub(crate) duration: Duration,
    pub(crate) requests_max: Option<u64>,
    pub(crate) key_count: u64,
    pub(crate) warmup: Duration,
    pub(crate) requests_per_second: Option<u32>,
}

/// Options of the closed loops about services and sessions.
#[derive(Debug)]
pub(crate) struct DiscoveryLoadOptions {
    pub(crate) clients: u32,
    pub(crate) duration: Duration,
    pub(crate) warmup: Duration,
    pub(crate) spreads_over_servers: bool,
}

/// Options of a run with blocking queries.
#[derive(Debug)]
pub(crate) struct WatchOptions {
    pub(crate) common: CommonOptions,
    pub(crate) watchers: u32,
    pub(crate) rounds: u32,
    pub(crate) watches_service: bool,
    pub(crate) settle_time: Duration,
}

/// Options of a run that only writes keys.
#[derive(Debug)]
pub(crate) struct BulkOptions {
    pub(crate) common: CommonOptions,
    pub(crate) key_count: u64,
    pub(crate) clients: u32,
    pub(crate) method: BulkMethod,
}

/// Accepts a key or a prefix that needs no percent-encoding, because encoding would cost time in the measured loop.
pub(crate) fn parse_url_safe_key(text: &str) -> Result<String, String> {
    let plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '.' | '_' | '~' | '/');
    if text.chars().all(plain) { Ok(text.to_owned()) } else { Err("only letters, digits and - . _ ~ /".to_owned()) }
}

/// Measures one operation on keys, and cleans up afterwards. `mode` is given for a benchmark that reads, whose keys are preloaded.
pub(crate) async fn run_closed_loop(
    name: &'static str,
    op: Op,
    load: &KvLoadOptions,
    mode: Option<ReadConsistency>,
    context: &Context,
) -> anyhow::Result<Report> {
    let data = build_dataset(&load.common, load.key_count)?;
    let plan = closed_loop_plan(load, context).await?;
    let measurement = async {
        if mode.is_some() {
            preload_keys(&plan, &data, context).await?;
        }
        let works = (1..=u64::from(load.clients)).map(|seed| Worker::new(op, data.clone(), seed)).collect();
        closed_loop::run(&plan, works, None).await
    };
    let measured = with_cleanup(measurement, &load.common, &data, &plan, context).await?;
    Ok(measured.report(name, mode, &load.run_parameters(load.key_count, measured.elapsed)))
}

pub(crate) async fn run_discovery_load(
    name: &'static str,
    op: Op,
    pace: DiscoveryLoadOptions,
    instances: u64,
    context: &Context,
) -> anyhow::Result<Report> {
    let DiscoveryLoadOptions { clients, duration, warmup, spreads_over_servers } = pace;
    let common = CommonOptions {
        value_size: 0,
        prefix: "bench/".to_owned(),
        spreads_over_servers,
        leader_only: false,
        keeps_keys: false,
    };
    let load = KvLoadOptions {
        common,
        clients,
        duration,
        requests_max: None,
        key_count: instances,
        warmup,
        requests_per_second: None,
    };
    let plan = closed_loop_plan(&load, context).await?;
    let data = build_dataset(&load.common, instances)?;
    let fleet = BenchService::for_dataset(&data);
    let measured = with_registered_instances(&plan, &fleet, async {
        let works = (1..=u64::from(clients)).map(|seed| Worker::new(op, data.clone(), seed)).collect();
        closed_loop::run(&plan, works, None).await
    });
    let measured = measured.await?;
    Ok(measured.report(name, None, &load.run_parameters(instances, measured.elapsed)))
}

/// Registers instances of a service, measures with them, and removes them, also after Ctrl-C.
async fn with_registered_instances<T>(
    plan: &RunPlan,
    fleet: &BenchService,
    measured: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    let mut links = closed_loop::connect_clients(plan, 1).await?;
    let link = links.first_mut().context("a connection")?;
    if fleet.instance_count > 0 && fleet.exists(link).await? {
        bail!("the service {} exists already, maybe from an interrupted run; deregister it first", fleet.name);
    }
    let work = async {
        fleet.register(link).await?;
        measured.await
    };
    let result = interrupt::fail_on_ctrl_c(Box::pin(work)).await;
    let mut links = closed_loop::connect_clients(plan, 1).await?;
    fleet.remove(links.first_mut().context("a connection")?).await?;
    result
}

/// Measures, and removes the keys of the run, also if the run fails or is interrupted.
async fn with_cleanup<T>(
    measured: impl Future<Output = anyhow::Result<T>>,
    common: &CommonOptions,
    data: &Dataset,
    plan: &RunPlan,
    context: &Context,
) -> anyhow::Result<T> {
    let is_temporary = cleanup::should_remove_keys(data, common.keeps_keys, context).await?;
    let result = interrupt::fail_on_ctrl_c(Box::pin(measured)).await;
    if is_temporary {
        cleanup::remove_keys(plan, data, context).await;
    }
    result
}

/// Writes keys with names that only this run uses, so that a key found later was written by this run and not by an earlier one.
pub(crate) async fn put_unique_keys(load: &KvLoadOptions, acked: AckLog, context: &Context) -> anyhow::Result<Report> {
    let plan = closed_loop_plan(load, context).await?;
    let run = SystemTime::now().duration_since(UNIX_EPOCH).context("the clock is before 1970")?.as_nanos();
    let mut data = build_dataset(&load.common, 0)?;
    // The keys are kept, because `bench check` reads them. The call only warns if the cluster holds other data.
    let keeps_keys = true;
    cleanup::should_remove_keys(&data, keeps_keys, context).await?;
    data.prefix.push_str(&format!("{run:x}/"));
    let next = Arc::new(AtomicU64::new(0));
    let works = (1..=u64::from(load.clients))
        .map(|seed| Worker::new(Op::PutEachKeyOnce, data.clone(), seed).with_key_counter(next.clone()));
    let measured = closed_loop::run(&plan, works.collect(), Some(acked)).await?;
    Ok(measured.report("put", None, &load.run_parameters(next.load(Ordering::Relaxed), measured.elapsed)))
}

/// Returns the parameters of a closed loop, after raising the file limit for its connections.
async fn closed_loop_plan(load: &KvLoadOptions, context: &Context) -> anyhow::Result<RunPlan> {
    raise_file_limit(usize::try_from(load.clients).context("--clients")?)?;
    let stop_condition = load.requests_max.map_or(StopCondition::Time(load.duration), StopCondition::Requests);
    let request_interval_min = load.requests_per_second.map(|rate| Duration::from_secs(1) * load.clients / rate);
    Ok(RunPlan { warmup: load.warmup, stop_condition, request_interval_min, ..base_plan(&load.common, context).await? })
}

impl KvLoadOptions {
    fn run_parameters(&self, key_count: u64, elapsed: Duration) -> RunParameters {
        RunParameters { clients: self.clients, value_size: self.common.value_size, key_count, elapsed }
    }
}

pub(crate) async fn run_watch(watch: &WatchOptions, context: &Context) -> anyhow::Result<Report> {
    let watchers = usize::try_from(watch.watchers).context("--watchers")?;
    raise_file_limit(watchers)?;
    let data = build_dataset(&watch.common, 1)?;
    let plan = base_plan(&watch.common, context).await?;
    let measured = if watch.watches_service {
        let fleet = BenchService::for_dataset(&data);
        let subject = WatchTarget::Service(fleet.clone());
        let measured = watchers::run(&plan, &subject, watchers, watch.rounds, watch.settle_time);
        with_registered_instances(&plan, &fleet, measured).await?
    } else {
        let subject = WatchTarget::Key(data.clone());
        let measured = watchers::run(&plan, &subject, watchers, watch.rounds, watch.settle_time);
        with_cleanup(measured, &watch.common, &data, &plan, context).await?
    };
    let value_size = watch.common.value_size;
    let run = RunParameters { clients: watch.watchers, value_size, key_count: 1, elapsed: measured.elapsed };
    let mut report = measured.round_latencies.report("watch", None, &run);
    report.watchers = Some(WatcherLatencies {
        watchers: watch.watchers,
        each_p50_us: measured.watcher_latencies.quantile_us(0.5),
        each_p99_us: measured.watcher_latencies.quantile_us(0.99),
    });
    Ok(report)
}

/// Writes the keys, and returns the time that this took.
pub(crate) async fn run_bulk_load(bulk: &BulkOptions, context: &Context) -> anyhow::Result<Duration> {
    let data = build_dataset(&bulk.common, bulk.key_count)?;
    let clients = usize::try_from(bulk.clients).context("--clients")?;
    raise_file_limit(clients)?;
    let plan = base_plan(&bulk.common, context).await?;
    let links = closed_loop::connect_clients(&plan, clients).await?;
    let bar = context.output.progress_bar(Some(bulk.key_count * u64::from(bulk.common.value_size)));
    let begin = Instant::now();
    bulk_load::run(links, &data, bulk.method, &bar).await?;
    bar.finish_and_clear();
    Ok(begin.elapsed())
}

/// Writes the keys that reads need, unless the last one exists.
async fn preload_keys(plan: &RunPlan, data: &Dataset, context: &Context) -> anyhow::Result<()> {
    let last = ApiRequest::get(Path::kv(&data.key(data.key_count - 1)));
    if context.client.send(&last).await?.status.is_success() {
        return Ok(());
    }
    context.output.note(&format!("writing {} keys first", data.key_count));
    let links = closed_loop::connect_clients(plan, PRELOAD_CLIENT_COUNT).await?;
    let bar = context.output.progress_bar(None);
    bulk_load::run(links, data, BulkMethod::Txn, &bar).await?;
    bar.finish_and_clear();
    Ok(())
}

fn build_dataset(common: &CommonOptions, key_count: u64) -> anyhow::Result<Dataset> {
    let value_bytes = usize::try_from(common.value_size).context("--value-size")?;
    Ok(Dataset { prefix: common.prefix.clone(), key_count, value_bytes })
}

/// Returns the parameters that all benchmarks share, without warm-up and limit.
async fn base_plan(common: &CommonOptions, context: &Context) -> anyhow::Result<RunPlan> {
    let mut servers = context.client.servers().to_vec();
    if common.leader_only
        && let Some(leader) = find_leader(context).await?
    {
        servers.retain(|s| *s != leader);
        servers.insert(0, leader);
    }
    Ok(RunPlan {
        servers: Arc::from(servers),
        spreads_over_servers: common.spreads_over_servers,
        timeout: context.client.timeout(),
        warmup: Duration::ZERO,
        stop_condition: StopCondition::Requests(0),
        request_interval_min: None,
    })
}

/// Returns the address of the leader, if the server reports one.
async fn find_leader(context: &Context) -> anyhow::Result<Option<ServerAddress>> {
    let leader: Option<Leader> = match context.client.get("/v1/cluster/leader").await {
        Ok(leader) => leader,
        // The server is not Konsul, and does not know this path.
        Err(ClientError::ErrorStatus { .. }) => return Ok(None),
        Err(e) => return Err(e.into()),
    };
    let Some(leader) = leader else {
        bail!("--leader-only: the cluster has no leader; see `konsulctl cluster status`")
    };
    let server = leader.http.parse().map_err(|e| anyhow::anyhow!("the leader's address: {e}"))?;
    Ok(Some(server))
}

/// Raises the limit of open files to what these connections need, because each one is a file. Fails if the hard limit is too low.
fn raise_file_limit(connections: usize) -> anyhow::Result<()> {
    const OTHER_FILES_MAX: u64 = 64;
    let wanted = u64::try_from(connections).context("connections")? + OTHER_FILES_MAX;
    let limit = getrlimit(Resource::Nofile);
    if limit.current.is_none_or(|current| current >= wanted) {
        return Ok(());
    }
    if limit.maximum.is_some_and(|maximum| maximum < wanted) {
        bail!("{connections} connections need a limit of {wanted} open files; raise it with `ulimit -Hn`");
    }
    let raised = Rlimit { current: Some(wanted), maximum: limit.maximum };
    setrlimit(Resource::Nofile, raised).context("raise the limit of open files")
}
