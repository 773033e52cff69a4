//! Losses: what stays behind in a move, or differs between the two systems. The operator accepts them by kind.

use clap::ValueEnum;
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

/// A record has a limited size, so its lists are cut.
const STORED_LINES_MAX: usize = 200;
const LINE_BYTES_MAX: usize = 400;
/// The hosts that one line names.
const HOSTS_PER_LINE_MAX: usize = 5;

/// One risk that the operator can accept.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum LossKind {
    /// The service mesh
    Mesh,
    /// Other datacenters
    Datacenters,
    /// Namespaces, partitions and network segments
    Partitions,
    /// Dashboards and alerts that use Consul's metrics
    Telemetry,
    /// The CA, versions or ciphers that clients of HTTPS see
    Tls,
    /// Renewals of a certificate that Konsul has to copy
    Renewals,
    /// Watches whose handlers no longer run
    Watches,
    /// Checks that run differently, or not at all
    Checks,
    /// Units of systemd that cannot run without Consul's
    Units,
    /// DNS for names outside of the domain
    Recursors,
    /// The TTL or the number of DNS records
    DnsRecords,
    /// Clients of a Unix socket
    Sockets,
    /// Additional headers of responses
    Headers,
    /// Requests that Consul blocks or limits, and Konsul accepts
    Restrictions,
    /// The token that controls an agent without servers
    RecoveryToken,
    /// Reads of the catalog while there is no leader
    StaleReads,
    /// Changed files that take effect without a reload
    AutoReload,
    /// The automatic removal of failed hosts
    FailedHosts,
    /// Servers without a vote
    Voters,
    /// `consul exec`
    Exec,
    /// A custom path or custom files for the web UI
    Ui,
    /// Settings that Konsul does not know
    UnknownSettings,
    /// Keys that cannot be copied
    Keys,
    /// Sessions and their locks
    Sessions,
    /// Sessions with a TTL that began after the switch. Their holders notice the end in time, so this kind needs no consent
    #[value(hide = true)]
    NewSessions,
    /// Hosts, services, checks and prepared queries
    Catalog,
    /// Tokens, policies, roles and auth methods
    Acl,
    /// DNS queries that the two systems answer differently
    DnsAnswers,
    /// Reads over HTTP to which the two systems respond differently
    Responses,
    /// Permissions that a client has in only one of the two systems
    Permissions,
    /// Requests whose responses could not be compared
    NotCompared,
    /// Losses that a host with another version of Konsul has found
    #[serde(other)]
    Other,
}

impl LossKind {
    pub(super) fn needs_consent(self) -> bool {
        self != Self::NewSessions
    }
}

impl fmt::Display for LossKind {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.to_possible_value().ok_or(fmt::Error)?.get_name())
    }
}

/// Descriptions of losses by kind, each with the hosts that have it. A loss of the cluster has no hosts.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "StoredLosses", into = "StoredLosses")]
pub(crate) struct Losses(BTreeMap<LossKind, BTreeMap<String, BTreeSet<String>>>);

/// Two lists of equal length, of which a record of 0.4.0 has only the first.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct StoredLosses {
    losses: Vec<String>,
    loss_kinds: Vec<LossKind>,
}

impl From<StoredLosses> for Losses {
    fn from(stored: StoredLosses) -> Self {
        let kinds = stored.loss_kinds.into_iter().chain(std::iter::repeat(LossKind::Other));
        kinds.zip(stored.losses).collect()
    }
}

impl From<Losses> for StoredLosses {
    fn from(all: Losses) -> Self {
        let loss_kinds = all.0.iter().flat_map(|(kind, texts)| std::iter::repeat_n(*kind, texts.len())).collect();
        Self { losses: all.lines(), loss_kinds }
    }
}

impl FromIterator<(LossKind, String)> for Losses {
    fn from_iter<I: IntoIterator<Item = (LossKind, String)>>(items: I) -> Self {
        let mut all = Self::default();
        for (kind, text) in items {
            all.add(kind, [text]);
        }
        all
    }
}

impl Losses {
    pub(crate) fn with_kind(kind: LossKind, texts: impl IntoIterator<Item = String>) -> Self {
        texts.into_iter().map(|text| (kind, text)).collect()
    }

    pub(crate) fn add(&mut self, kind: LossKind, texts: impl IntoIterator<Item = String>) {
        for text in texts {
            self.0.entry(kind).or_default().entry(text).or_default();
        }
    }

