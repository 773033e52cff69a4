//! Measures how long a query about one service takes while the number of instances of other services grows.
//!
//! `cargo run --release -p konsul-state --example catalog_reads`

use heed::{EnvFlags, EnvOpenOptions};
use konsul_state::{
    CatalogWrite, Check, CheckStatus, Command, CommandTimes, FormCluster, Index, Node, Registration, Service,
    StateError, Store, VERSION_OF_SESSIONS, prepend_times,
};
use std::error::Error;
use std::time::Instant;

/// The number of instances of the queried service.
const INSTANCES: u64 = 100;
const QUERIES: u32 = 2_000;

#[expect(clippy::disallowed_methods, reason = "a measurement, no part of the state machine")]
fn main() -> Result<(), Box<dyn Error>> {
    let dir = tempfile::tempdir()?;
    let mut options = EnvOpenOptions::new().read_txn_without_tls();
    options.map_size(4 << 30).max_dbs(64);
    #[expect(unsafe_code, reason = "heed cannot know that no other process maps the file")]
    // SAFETY: this binary created the directory. No other process or environment maps these files, and they are not read
    // after the machine has stopped.
    let env = unsafe { options.flags(EnvFlags::NO_SYNC).open(dir.path()) }?;
    let store = Store::open(env)?;
    let mut index = 0;
    apply(&store, &mut index, &[Command::Form(FormCluster { cluster_id: [1; 16], version: VERSION_OF_SESSIONS })])?;
    register(&store, &mut index, "web", 0..INSTANCES)?;
    let mut others = 0;
    for wanted in [1_000, 10_000, 100_000] {
        register(&store, &mut index, "other", INSTANCES + others..INSTANCES + wanted)?;
        others = wanted;
        let began = Instant::now();
        for _ in 0..QUERIES {
            query_service(&store)?;
        }
        println!("{others:>7} other instances: {:>6.1} µs", began.elapsed().as_secs_f64() * 1e6 / f64::from(QUERIES));
    }
    Ok(())
}

/// Reads the same rows as `/v1/health/service/web`.
fn query_service(store: &Store) -> Result<(), StateError> {
    let view = store.view()?;
    view.service_index("web")?;
    for instance in view.instances("web")? {
        view.checks_of_instance(instance.node.value.name, "")?;
        view.checks_of_instance(instance.node.value.name, instance.service.value.id)?;
    }
    Ok(())
}

fn register(store: &Store, index: &mut u64, service: &str, hosts: std::ops::Range<u64>) -> Result<(), StateError> {
    let names: Vec<String> = hosts.map(|host| format!("host-{host}")).collect();
    for names in names.chunks(1_000) {
        let check =
            |id, service_id| Check { id, name: id, service_id, status: CheckStatus::Passing, ..Check::default() };
        let command = |name| {
            Command::Catalog(CatalogWrite::Register(Registration {
                node: Node { name, address: "10.0.0.1", ..Node::default() },
                service: Some(Service { id: service, name: service, port: 80, ..Service::default() }),
                checks: vec![check("serfHealth", ""), check("http", service)],
                ..Registration::default()
            }))
        };
        apply(store, index, &names.iter().map(|name| command(name)).collect::<Vec<_>>())?;
    }
    Ok(())
}

fn apply(store: &Store, index: &mut u64, commands: &[Command<'_>]) -> Result<(), StateError> {
    let mut batch = store.batch()?;
    for command in commands {
        *index += 1;
        let mut encoded = Vec::new();
        command.encode(&mut encoded);
        batch.apply(Index::new(*index), &prepend_times(CommandTimes { wall_ms: 1, cluster_ms: *index }, &encoded))?;
    }
    batch.commit().map(drop)
}
