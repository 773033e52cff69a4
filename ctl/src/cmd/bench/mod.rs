//! `konsulctl bench`: a closed-loop load generator for every server of this API.

mod acked;
mod check;
mod cleanup;
mod data;
mod discovery;
mod drive;
mod link;
mod load;
mod report;
mod watchers;
mod wire;
mod work;

use crate::{
    client::{ApiRequest, ClientError},
    cluster::leaderless,
    context::Context,
    duration,
    exit::Exit,
    interrupt,
    path::Path,
    server::Server,
};
use acked::Acked;
use anyhow::{Context as _, bail};
use data::{Data, Mode};
use discovery::BenchService;
use drive::{Limit, Plan};
use konsul_api::cluster::Leader;
use load::Via;
use report::{Report, Run, Watchers};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::{
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};
use watchers::Subject;
use work::{Op, Work};

/// Number of clients that write missing keys before a read benchmark.
const LOAD_CLIENTS: usize = 16;

/// `konsulctl bench …`.
#[derive(Debug, clap::Subcommand)]
#[command(
    after_help = "The keys of a run are removed when it ends, except those of `load` and `put --acked`. If keys of an \
                  earlier run exist, they are used and stay.\n\n\
                  Examples:\n  konsulctl bench put --clients 64 --duration 30s\n  \
                  konsulctl bench get --mode strong --clients 64 --spread --json\n  \
                  konsulctl bench mixed --write-percent 20 --keys 100000\n  \
                  konsulctl bench watch --watchers 1000 --rounds 20\n  \
                  konsulctl bench load --keys 1000000 --value-size 256 --via batch\n  \
                  konsulctl bench put --acked acked.txt --duration 30s; konsulctl bench check --acked acked.txt"
)]
pub(crate) enum Bench {
    /// Write random keys
    Put {
        #[command(flatten)]
        load: Load,
        /// Write each key once, under a name that no other run uses, and record the acknowledged keys in this file, one per line
        #[arg(long, value_name = "FILE", conflicts_with = "keys")]
        acked: Option<PathBuf>,
    },
    /// Read random keys; those that are missing are written first
    Get(Reads),
    /// Read and write random keys
    Mixed {
        #[command(flatten)]
        reads: Reads,
        /// Percentage of operations that write
        #[arg(long, default_value_t = 10, value_name = "N", value_parser = clap::value_parser!(u32).range(0..=100))]
        write_percent: u32,
    },
    /// Read a random key, then write it if unchanged; a lost race counts as cas_conflict
    Cas(Load),
    /// Read the health of a service with many instances, which the benchmark registers and removes
    Health(Instances),
    /// Change the status of checks in the catalog
    Status(Instances),
    /// Create, renew and end sessions; one operation is all three
    Sessions(Loop),
    /// Wake many blocking queries with one write; the times are those of each round's last watcher
    Watch(Watch),
    /// Write many keys in bulk
    Load(Bulk),
    /// Read back what `put --acked` recorded, from every server
    Check(check::Check),
}

/// Options of every benchmark.
#[derive(Debug, clap::Args)]
pub(crate) struct Common {
    /// Size of a value in bytes
    #[arg(long, default_value_t = 256, value_name = "BYTES", value_parser = clap::value_parser!(u32).range(0..=524_288))]
    value_size: u32,
    /// Prefix of every key; letters, digits and - . _ ~ /
    #[arg(long, default_value = "bench/", value_name = "P", value_parser = plain_key)]
    prefix: String,
    /// Distribute the clients over all servers, instead of using only the first one
    #[arg(long, conflicts_with = "leader_only")]
    spread: bool,
    /// Connect all clients to the leader, or to the first server if the leader is unknown
    #[arg(long)]
    leader_only: bool,
    /// Keep the keys after the run
    #[arg(long)]
    keep: bool,
}

/// Options of the closed loops.
#[derive(Debug, clap::Args)]
pub(crate) struct Load {
    #[command(flatten)]
    common: Common,
    /// Number of clients, each with one request at a time
    #[arg(long, default_value_t = 64, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=100_000))]
    clients: u32,
    /// Duration of the measurement
    #[arg(long, default_value = "10s", value_parser = duration::parse, conflicts_with = "requests")]
    duration: Duration,
    /// Number of operations to measure
    #[arg(long, value_name = "N")]
    requests: Option<u64>,
    /// Number of different keys
    #[arg(long, default_value_t = 1000, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=99_999_999))]
    keys: u64,
    /// Warm up for this long before measuring
    #[arg(long, default_value = "1s", value_parser = duration::parse, value_name = "DURATION")]
    warmup: Duration,
    /// Limit of operations per second for all clients together [default: none]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    rate: Option<u32>,
}

