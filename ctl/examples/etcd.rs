//! Measures etcd in the same way as `konsulctl bench` measures Konsul and Consul: each client sends its next request after the reply to the
//! last one. `scripts/bench` runs it.
//!
//! The clients use etcd's own protocol, gRPC over HTTP/2. They share connections, because all requests of an etcd client library do. A
//! connection for each client would cost the servers more processor time.

#![allow(clippy::print_stdout, reason = "the report is the output")]

use anyhow::{Context as _, ensure};
use bytes::{BufMut as _, Bytes, BytesMut};
use clap::Parser as _;
use h2::client::SendRequest;
use hdrhistogram::Histogram;
use hyper::{
    Request,
    header::{CONTENT_TYPE, TE},
};
use konsul_api::sync::lock;
use std::{
    future::poll_fn,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};
use tokio::{net::TcpStream, task::JoinSet};

/// In the measurements that etcd documents, ten clients share a connection.
const CLIENTS_PER_CONNECTION: usize = 16;
const VALUE_BYTES: usize = 256;
/// Number of writes in a transaction. By default, etcd accepts 128.
const TXN_WRITES: usize = 100;
/// Slower operations are counted with this time.
const MICROS_MAX: u64 = 600_000_000;

/// Measure etcd as `konsulctl bench` measures Konsul
#[derive(Debug, clap::Parser)]
#[command(name = "etcd-load")]
struct Args {
    /// Addresses of the servers, over which the clients are distributed
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', required = true)]
    servers: Vec<String>,
    /// Number of clients, each with one request at a time
    #[arg(long, default_value_t = 64, value_name = "N")]
    clients: usize,
    /// Duration of the measurement in seconds
    #[arg(long, default_value_t = 10, value_name = "N")]
    seconds: u64,
    /// Warm up for this many seconds before measuring
    #[arg(long, default_value_t = 1, value_name = "N")]
    warmup: u64,
    /// Number of different keys
    #[arg(long, default_value_t = 100_000, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    keys: u64,
    /// Percentage of operations that write; the others read
    #[arg(long, default_value_t = 100, value_name = "N", value_parser = clap::value_parser!(u64).range(0..=100))]
    write_percent: u64,
    /// Let each server answer reads from its own state, which may be outdated
    #[arg(long)]
    stale: bool,
    /// Measure nothing, and write every key once
    #[arg(long)]
    fill: bool,
}

fn main() -> anyhow::Result<()> {
    let args = Args::parse();
    // One thread, as in konsulctl: the servers under test share the processors with this program.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    if args.fill {
        return runtime.block_on(fill(&args));
    }
    let report = runtime.block_on(measure(args))?;
    println!("{report}");
    Ok(())
}

/// The results of all clients.
struct Tally {
    micros: Histogram<u64>,
    errors: u64,
}

async fn measure(args: Args) -> anyhow::Result<serde_json::Value> {
    let mut connections = JoinSet::new();
    let clients = connect(&args, &mut connections).await?;
    let tally = Tally { micros: Histogram::new_with_bounds(1, MICROS_MAX, 3)?, errors: 0 };
    let tally = Arc::new(Mutex::new(tally));
    let args = Arc::new(args);
    let begin = Instant::now() + Duration::from_secs(args.warmup);
    let mut running = JoinSet::new();
    for client in clients {
        running.spawn(client.run(args.clone(), begin, tally.clone()));
    }
    while let Some(ended) = running.join_next().await {
        ended??;
    }
    let took = u64::try_from(begin.elapsed().as_micros())?;
    let tally = lock(&tally);
    let ops = tally.micros.len();
    Ok(serde_json::json!({
        "ops": ops,
        "ops_per_s": ops * 1_000_000 / took.max(1),
        "p50_us": tally.micros.value_at_quantile(0.5),
        "p99_us": tally.micros.value_at_quantile(0.99),
        "errors": tally.errors,
    }))
}

/// Writes every key once, in transactions.
async fn fill(args: &Args) -> anyhow::Result<()> {
    let mut connections = JoinSet::new();
    let mut clients = connect(args, &mut connections).await?;
    let client = clients.first_mut().context("--clients 0")?;
    for first in (0..args.keys).step_by(TXN_WRITES) {
        let mut transaction = Vec::new();
        for key in (first..args.keys).take(TXN_WRITES) {
            let mut operation = Vec::new();
            put_field(&mut operation, 2, &client.write(key));
            put_field(&mut transaction, 2, &operation);
        }
        ensure!(client.call("Txn", &transaction).await?.is_some(), "etcd refused to write the keys");
    }
    Ok(())
}