    pub(crate) fn merge(&mut self, other: &Self) {
        for kind in other.kinds() {
            self.add(kind, other.lines_of(kind));
        }
    }

    /// Adds the losses of one host. Equal losses of several hosts share a line.
    pub(crate) fn merge_host(&mut self, host: &str, of_host: &Self) {
        for kind in of_host.kinds() {
            for text in of_host.lines_of(kind) {
                self.0.entry(kind).or_default().entry(text).or_default().insert(host.to_owned());
            }
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn kinds(&self) -> impl Iterator<Item = LossKind> {
        self.0.keys().copied()
    }

    pub(crate) fn lines(&self) -> Vec<String> {
        self.kinds().flat_map(|kind| self.lines_of(kind)).collect()
    }

    fn lines_of(&self, kind: LossKind) -> Vec<String> {
        self.0.get(&kind).into_iter().flatten().map(|(text, hosts)| line_with_hosts(text, hosts)).collect()
    }

    /// Returns the lines by kind, for `--json`.
    pub(crate) fn lines_by_kind(&self) -> BTreeMap<LossKind, Vec<String>> {
        self.kinds().map(|kind| (kind, self.lines_of(kind))).collect()
    }

    /// Returns what a record can hold. Every kind remains, so that none is accepted unseen.
    pub(crate) fn truncated_for_storage(&self) -> Self {
        let mut kept = Self::default();
        for (kind, lines) in self.lines_by_kind() {
            let lines_max = STORED_LINES_MAX / self.0.len();
            kept.add(kind, lines.iter().take(lines_max).map(|line| shortened(line)));
            if lines.len() > lines_max {
                kept.add(kind, [format!("… and {} more", lines.len() - lines_max)]);
            }
        }
        kept
    }

    /// Returns the option that accepts these kinds, and no others.
    pub(crate) fn accept_losses_argument(&self) -> String {
        let kinds = self.kinds().filter(|kind| kind.needs_consent());
        format!("--accept-losses={}", kinds.map(|kind| kind.to_string()).collect::<Vec<_>>().join(","))
    }
}

fn line_with_hosts(text: &str, hosts: &BTreeSet<String>) -> String {
    let names = hosts.iter().take(HOSTS_PER_LINE_MAX).map(String::as_str).collect::<Vec<_>>().join(", ");
    match hosts.len() {
        0 => text.to_owned(),
        1..=HOSTS_PER_LINE_MAX => format!("on {names}, {text}"),
        count => format!("on {names} and {} more, {text}", count - HOSTS_PER_LINE_MAX),
    }
}

/// Keeps the characters that begin within [`LINE_BYTES_MAX`].
fn shortened(line: &str) -> String {
    line.char_indices().take_while(|(start, _)| *start < LINE_BYTES_MAX).map(|(_, character)| character).collect()
}

/// Writes an indented list, with a heading for each kind.
impl fmt::Display for Losses {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let group = |kind| format!("  {kind}:\n    {}", self.lines_of(kind).join("\n    "));
        formatter.write_str(&self.kinds().map(group).collect::<Vec<_>>().join("\n"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn equal_losses_of_several_hosts_are_reported_in_one_line() {
        let mut all = Losses::with_kind(LossKind::Keys, ["key a".to_owned()]);
        (1..=7)
            .for_each(|n| all.merge_host(&format!("n{n}"), &Losses::with_kind(LossKind::Mesh, ["connect".to_owned()])));
        assert_eq!(all.to_string(), "  mesh:\n    on n1, n2, n3, n4, n5 and 2 more, connect\n  keys:\n    key a");
        assert_eq!(all.accept_losses_argument(), "--accept-losses=mesh,keys");
    }

    #[test]
    fn truncating_many_losses_of_one_kind_keeps_the_losses_of_other_kinds() {
        let mut all = Losses::with_kind(LossKind::Mesh, (0..1000).map(|n| format!("{n}{}", "ä".repeat(1000))));
        all.add(LossKind::Acl, ["token".to_owned()]);
        assert_eq!(all.truncated_for_storage().lines()[100..], ["… and 900 more", "token"]);
        assert!(json!(all.truncated_for_storage()).to_string().len() < 64 << 10);
    }

    #[test]
    fn losses_of_other_versions_are_read() {
        let stored = json!({ "losses": ["a", "b", "c"], "loss_kinds": ["keys", "future"] });
        let read: Losses = serde_json::from_value(stored).unwrap();
        assert_eq!(json!(read), json!({ "losses": ["a", "b", "c"], "loss_kinds": ["keys", "other", "other"] }));
    }
}