/// Options of the closed loops about services and sessions.
#[derive(Debug, clap::Args)]
pub(crate) struct Loop {
    /// Number of clients, each with one request at a time
    #[arg(long, default_value_t = 64, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=100_000))]
    clients: u32,
    /// Duration of the measurement
    #[arg(long, default_value = "10s", value_parser = duration::parse)]
    duration: Duration,
    /// Warm up for this long before measuring
    #[arg(long, default_value = "1s", value_parser = duration::parse, value_name = "DURATION")]
    warmup: Duration,
    /// Distribute the clients over all servers, instead of using only the first one
    #[arg(long)]
    spread: bool,
}

/// `konsulctl bench health` and `konsulctl bench status`.
#[derive(Debug, clap::Args)]
pub(crate) struct Instances {
    #[command(flatten)]
    pace: Loop,
    /// Number of instances of the service, each on its own host
    #[arg(long, default_value_t = 100, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=100_000))]
    instances: u64,
    /// Consistency of the reads
    #[arg(long, value_enum, default_value_t = Mode::Leader)]
    mode: Mode,
}

/// `konsulctl bench get`.
#[derive(Debug, clap::Args)]
pub(crate) struct Reads {
    #[command(flatten)]
    load: Load,
    /// Consistency of the reads
    #[arg(long, value_enum, default_value_t = Mode::Leader)]
    mode: Mode,
}

/// `konsulctl bench watch`.
#[derive(Debug, clap::Args)]
pub(crate) struct Watch {
    #[command(flatten)]
    common: Common,
    /// Number of blocking queries, each on its own connection
    #[arg(long, default_value_t = 100, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=100_000))]
    watchers: u32,
    /// Number of writes
    #[arg(long, default_value_t = 10, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// Watch the health of a service, and change the status of its check
    #[arg(long)]
    service: bool,
    /// Pause before each write, in which the servers receive the queries
    #[arg(long, default_value = "200ms", value_parser = duration::parse, value_name = "DURATION")]
    settle: Duration,
}

/// `konsulctl bench load`.
#[derive(Debug, clap::Args)]
pub(crate) struct Bulk {
    #[command(flatten)]
    common: Common,
    /// Number of keys
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=99_999_999))]
    keys: u64,
    /// Number of concurrent requests
    #[arg(long, default_value_t = 16, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=10_000))]
    clients: u32,
    /// How to write them
    #[arg(long, value_enum, default_value_t = Via::Txn)]
    via: Via,
}

/// Accepts a key or a prefix that needs no percent-encoding, because encoding would cost time in the measured loop.
fn plain_key(text: &str) -> Result<String, String> {
    let plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '.' | '_' | '~' | '/');
    if text.chars().all(plain) { Ok(text.to_owned()) } else { Err("only letters, digits and - . _ ~ /".to_owned()) }
}

pub(crate) async fn run(bench: Bench, context: &Context) -> anyhow::Result<Exit> {
    // The benchmark clients have their own connections, which do not check for a Consul agent.
    context.client.refuse_consul().await?;
    match bench {
        Bench::Put { load, acked: None } => closed_loop("put", Op::Put, &load, None, context).await,
        Bench::Put { load, acked: Some(path) } => put_once(&load, Acked::create(&path)?, context).await,
        Bench::Get(reads) => closed_loop("get", Op::Get(reads.mode), &reads.load, Some(reads.mode), context).await,
        Bench::Mixed { reads, write_percent } => {
            let op = Op::Mixed { mode: reads.mode, write_percent: u64::from(write_percent) };
            closed_loop("mixed", op, &reads.load, Some(reads.mode), context).await
        }
        Bench::Cas(load) => closed_loop("cas", Op::Cas, &load, None, context).await,
        Bench::Health(Instances { pace, instances, mode }) => {
            discover("health", Op::Health(mode), pace, instances, context).await
        }
        Bench::Status(Instances { pace, instances, .. }) => {
            discover("status", Op::Status, pace, instances, context).await
        }
        Bench::Sessions(pace) => discover("sessions", Op::Session, pace, 0, context).await,
        Bench::Watch(watch) => run_watch(&watch, context).await,
        Bench::Load(bulk) => run_load(&bulk, context).await,
        Bench::Check(check) => check::run(&check, context).await,
    }
}

