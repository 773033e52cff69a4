//! Resolves host names. The addresses of peers are remembered, so that a cluster and its links do not depend on a name server.
//!
//! An outdated address of a peer does no harm, because the handshake verifies its identity. Any other address may belong to a stranger by
//! now, who would receive a secret path, a token or a backup.

use konsul_api::sync::lock;
use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs as _};
use std::sync::Mutex;
use std::time::Duration;
use tokio::net::lookup_host;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

/// How long a connection waits for newer addresses than the known ones. The system's resolver waits 5 s for a silent name server.
const REFRESH_WAIT: Duration = Duration::from_millis(100);
/// Far more than the servers of all linked clusters.
const NAMES_MAX: usize = 4_096;

static KNOWN_NAMES: Mutex<BTreeMap<String, KnownName>> = Mutex::new(BTreeMap::new());

struct KnownName {
    addresses: Vec<SocketAddr>,
    is_refreshing: bool,
}

/// Returns the addresses that `host:port` has now.
pub(crate) async fn resolve(target: &str) -> io::Result<Vec<SocketAddr>> {
    Ok(lookup_host(target).await?.collect())
}

/// Returns the present or the last known addresses of `host:port`. If this future is dropped, the lookup continues for the next call.
pub(crate) async fn resolve_peer(target: &str) -> io::Result<Vec<SocketAddr>> {
    match target.parse() {
        Ok(address) => Ok(vec![address]),
        Err(_name) => resolve_with(target, |target| Ok(target.to_socket_addrs()?.collect())).await,
    }
}

/// Looks up a name. For a known name, it returns the known addresses if a refresh already runs, or takes longer than `REFRESH_WAIT`.
async fn resolve_with(
    target: &str,
    look_up: impl FnOnce(&str) -> io::Result<Vec<SocketAddr>> + Send + 'static,
) -> io::Result<Vec<SocketAddr>> {
    let mut known_addresses = None;
    if let Some(known) = lock(&KNOWN_NAMES).get_mut(target) {
        if known.is_refreshing {
            return Ok(known.addresses.clone());
        }
        known.is_refreshing = true;
        known_addresses = Some(known.addresses.clone());
    }
    let target = target.to_owned();
    let lookup = spawn_blocking(move || {
        let found = look_up(&target);
        remember(target, found)
    });
    let Some(known_addresses) = known_addresses else { return lookup.await? };
    match timeout(REFRESH_WAIT, lookup).await {
        Ok(looked_up) => looked_up?,
        Err(_elapsed) => Ok(known_addresses),
    }
}

/// Stores the result of a lookup, and returns the addresses. If the lookup has failed, the previously known addresses are kept and
/// returned, if there are any.
fn remember(target: String, found: io::Result<Vec<SocketAddr>>) -> io::Result<Vec<SocketAddr>> {
    let mut names = lock(&KNOWN_NAMES);
    let known = names.remove(&target);
    let addresses = match (found, known) {
        (Ok(addresses), _) => addresses,
        (Err(_), Some(known)) => known.addresses,
        (Err(error), None) => return Err(error),
    };
    if names.len() >= NAMES_MAX {
        names.pop_first();
    }
    names.insert(target, KnownName { addresses: addresses.clone(), is_refreshing: false });
    Ok(addresses)
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt as _;
    use std::sync::mpsc;

    fn addresses(port: u16) -> Vec<SocketAddr> {
        vec![SocketAddr::from(([192, 0, 2, 1], port))]
    }

    fn fail(_: &str) -> io::Result<Vec<SocketAddr>> {
        Err(io::Error::other("no name server"))
    }

    async fn wait_until_resolved_to(target: &str, port: u16) {
        while resolve_with(target, fail).await.ok() != Some(addresses(port)) {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }

    #[tokio::test]
    async fn a_known_name_waits_for_no_silent_name_server_and_follows_its_late_answer() {
        assert!(resolve_with("known:1", fail).await.is_err());
        assert_eq!(resolve_with("known:1", |_| Ok(addresses(1))).await.unwrap(), addresses(1));
        let (answer, answered) = mpsc::channel();
        assert_eq!(resolve_with("known:1", move |_| answered.recv().unwrap()).await.unwrap(), addresses(1));
        assert_eq!(resolve_with("known:1", |_| Ok(addresses(3))).await.unwrap(), addresses(1), "one lookup at a time");
        answer.send(Ok(addresses(2))).unwrap();
        wait_until_resolved_to("known:1", 2).await;
    }

    #[tokio::test]
    async fn only_a_peer_gets_an_address_that_the_resolver_does_not_confirm() {
        // The resolver refuses a name without a port, and asks no name server about it.
        resolve_with("former", |_| Ok(addresses(1))).await.unwrap();
        assert_eq!(resolve_peer("former").await.unwrap(), addresses(1));
        assert!(resolve("former").await.is_err());
    }

    #[tokio::test]
    async fn an_abandoned_lookup_serves_the_next_attempt() {
        let (answer, answered) = mpsc::channel();
        assert!(resolve_with("slow:1", move |_| answered.recv().unwrap()).now_or_never().is_none());
        answer.send(Ok(addresses(1))).unwrap();
        wait_until_resolved_to("slow:1", 1).await;
    }
}
