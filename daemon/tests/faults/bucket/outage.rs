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
                let (client, state) = (client.unwrap(), shared.load(Ordering::SeqCst));
                spawn(move || serve(client, store, state));
            }
        });
        FaultyProxy { address, state }
    }
}

fn serve(mut client: TcpStream, store: SocketAddr, state: u8) {
    match state {
        STORE_DOWN => return,
        STORE_BUSY => {
            let mut some = [0; 4096];
            drop(client.read(&mut some));
            let response = "HTTP/1.1 503 Slow Down\r\nContent-Length: 0\r\nConnection: close\r\n\r\n";
            drop(client.write_all(response.as_bytes()));
            return;
        }
        STORE_SLOW => sleep(Duration::from_secs(3)),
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

#[test]
fn the_archived_log_is_complete_after_an_outage_of_the_object_store() {
    let mut bucket = Bucket::start();
    let line = FaultyProxy::start(&bucket.moto.startup_info.endpoint);
    let node = &bucket.cluster.nodes[0];
    let mut follow = Command::new(konsulctl());
    follow.current_dir(&bucket.cluster.dir).args(["snapshot", "follow", "--every", "1s", "--to", BUCKET_URL]);
    follow
        .env("KONSUL_HTTP_ADDR", crate::support::konsulctl::admin_socket(node))
        .env("AWS_ENDPOINT_URL", format!("http://{}", line.address));
    follow.env("AWS_SHARED_CREDENTIALS_FILE", "keys").env_remove("AWS_ACCESS_KEY_ID").stdin(Stdio::null());
    let _follow = KillOnDrop(follow.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap());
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
