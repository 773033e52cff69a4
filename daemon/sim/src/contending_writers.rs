//! Clients that write the same keys at the same time. As in konsuld, their node combines the commands in one group.

use crate::clients::Clients;
use crate::event::Event;
use crate::lock_clients::{has_stopped, propose_encoded};
use crate::mutant::Mutant;
use crate::types::sleep;
use futures_util::future::join_all;
use konsul_state::{Command, KvWrite, Outcome, TxnOp, TxnResult, divide_group};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use std::sync::atomic::Ordering;
use std::time::Duration;

const CONTENDED_KEYS: [&[u8]; 2] = [b"rivals/a", b"rivals/b"];
const GROUP_COMMANDS: usize = 4;

/// Writes until the clients are stopped. Each write has a unique number.
pub(crate) async fn run(clients: Clients, seed: u64) {
    clients.running_count.fetch_add(1, Ordering::SeqCst);
    let mut rng = StdRng::seed_from_u64(seed);
    let mut number = 0;
    while !has_stopped(&clients) {
        sleep(Duration::from_millis(rng.random_range(5..80))).await;
        let commands: [Vec<u8>; GROUP_COMMANDS] = std::array::from_fn(|_| {
            number += 1;
            let set = KvWrite::Set {
                key: CONTENDED_KEYS[rng.random_range(0..CONTENDED_KEYS.len())],
                value: b"",
                flags: number,
            };
            let mut command = Vec::new();
            Command::Txn(vec![TxnOp::Write(set)]).encode(&mut command);
            command
        });
        let mut group = Vec::new();
        Command::Group(commands.iter().map(Vec::as_slice).collect()).encode(&mut group);
        let entries = match divide_group(&group) {
            Some(parts) if clients.cluster.mutant != Mutant::SharesIndexes => {
                parts.into_iter().map(|part| part.command).collect()
            }
            _ => vec![group],
        };
        for outcome in join_all(entries.iter().map(|entry| propose_encoded(&clients, entry))).await {
            match outcome {
                Some(Outcome::Group(each)) => each.iter().for_each(|outcome| record_written_indexes(&clients, outcome)),
                Some(outcome) => record_written_indexes(&clients, &outcome),
                None => {}
            }
        }
    }
    clients.running_count.fetch_sub(1, Ordering::SeqCst);
}

/// Reports the indexes in the response.
fn record_written_indexes(clients: &Clients, outcome: &Outcome) {
    let Outcome::Txn(Ok(results)) = outcome else { return };
    for result in results {
        if let TxnResult::Key(entry) = result {
            let key = String::from_utf8_lossy(&entry.key).into_owned();
            clients.cluster.oracle.record(Event::RowWritten { key, index: entry.modify_index, number: entry.flags });
        }
    }
}
