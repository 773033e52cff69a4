//! A store that rejects requests, closes connections and answers late, while the log is written to it.

use super::{BUCKET_URL, Bucket};
use crate::support::ctl::konsulctl;
use crate::support::wait::ensure;
use crate::support::wait_until;
use base64::{Engine as _, engine::general_purpose::STANDARD};
use konsul_api::archive::ArchiveInfo;
use serde_json::Value;
use std::io::{Read, Write, copy};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::thread::{sleep, spawn};
use std::time::{Duration, Instant};

/// The duration of the outage in seconds.
const OUTAGE: &str = "KONSUL_TEST_OUTAGE_S";

const STORE_OK: u8 = 0;
const STORE_BUSY: u8 = 1;
const STORE_DOWN: u8 = 2;
const STORE_SLOW: u8 = 3;
/// Deletions get no response. The first one changes the state to the next.
const STORE_HOLDS_DELETES: u8 = 4;
const STORE_HAS_HELD_A_DELETE: u8 = 5;

/// A proxy between the program and the store.
struct FaultyProxy {
    address: SocketAddr,
    state: Arc<AtomicU8>,
}

impl FaultyProxy {
    fn start(endpoint: &str) -> FaultyProxy {
        let store: SocketAddr = endpoint.trim_start_matches("http://").trim_end_matches('/').parse().unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let (address, state) = (listener.local_addr().unwrap(), Arc::new(AtomicU8::new(STORE_OK)));
        let shared = Arc::clone(&state);
        spawn(move || {
            for client in listener.incoming() {
                let (client, state) = (client.unwrap(), Arc::clone(&shared));
                spawn(move || serve(client, store, &state));
            }
        });
        FaultyProxy { address, state }
    }
}

fn serve(mut client: TcpStream, store: SocketAddr, state: &AtomicU8) {
    match state.load(Ordering::SeqCst) {
        STORE_DOWN => return,
        STORE_BUSY => {
            let mut some = [0; 4096];
            drop(client.read(&mut some));
            let response = "HTTP/1.1 503 Slow Down\r\nContent-Length: 0\r\nConnection: close\r\n\r\n";
            drop(client.write_all(response.as_bytes()));
            return;
        }
        STORE_SLOW => sleep(Duration::from_secs(3)),
        STORE_HOLDS_DELETES | STORE_HAS_HELD_A_DELETE => {
            let mut first = [0];
            if client.peek(&mut first).is_ok() && first == *b"D" {
                state.store(STORE_HAS_HELD_A_DELETE, Ordering::SeqCst);
                drop(copy(&mut client, &mut std::io::sink()));
                return;
            }
        }
        _ => {}
    }
    let Ok(mut server) = TcpStream::connect(store) else { return };
    let (mut from_client, mut to_server) = (client.try_clone().unwrap(), server.try_clone().unwrap());
    let up = spawn(move || {
        drop(copy(&mut from_client, &mut to_server));
        drop(to_server.shutdown(Shutdown::Write));
    });
    drop(copy(&mut server, &mut client));
    drop(client.shutdown(Shutdown::Both));
    up.join().unwrap();
}

struct KillOnDrop(Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        drop(self.0.kill());
        drop(self.0.wait());
    }
}

fn start_archiver(bucket: &Bucket, proxy: &FaultyProxy, every: &str) -> KillOnDrop {
    let mut follow = Command::new(konsulctl());
    follow.current_dir(&bucket.cluster.dir).args(["snapshot", "follow", "--every", every, "--to", BUCKET_URL]);
    follow
        .env("KONSUL_HTTP_ADDR", crate::support::konsulctl::admin_socket(&bucket.cluster.nodes[0]))
        .env("AWS_ENDPOINT_URL", format!("http://{}", proxy.address));
    follow.env("AWS_SHARED_CREDENTIALS_FILE", "keys").env_remove("AWS_ACCESS_KEY_ID").stdin(Stdio::null());
    KillOnDrop(follow.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap())
}

/// Writes a key, and waits until the bucket has that entry.
fn write_until_archived(bucket: &mut Bucket) {
    let node = &bucket.cluster.nodes[0];
    assert!(node.client().put("count", "", b"").unwrap().is_true());
    let index = node.get("/v1/kv/count").unwrap().json::<Value>()[0]["ModifyIndex"].as_u64();
    wait_until("the write is in the bucket", || {
        let last = |name: &String| name.split_once("/log/")?.1.split('-').nth(1)?.parse::<u64>().ok();
        let archived = bucket.objects().keys().filter_map(last).max();
        ensure(archived >= index, format!("{archived:?} of {index:?}"))
    });
}

#[test]
fn new_segments_arrive_while_the_deletion_of_bundled_ones_hangs() {
    let mut bucket = Bucket::start();
    let proxy = FaultyProxy::start(&bucket.moto.startup_info.endpoint);
    proxy.state.store(STORE_HOLDS_DELETES, Ordering::SeqCst);
    let _follow = start_archiver(&bucket, &proxy, "1ms");
    wait_until("the first archive", || ensure(!bucket.objects().is_empty(), String::new()));
    // The first bundle is due after about 900 segments.
    for round in 0.. {
        if proxy.state.load(Ordering::SeqCst) == STORE_HAS_HELD_A_DELETE {
            break;
        }
        assert!(round < 200, "no segment was deleted");
        for _ in 0..50 {
            assert!(bucket.cluster.nodes[0].client().put("count", "", b"").unwrap().is_true());
            sleep(Duration::from_millis(20));
        }
        write_until_archived(&mut bucket);
    }
    write_until_archived(&mut bucket);
}

#[test]
fn the_archived_log_is_complete_after_an_outage_of_the_object_store() {
    let mut bucket = Bucket::start();
    let line = FaultyProxy::start(&bucket.moto.startup_info.endpoint);
    let _follow = start_archiver(&bucket, &line, "1s");
    wait_until("the first archive", || ensure(!bucket.objects().is_empty(), String::new()));

    let node = &bucket.cluster.nodes[0];
    let time = std::env::var(OUTAGE).map_or(6, |text| text.parse().unwrap());
    let (began, mut number, mut client) = (Instant::now(), 0u64, node.client());
    while began.elapsed() < Duration::from_secs(time) {
        let state = [STORE_BUSY, STORE_DOWN, STORE_SLOW][usize::try_from(began.elapsed().as_secs() / 2 % 3).unwrap()];
        line.state.store(state, Ordering::SeqCst);
        number += 1;
        assert!(client.put("count", "", number.to_string().as_bytes()).unwrap().is_true());
        sleep(Duration::from_millis(5));
    }
    line.state.store(STORE_OK, Ordering::SeqCst);
    let reply = client.get("/v1/cluster/archive").unwrap();
    let last = serde_json::from_str::<ArchiveInfo>(reply.header("X-Konsul-Archive").unwrap()).unwrap().index;
    wait_until("the log is in the bucket", || {
        let kept = bucket
            .objects()
            .keys()
            .filter_map(|name| name.split_once("/log/")?.1.split('-').nth(1)?.parse::<u64>().ok())
            .max();
        ensure(kept.is_some_and(|kept| kept >= last), format!("{kept:?} of {last}"))
    });
    let found: Value =
        bucket.ctl(&bucket.cluster.nodes[0], &format!("snapshot get {BUCKET_URL} count --at-index {last}"));
    assert_eq!(found["count"][0], STANDARD.encode(number.to_string()));
}
