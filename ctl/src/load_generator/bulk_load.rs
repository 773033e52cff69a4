//! Writes the keys of a benchmark, many per request.

use super::{
    data::{Dataset, Random},
    failover_connection::FailoverConnection,
    wire::put_request,
};
use anyhow::{Context as _, bail};
use futures_util::future::try_join_all;
use indicatif::ProgressBar;
use konsul_api::{
    batch::{BatchOp, BatchRequest},
    number::to_u64,
    txn::{KvOp, TxnOp},
};
use std::sync::atomic::{AtomicU64, Ordering};

/// The limit of Consul.
const TXN_OPS_MAX: u64 = 64;
const BATCH_OPS_MAX: u64 = 512;
/// Maximum size of a request's body. Consul's limit is 512 KiB.
const BODY_BYTES_MAX: u64 = 480 * 1024;
/// Size of an operation in JSON without its value.
const OP_OVERHEAD_BYTES: u64 = 128;

/// How keys are written in bulk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum BulkMethod {
    /// PUT /v1/txn, up to 64 keys each
    Txn,
    /// PUT /v1/batch, up to 512 keys each; Konsul only
    Batch,
    /// PUT /v1/kv, one key each
    Put,
    /// Removes them, by PUT /v1/txn
    #[value(skip)]
    Delete,
}

impl BulkMethod {
    /// Returns the number of keys per request.
    fn keys_per_request(self, data: &Dataset) -> u64 {
        let base64_value_bytes = to_u64(data.value_bytes).saturating_mul(4) / 3;
        let keys_per_body = BODY_BYTES_MAX / (base64_value_bytes + OP_OVERHEAD_BYTES);
        match self {
            Self::Txn => keys_per_body.clamp(1, TXN_OPS_MAX),
            Self::Batch => keys_per_body.clamp(1, BATCH_OPS_MAX),
            Self::Put => 1,
            Self::Delete => TXN_OPS_MAX,
        }
    }
}

/// Writes or removes every key.
pub(crate) async fn run(
    links: Vec<FailoverConnection>,
    data: &Dataset,
    via: BulkMethod,
    bar: &ProgressBar,
) -> anyhow::Result<()> {
    let next = AtomicU64::new(0);
    try_join_all(links.into_iter().map(|link| run_client(link, data, via, &next, bar))).await?;
    Ok(())
}

async fn run_client(
    mut link: FailoverConnection,
    data: &Dataset,
    via: BulkMethod,
    next: &AtomicU64,
    bar: &ProgressBar,
) -> anyhow::Result<()> {
    let step = via.keys_per_request(data);
    loop {
        let first = next.fetch_add(step, Ordering::Relaxed);
        if first >= data.key_count {
            return Ok(());
        }
        let count = step.min(data.key_count - first);
        send_write(&mut link, &bulk_request(data, via, first, count)?).await?;
        bar.inc(count * to_u64(data.value_bytes));
    }
}

fn bulk_request(data: &Dataset, via: BulkMethod, first: u64, count: u64) -> anyhow::Result<Vec<u8>> {
    // Equal keys get equal values, so two clusters loaded with the same options hold the same data.
    let mut random = Random::new(first);
    let mut pairs = (first..first + count).map(|n| (data.key(n), data.random_value(&mut random)));
    match via {
        BulkMethod::Txn => txn_request("set", pairs),
        BulkMethod::Delete => txn_request("delete", (first..first + count).map(|n| (data.key(n), Vec::new()))),
        BulkMethod::Batch => {
            let ops = pairs.map(|(key, value)| BatchOp::Set { key, value, flags: 0 }).collect();
            let batch = BatchRequest { atomic: false, ops };
            Ok(put_request("/v1/batch", &serde_json::to_vec(&batch).context("encode a batch")?))
        }
        BulkMethod::Put => {
            let (key, value) = pairs.next().context("a request has a key")?;
            Ok(put_request(&format!("/v1/kv/{key}"), &value))
        }
    }
}

fn txn_request(verb: &str, keys_and_values: impl Iterator<Item = (String, Vec<u8>)>) -> anyhow::Result<Vec<u8>> {
    let mut ops = Vec::new();
    for (key, value) in keys_and_values {
        ops.push(TxnOp { kv: KvOp { verb: verb.to_owned(), key, value, flags: 0, index: 0, session: String::new() } });
    }
    Ok(put_request("/v1/txn", &serde_json::to_vec(&ops).context("encode a transaction")?))
}

async fn send_write(link: &mut FailoverConnection, request: &[u8]) -> anyhow::Result<()> {
    match link.send_with_retry(request).await.context("load keys")? {
        (200, _) => Ok(()),
        (status, text) => bail!("load keys: status {status}: {text}"),
    }
}
