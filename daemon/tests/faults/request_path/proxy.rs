//! A TCP proxy that can delay data, and forget its connections. It then keeps them open and discards their data, so TCP notices nothing.

use crate::support::net::Net;
use crate::support::wait::retry_on_eintr;
use std::collections::HashMap;
use std::io::{Read as _, Write as _};
use std::net::{IpAddr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::thread;
use std::time::{Duration, Instant};

/// The protocol that the link of an agent names in its handshake, which is not encrypted.
const LINK_PROTOCOL: &[u8] = b"konsul-agent/2";

struct Connection {
    source: IpAddr,
    is_link: bool,
    is_forgotten: Arc<AtomicBool>,
}

/// Accepts connections until it is dropped. Each one ends with the process at either side.
pub(super) struct Proxy {
    pub(super) address: SocketAddr,
    connections: Arc<Mutex<Vec<Connection>>>,
    round_trips: Arc<Mutex<HashMap<IpAddr, Duration>>>,
}

impl Proxy {
    pub(super) fn start(target: SocketAddr) -> Proxy {
        let listener = TcpListener::bind((Net::test_address(), 0)).unwrap();
        let address = listener.local_addr().unwrap();
        let proxy = Proxy { address, connections: Arc::default(), round_trips: Arc::default() };
        let round_trips = Arc::clone(&proxy.round_trips);
        let connections = Arc::downgrade(&proxy.connections);
        thread::spawn(move || {
            while let (Ok((client, from)), Some(connections)) = (listener.accept(), connections.upgrade()) {
                let Ok(server) = TcpStream::connect(target) else { continue };
                let is_forgotten = Arc::new(AtomicBool::new(false));
                let connection = Connection {
                    source: from.ip(),
                    is_link: is_link(&client),
                    is_forgotten: Arc::clone(&is_forgotten),
                };
                connections.lock().unwrap().push(connection);
                for (input, output) in [(client.try_clone().unwrap(), server.try_clone().unwrap()), (server, client)] {
                    let round_trips = Arc::clone(&round_trips);
                    let delay = move || round_trips.lock().unwrap().get(&from.ip()).copied().unwrap_or_default() / 2;
                    relay(input, output, Arc::clone(&is_forgotten), delay);
                }
            }
        });
        proxy
    }

    /// Delays the data of all connections from this address, but not the handshake of TCP.
    pub(super) fn set_round_trip(&self, source: IpAddr, time: Duration) {
        self.round_trips.lock().unwrap().insert(source, time);
    }

    /// Forgets the present connections from this address, and returns their number. `only_links`: spares the heartbeats of an agent, which
    /// would notice the fault for its link.
    pub(super) fn forget(&self, source: IpAddr, only_links: bool) -> usize {
        let connections = self.connections.lock().unwrap();
        let chosen = connections.iter().filter(|known| known.source == source && (known.is_link || !only_links));
        chosen.inspect(|known| known.is_forgotten.store(true, Ordering::Relaxed)).count()
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.connections = Arc::default();
        // Wakes the thread, which then ends.
        drop(TcpStream::connect(self.address));
    }
}

fn is_link(client: &TcpStream) -> bool {
    let mut hello = [0; 4_096];
    let length = retry_on_eintr(|| client.peek(&mut hello)).unwrap_or_default();
    hello[..length].windows(LINK_PROTOCOL.len()).any(|part| part == LINK_PROTOCOL)
}

fn relay(
    mut from: TcpStream,
    mut to: TcpStream,
    is_forgotten: Arc<AtomicBool>,
    delay: impl Fn() -> Duration + Send + 'static,
) {
    to.set_nodelay(true).unwrap();
    let (sender, in_transit) = mpsc::channel();
    thread::spawn(move || {
        let mut buffer = [0; 16 << 10];
        while let Ok(length @ 1..) = retry_on_eintr(|| from.read(&mut buffer)) {
            let arrival = Instant::now() + delay();
            if sender.send((arrival, buffer[..length].to_vec())).is_err() {
                break;
            }
        }
    });
    thread::spawn(move || {
        for (arrival, bytes) in in_transit {
            thread::sleep(arrival.saturating_duration_since(Instant::now()));
            if !is_forgotten.load(Ordering::Relaxed) && to.write_all(&bytes).is_err() {
                break;
            }
        }
        if !is_forgotten.load(Ordering::Relaxed) {
            drop(to.shutdown(Shutdown::Both));
        }
    });
}
