//! `konsulctl bench`: a closed-loop load generator for every server of this API.

mod check;

use crate::{
    cluster::leaderless,
    context::Context,
    exit::Exit,
    format::duration,
    keys::prefix::check_prefix,
    load_generator::{
        BulkOptions, CommonOptions, DiscoveryLoadOptions, KvLoadOptions, WatchOptions, acked::AckLog,
        bulk_load::BulkMethod, data::ReadConsistency, parse_url_safe_key, put_unique_keys, report::Report,
        run_bulk_load, run_closed_loop, run_discovery_load, run_watch, worker::Op,
    },
};
use std::{path::PathBuf, time::Duration};

/// `konsulctl bench …`.
#[derive(Debug, clap::Subcommand)]
#[command(
    after_help = "The keys of a run are removed when it ends, except those of `load` and `put --acked`. Keys left by \
                  an earlier run are reused, and not removed.\n\n\
                  Examples:\n  konsulctl bench put --clients 64 --duration 30s\n  \
                  konsulctl bench get --mode strong --clients 64 --spread --json\n  \
                  konsulctl bench mixed --write-percent 20 --keys 100000\n  \
                  konsulctl bench watch --watchers 1000 --rounds 20\n  \
                  konsulctl bench load --keys 1000000 --value-size 256 --via batch\n  \
                  konsulctl bench put --acked acked.txt --duration 30s; konsulctl bench check --acked acked.txt"
)]
pub(crate) enum BenchCommand {
    /// Write random keys
    Put {
        #[command(flatten)]
        load: KvLoadArgs,
        /// Write each key once, under a name that no other run uses, and record the acknowledged keys in this file, one per line
        #[arg(long, value_name = "FILE", conflicts_with = "keys")]
        acked: Option<PathBuf>,
    },
    /// Read random keys; those that are missing are written first
    Get(ReadLoadArgs),
    /// Read and write random keys
    Mixed {
        #[command(flatten)]
        reads: ReadLoadArgs,
        /// Percentage of operations that write
        #[arg(long, default_value_t = 10, value_name = "N", value_parser = clap::value_parser!(u32).range(0..=100))]
        write_percent: u32,
    },
    /// Read a random key, then write it if unchanged; a lost race counts as cas_conflict
    Cas(KvLoadArgs),
    /// Read the health of a service with many instances, which the benchmark registers and removes
    Health(ServiceLoadArgs),
    /// Change the status of checks in the catalog
    Status(ServiceLoadArgs),
    /// Create, renew and end sessions; one operation is all three
    Sessions(DiscoveryLoadArgs),
    /// Wake many blocking queries with one write; the times are those of each round's last watcher
    Watch(WatchArgs),
    /// Write many keys in bulk
    Load(BulkArgs),
    /// Read back what `put --acked` recorded, from every server
    Check(check::CheckArgs),
}

/// `konsulctl bench health` and `konsulctl bench status`.
#[derive(Debug, clap::Args)]
pub(crate) struct ServiceLoadArgs {
    #[command(flatten)]
    load: DiscoveryLoadArgs,
    /// Number of instances of the service, each on its own host
    #[arg(long, default_value_t = 100, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=100_000))]
    instances: u64,
    /// Consistency of the reads
    #[arg(long, value_enum, default_value_t = ReadConsistency::Strong)]
    mode: ReadConsistency,
}

/// `konsulctl bench get`.
#[derive(Debug, clap::Args)]
pub(crate) struct ReadLoadArgs {
    #[command(flatten)]
    load: KvLoadArgs,
    /// Consistency of the reads
    #[arg(long, value_enum, default_value_t = ReadConsistency::Strong)]
    mode: ReadConsistency,
}