/// Opens the connections, and distributes the clients over them. The tasks in `connections` send and receive for the clients.
async fn connect(args: &Args, connections: &mut JoinSet<Result<(), h2::Error>>) -> anyhow::Result<Vec<Client>> {
    let mut clients = Vec::with_capacity(args.clients);
    for (server, first) in args.servers.iter().zip(0..) {
        let of_server: Vec<usize> = (first..args.clients).step_by(args.servers.len()).collect();
        for group in of_server.chunks(CLIENTS_PER_CONNECTION) {
            let stream = TcpStream::connect(server).await.with_context(|| format!("connect to {server}"))?;
            stream.set_nodelay(true)?;
            let (sender, connection) = h2::client::handshake(stream).await?;
            connections.spawn(connection);
            for n in group {
                clients.push(Client::new(server.clone(), sender.clone(), u64::try_from(*n)?));
            }
        }
    }
    Ok(clients)
}

/// A client with one request at a time.
struct Client {
    server: String,
    sender: SendRequest<Bytes>,
    random: Random,
    value: Vec<u8>,
}

impl Client {
    fn new(server: String, sender: SendRequest<Bytes>, seed: u64) -> Self {
        let mut random = Random(seed);
        let value = std::iter::repeat_with(|| random.next().to_le_bytes()).flatten().take(VALUE_BYTES).collect();
        Self { server, sender, random, value }
    }

    async fn run(mut self, args: Arc<Args>, begin: Instant, tally: Arc<Mutex<Tally>>) -> anyhow::Result<()> {
        let end = begin + Duration::from_secs(args.seconds);
        let mut begun = Instant::now();
        while begun < end {
            let is_done = self.step(&args).await?;
            let now = Instant::now();
            if begun >= begin {
                let mut tally = lock(&tally);
                if is_done {
                    tally.micros.saturating_record(u64::try_from((now - begun).as_micros())?);
                } else {
                    tally.errors += 1;
                }
            }
            begun = now;
        }
        Ok(())
    }

    /// Performs one operation, and returns whether it succeeded.
    async fn step(&mut self, args: &Args) -> anyhow::Result<bool> {
        let key = self.random.next() % args.keys;
        if self.random.next() % 100 < args.write_percent {
            let write = self.write(key);
            return Ok(self.call("Put", &write).await?.is_some());
        }
        let mut read = Vec::new();
        put_field(&mut read, 1, name(key).as_bytes());
        if args.stale {
            // `serializable`, field 7, is true.
            read.extend_from_slice(&[7 << 3, 1]);
        }
        // A shorter response contains no value, because the key does not exist.
        Ok(self.call("Range", &read).await?.is_some_and(|bytes| bytes > VALUE_BYTES))
    }

    /// Encodes a `PutRequest`. Its value differs each time.
    fn write(&mut self, key: u64) -> Vec<u8> {
        let fresh = self.random.next().to_le_bytes();
        self.value[..fresh.len()].copy_from_slice(&fresh);
        let mut write = Vec::with_capacity(VALUE_BYTES + 32);
        put_field(&mut write, 1, name(key).as_bytes());
        put_field(&mut write, 2, &self.value);
        write
    }

    /// Calls a method of etcd's service `KV`. Returns the size of the response, or `None` if etcd refused the request.
    async fn call(&mut self, method: &str, fields: &[u8]) -> anyhow::Result<Option<usize>> {
        let request = Request::post(format!("http://{}/etcdserverpb.KV/{method}", self.server))
            .header(CONTENT_TYPE, "application/grpc")
            .header(TE, "trailers")
            .body(())?;
        // The prefix of a gRPC message: a flag for "not compressed", and the length.
        let mut message = BytesMut::with_capacity(5 + fields.len());
        message.put_u8(0);
        message.put_u32(u32::try_from(fields.len())?);
        message.put_slice(fields);
        poll_fn(|cx| self.sender.poll_ready(cx)).await?;
        let (response, mut stream) = self.sender.send_request(request, false)?;
        stream.send_data(message.freeze(), true)?;
        let (head, mut body) = response.await?.into_parts();
        let mut bytes = 0;
        while let Some(data) = body.data().await {
            let data = data?;
            body.flow_control().release_capacity(data.len())?;
            bytes += data.len();
        }
        // An error without a message has its status in the headers.
        let trailers = body.trailers().await?.unwrap_or(head.headers);
        let is_done = trailers.get("grpc-status").is_some_and(|status| status == "0");
        Ok(is_done.then_some(bytes))
    }
}

fn name(key: u64) -> String {
    format!("bench/{key:08}")
}

/// Appends a length-delimited field to an encoded message.
fn put_field(out: &mut Vec<u8>, number: u8, bytes: &[u8]) {
    out.push(number << 3 | 2);
    let mut length = bytes.len();
    while length > 127 {
        out.push(u8::try_from(length & 127).expect("7 bits") | 128);
        length >>= 7;
    }
    out.push(u8::try_from(length).expect("7 bits"));
    out.extend_from_slice(bytes);
}

/// SplitMix64, as in `konsulctl bench`.
struct Random(u64);

impl Random {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }
}