async fn closed_loop(
    name: &'static str,
    op: Op,
    load: &Load,
    mode: Option<Mode>,
    context: &Context,
) -> anyhow::Result<Exit> {
    let data = data(&load.common, load.keys)?;
    let plan = loop_plan(load, context).await?;
    let measured = async {
        if mode.is_some() {
            fill(&plan, &data, context).await?;
        }
        let works = (1..=u64::from(load.clients)).map(|seed| Work::new(op, data.clone(), seed)).collect();
        drive::run(&plan, works, None).await
    };
    let measured = tidily(measured, &load.common, &data, &plan, context).await?;
    finish(&measured.report(name, mode, &load.run(load.keys, measured.took)), context).await
}

async fn discover(name: &'static str, op: Op, pace: Loop, instances: u64, context: &Context) -> anyhow::Result<Exit> {
    let Loop { clients, duration, warmup, spread } = pace;
    let common = Common { value_size: 0, prefix: "bench/".to_owned(), spread, leader_only: false, keep: false };
    let load = Load { common, clients, duration, requests: None, keys: instances, warmup, rate: None };
    let plan = loop_plan(&load, context).await?;
    let data = data(&load.common, instances)?;
    let fleet = BenchService::of(&data);
    let measured = with_fleet(&plan, &fleet, async {
        let works = (1..=u64::from(clients)).map(|seed| Work::new(op, data.clone(), seed)).collect();
        drive::run(&plan, works, None).await
    });
    let measured = measured.await?;
    finish(&measured.report(name, None, &load.run(instances, measured.took)), context).await
}

/// Registers instances of a service, measures with them, and removes them, also after Ctrl-C.
async fn with_fleet<T>(
    plan: &Plan,
    fleet: &BenchService,
    measured: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    let mut links = drive::connect(plan, 1).await?;
    let link = links.first_mut().context("a connection")?;
    if fleet.instances > 0 && fleet.is_taken(link).await? {
        bail!("the service {} exists already, maybe from an interrupted run; deregister it first", fleet.name);
    }
    let work = async {
        fleet.register(link).await?;
        measured.await
    };
    let result = interrupt::fails(Box::pin(work)).await;
    let mut links = drive::connect(plan, 1).await?;
    fleet.remove(links.first_mut().context("a connection")?).await?;
    result
}

/// Measures, and removes the keys of the run, also if the run fails or is interrupted.
async fn tidily<T>(
    measured: impl Future<Output = anyhow::Result<T>>,
    common: &Common,
    data: &Data,
    plan: &Plan,
    context: &Context,
) -> anyhow::Result<T> {
    let is_temporary = cleanup::look(data, common.keep, context).await?;
    let result = interrupt::fails(Box::pin(measured)).await;
    if is_temporary {
        cleanup::remove(plan, data, context).await;
    }
    result
}

/// Writes keys with names that only this run uses, so that a key found later was written by this run and not by an earlier one.
async fn put_once(load: &Load, acked: Acked, context: &Context) -> anyhow::Result<Exit> {
    let plan = loop_plan(load, context).await?;
    let run = SystemTime::now().duration_since(UNIX_EPOCH).context("the clock is before 1970")?.as_nanos();
    let mut data = data(&load.common, 0)?;
    // The keys are kept, because `bench check` reads them.
    cleanup::look(&data, true, context).await?;
    data.prefix.push_str(&format!("{run:x}/"));
    let next = Arc::new(AtomicU64::new(0));
    let works =
        (1..=u64::from(load.clients)).map(|seed| Work::new(Op::PutOnce, data.clone(), seed).counting(next.clone()));
    let measured = drive::run(&plan, works.collect(), Some(acked)).await?;
    finish(&measured.report("put", None, &load.run(next.load(Ordering::Relaxed), measured.took)), context).await
}

/// Returns the parameters of a closed loop, after raising the file limit for its connections.
async fn loop_plan(load: &Load, context: &Context) -> anyhow::Result<Plan> {
    raise_file_limit(usize::try_from(load.clients).context("--clients")?)?;
    let limit = load.requests.map_or(Limit::Time(load.duration), Limit::Requests);
    let every = load.rate.map(|rate| Duration::from_secs(1) * load.clients / rate);
    Ok(Plan { warmup: load.warmup, limit, every, ..plan(&load.common, context).await? })
}

impl Load {
    fn run(&self, keys: u64, took: Duration) -> Run {
        Run { clients: self.clients, value_size: self.common.value_size, keys, took }
    }
}