/// Options of every benchmark.
#[derive(Debug, clap::Args)]
pub(crate) struct CommonArgs {
    /// Size of a value in bytes
    #[arg(long, default_value_t = 256, value_name = "BYTES", value_parser = clap::value_parser!(u32).range(0..=524_288))]
    value_size: u32,
    /// Prefix of every key, with a final slash; letters, digits and - . _ ~ /
    #[arg(long, default_value = "bench/", value_name = "P", value_parser = parse_prefix)]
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

fn parse_prefix(text: &str) -> Result<String, String> {
    check_prefix(text).map_err(|error| error.to_string())?;
    parse_url_safe_key(text)
}

impl CommonArgs {
    fn options(&self) -> CommonOptions {
        CommonOptions {
            value_size: self.value_size,
            prefix: self.prefix.clone(),
            spreads_over_servers: self.spread,
            leader_only: self.leader_only,
            keeps_keys: self.keep,
        }
    }
}

/// Options of the closed loops.
#[derive(Debug, clap::Args)]
pub(crate) struct KvLoadArgs {
    #[command(flatten)]
    common: CommonArgs,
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

impl KvLoadArgs {
    fn options(&self) -> KvLoadOptions {
        KvLoadOptions {
            common: self.common.options(),
            clients: self.clients,
            duration: self.duration,
            requests_max: self.requests,
            key_count: self.keys,
            warmup: self.warmup,
            requests_per_second: self.rate,
        }
    }
}

/// Options of the closed loops about services and sessions.
#[derive(Debug, clap::Args)]
pub(crate) struct DiscoveryLoadArgs {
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

impl DiscoveryLoadArgs {
    fn options(&self) -> DiscoveryLoadOptions {
        DiscoveryLoadOptions {
            clients: self.clients,
            duration: self.duration,
            warmup: self.warmup,
            spreads_over_servers: self.spread,
        }
    }
}

/// `konsulctl bench watch`.
#[derive(Debug, clap::Args)]
pub(crate) struct WatchArgs {
    #[command(flatten)]
    common: CommonArgs,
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

impl WatchArgs {
    fn options(&self) -> WatchOptions {
        WatchOptions {
            common: self.common.options(),
            watchers: self.watchers,
            rounds: self.rounds,
            watches_service: self.service,
            settle_time: self.settle,
        }
    }
}

/// `konsulctl bench load`.
#[derive(Debug, clap::Args)]
pub(crate) struct BulkArgs {
    #[command(flatten)]
    common: CommonArgs,
    /// Number of keys
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=99_999_999))]
    keys: u64,
    /// Number of concurrent requests
    #[arg(long, default_value_t = 16, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=10_000))]
    clients: u32,
    /// How to write them
    #[arg(long, value_enum, default_value_t = BulkMethod::Txn)]
    via: BulkMethod,
}

impl BulkArgs {
    fn options(&self) -> BulkOptions {
        BulkOptions { common: self.common.options(), key_count: self.keys, clients: self.clients, method: self.via }
    }
}

pub(crate) async fn run(bench: BenchCommand, context: &Context) -> anyhow::Result<Exit> {
    // The benchmark clients have their own connections, which do not check for a Consul agent.
    context.client.reject_unintended_consul().await?;
    let report = match bench {
        BenchCommand::Put { load, acked: None } => {
            run_closed_loop("put", Op::Put, &load.options(), None, context).await
        }
        BenchCommand::Put { load, acked: Some(path) } => {
            put_unique_keys(&load.options(), AckLog::create(&path)?, context).await
        }
        BenchCommand::Get(reads) => {
            run_closed_loop("get", Op::Get(reads.mode), &reads.load.options(), Some(reads.mode), context).await
        }
        BenchCommand::Mixed { reads, write_percent } => {
            let op = Op::Mixed { mode: reads.mode, write_percent: u64::from(write_percent) };
            run_closed_loop("mixed", op, &reads.load.options(), Some(reads.mode), context).await
        }
        BenchCommand::Cas(load) => run_closed_loop("cas", Op::Cas, &load.options(), None, context).await,
        BenchCommand::Health(ServiceLoadArgs { load: pace, instances, mode }) => {
            run_discovery_load("health", Op::ReadHealth(mode), pace.options(), instances, context).await
        }
        BenchCommand::Status(ServiceLoadArgs { load: pace, instances, .. }) => {
            run_discovery_load("status", Op::SetCheckStatus, pace.options(), instances, context).await
        }
        BenchCommand::Sessions(pace) => {
            run_discovery_load("sessions", Op::SessionLifecycle, pace.options(), 0, context).await
        }
        BenchCommand::Watch(watch) => run_watch(&watch.options(), context).await,
        BenchCommand::Load(bulk) => return load_keys(&bulk.options(), context).await,
        BenchCommand::Check(check) => return check::run(&check, context).await,
    };
    print_report(&report?, context).await
}

/// Prints the report. A run without a successful operation has failed.
async fn print_report(report: &Report, context: &Context) -> anyhow::Result<Exit> {
    context.output.print_result(report, || report.describe())?;
    Ok(match (report.ops, context.client.saw_no_leader()) {
        (0, true) => leaderless::report_failure(context).await,
        (0, false) => Exit::Failed,
        (_, _) => Exit::Done,
    })
}

async fn load_keys(bulk: &BulkOptions, context: &Context) -> anyhow::Result<Exit> {
    let seconds = run_bulk_load(bulk, context).await?.as_secs_f64();
    let reported = serde_json::json!({
        "op": "load", "keys": bulk.key_count, "value_size": bulk.common.value_size, "seconds": seconds,
    });
    context.output.print_result(&reported, || format!("{} keys written in {seconds:.3} s", bulk.key_count))?;
    let prefix = &bulk.common.prefix;
    context.output.note(&format!("They stay until `konsulctl kv delete {prefix} --recurse`."));
    Ok(Exit::Done)
}
