//! Finds the full name of this host, so that its certificate is valid for that name. The standard library does not return the canonical
//! name that `hostname --fqdn` prints, so this looks in the same places: `/etc/hosts`, and then the search domains of the resolver.

use std::convert::Infallible;
use std::fs;
use std::net::ToSocketAddrs as _;
use std::time::Duration;
use tokio::sync::watch;

/// The name servers may not answer yet at a boot, and the domain may change.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(600);

/// Publishes the name whenever a lookup finds one.
pub(super) async fn look_up_periodically(full_name: watch::Sender<Option<String>>) -> Infallible {
    loop {
        if let Ok(Some(found)) = tokio::task::spawn_blocking(look_up).await {
            full_name.send_replace(Some(found));
        }
        tokio::time::sleep(LOOKUP_INTERVAL).await;
    }
}

fn look_up() -> Option<String> {
    // A missing file names nothing.
    let read = |path| fs::read_to_string(path).unwrap_or_default().to_ascii_lowercase();
    // The final dot keeps the resolver from trying the search domains again.
    let resolves = |name: &str| (format!("{name}."), 0).to_socket_addrs().is_ok();
    full_name(read("/proc/sys/kernel/hostname").trim(), &read("/etc/hosts"), &read("/etc/resolv.conf"), resolves)
}

fn full_name(host_name: &str, hosts: &str, resolv_conf: &str, resolves: impl Fn(&str) -> bool) -> Option<String> {
    if host_name.contains('.') {
        return Some(host_name.to_owned());
    }
    let prefix = format!("{host_name}.");
    if let Some(words) = lines_of_words(hosts).find(|words| words.contains(&host_name)) {
        return words.into_iter().skip(1).find(|name| name.starts_with(&prefix)).map(str::to_owned);
    }
    let search =
        lines_of_words(resolv_conf).filter(|words| matches!(words.first(), Some(&("search" | "domain")))).last()?;
    let domains = search.into_iter().skip(1).map(|domain| domain.trim_end_matches('.'));
    domains.filter(|domain| !domain.is_empty()).map(|domain| format!("{prefix}{domain}")).find(|name| resolves(name))
}

fn lines_of_words(text: &str) -> impl Iterator<Item = Vec<&str>> {
    text.lines().map(|line| line.split('#').next().unwrap_or_default().split_whitespace().collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_full_name_comes_from_the_host_name_the_hosts_file_or_a_search_domain() {
        let search = "nameserver 10.0.0.53\nsearch other.example dns.example.\n";
        for (host_name, hosts, resolv_conf, expected) in [
            ("n1.example.net", "", search, Some("n1.example.net")),
            ("n1", "127.0.0.1 localhost\n127.0.1.1 n1.example.net n1", search, Some("n1.example.net")),
            ("n1", "127.0.0.1 localhost.localdomain n1 # n1.example.net", search, None),
            ("n1", "10.0.0.9 n1.other.example", search, Some("n1.dns.example")),
            ("n1", "", "search .", None),
            ("n1", "", "", None),
        ] {
            let found = full_name(host_name, hosts, resolv_conf, |name| name == "n1.dns.example");
            assert_eq!(found.as_deref(), expected, "{hosts}");
        }
    }
}