async fn run_watch(watch: &Watch, context: &Context) -> anyhow::Result<Exit> {
    let watchers = usize::try_from(watch.watchers).context("--watchers")?;
    raise_file_limit(watchers)?;
    let data = data(&watch.common, 1)?;
    let plan = plan(&watch.common, context).await?;
    let measured = if watch.service {
        let fleet = BenchService::of(&data);
        let subject = Subject::Service(fleet.clone());
        with_fleet(&plan, &fleet, watchers::run(&plan, &subject, watchers, watch.rounds, watch.settle)).await?
    } else {
        let subject = Subject::Key(data.clone());
        let measured = watchers::run(&plan, &subject, watchers, watch.rounds, watch.settle);
        tidily(measured, &watch.common, &data, &plan, context).await?
    };
    let value_size = watch.common.value_size;
    let run = Run { clients: watch.watchers, value_size, keys: 1, took: measured.took };
    let mut report = measured.all.report("watch", None, &run);
    report.watchers = Some(Watchers {
        watchers: watch.watchers,
        each_p50_us: measured.each.micros_at(0.5),
        each_p99_us: measured.each.micros_at(0.99),
    });
    finish(&report, context).await
}

/// Prints the report. A run without a successful operation has failed.
async fn finish(report: &Report, context: &Context) -> anyhow::Result<Exit> {
    context.output.result(report, || report.in_words())?;
    Ok(match (report.ops, context.client.heard_of_no_leader()) {
        (0, true) => leaderless::end(context).await,
        (0, false) => Exit::Failed,
        (_, _) => Exit::Done,
    })
}

async fn run_load(bulk: &Bulk, context: &Context) -> anyhow::Result<Exit> {
    let data = data(&bulk.common, bulk.keys)?;
    let clients = usize::try_from(bulk.clients).context("--clients")?;
    raise_file_limit(clients)?;
    let plan = plan(&bulk.common, context).await?;
    let links = drive::connect(&plan, clients).await?;
    let bar = context.output.progress(Some(bulk.keys * u64::from(bulk.common.value_size)));
    let begin = Instant::now();
    load::run(links, &data, bulk.via, &bar).await?;
    bar.finish_and_clear();
    let seconds = begin.elapsed().as_secs_f64();
    let told = serde_json::json!({
        "op": "load", "keys": bulk.keys, "value_size": bulk.common.value_size, "seconds": seconds,
    });
    context.output.result(&told, || format!("{} keys written in {seconds:.3} s", bulk.keys))?;
    let prefix = &data.prefix;
    context.output.note(&format!("They stay until `konsulctl kv delete {prefix} --recurse`."));
    Ok(Exit::Done)
}

/// Writes the keys that reads need, unless the last one exists.
async fn fill(plan: &Plan, data: &Data, context: &Context) -> anyhow::Result<()> {
    let last = ApiRequest::get(Path::kv(&data.key(data.keys - 1)));
    if context.client.send(&last).await?.status.is_success() {
        return Ok(());
    }
    context.output.note(&format!("writing {} keys first", data.keys));
    let links = drive::connect(plan, LOAD_CLIENTS).await?;
    let bar = context.output.progress(None);
    load::run(links, data, Via::Txn, &bar).await?;
    bar.finish_and_clear();
    Ok(())
}

fn data(common: &Common, keys: u64) -> anyhow::Result<Data> {
    let value_bytes = usize::try_from(common.value_size).context("--value-size")?;
    Ok(Data { prefix: common.prefix.clone(), keys, value_bytes })
}

/// Returns the parameters that all benchmarks share, without warm-up and limit.
async fn plan(common: &Common, context: &Context) -> anyhow::Result<Plan> {
    let mut servers = context.client.servers().to_vec();
    if common.leader_only
        && let Some(leader) = leader(context).await?
    {
        servers.retain(|s| *s != leader);
        servers.insert(0, leader);
    }
    Ok(Plan {
        servers: Arc::from(servers),
        spread: common.spread,
        timeout: context.client.timeout(),
        warmup: Duration::ZERO,
        limit: Limit::Requests(0),
        every: None,
    })
}

/// Returns the address of the leader, if the server reports one.
async fn leader(context: &Context) -> anyhow::Result<Option<Server>> {
    let leader: Option<Leader> = match context.client.get("/v1/cluster/leader").await {
        Ok(leader) => leader,
        // The server is not Konsul, and does not know this path.
        Err(ClientError::Status { .. }) => return Ok(None),
        Err(e) => return Err(e.into()),
    };
    let Some(leader) = leader else {
        bail!("--leader-only: the cluster has no leader; see `konsulctl cluster status`")
    };
    let server = leader.http.parse().map_err(|e| anyhow::anyhow!("the leader's address: {e}"))?;
    Ok(Some(server))
}

/// Raises the limit of open files as far as the system allows, and prints a note if it is still too low: each connection is a file.
fn raise_file_limit(connections: usize) -> anyhow::Result<()> {
    let wanted = u64::try_from(connections).context("connections")? + 64;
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
