//! Parses the value of a single key according to its kind.

use crate::checks::ScriptChecks;
use crate::cluster::catalog_address::AddressSelector;
use crate::http::NonLeaderWrites;
use ipnet::IpNet;
use konsul_api::time_span;
use konsul_net::WebProxy;
use konsul_replication::raft::Consistency;
use konsul_replication::telemetry::{LogFilter, LogFormat};
use konsul_replication::tls::{TlsVersion, is_node_name};
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use super::raw::{LocatedValue, RawValue};
use super::{FounderPolicy, StaticPeer, Timing, TlsMode, listen};

/// The kind of value that a key accepts.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Kind {
    /// A text that this function accepts, and a description of such texts.
    Text(fn(&str) -> bool, &'static str),
    /// A list of such texts.
    Texts(fn(&str) -> bool, &'static str),
    Path,
    Count {
        min: u64,
        max: u64,
    },
    /// A size such as `64MiB`, or a number of bytes.
    Bytes {
        min: u64,
        max: u64,
    },
    /// A duration such as `10s`, `250ms` or `1h 30min`.
    Duration {
        min_ms: u64,
        max_ms: u64,
    },
    /// An address to listen on, in the notations of [`super::listen`]. The given address supplies a missing part.
    Address(SocketAddr),
    /// A list of addresses to listen on, with at least one.
    Addresses(SocketAddr),
    /// A list of addresses to listen on, which may be empty.
    AddressesOrNone(SocketAddr),
    Choice(&'static [&'static str]),
    /// A list of some of these words.
    Choices(&'static [&'static str]),
    /// A list of networks such as `10.0.0.0/8`, or of single addresses.
    Networks,
    /// A DNS server as `ip` or `ip:port`.
    DnsServer,
    /// A list of such servers.
    DnsServers,
    /// A list of `name=value`.
    NameValuePairs,
    /// A number from 0 to 1.
    Ratio,
    /// `true` or `false`.
    Flag,
    /// A filter of log levels.
    LogFilter,
    RaftTiming,
    Peers,
}

/// The parsed value of a key.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum Value {
    Text(String),
    Texts(Vec<String>),
    Networks(Vec<IpNet>),
    Path(PathBuf),
    Number(u64),
    Ratio(f64),
    Flag(bool),
    Duration(Duration),
    Address(SocketAddr),
    Addresses(Vec<SocketAddr>),
    Filter(LogFilter),
    Timing(Timing),
    Peers(Vec<StaticPeer>),
}

/// A type of settings.
pub(super) trait SettingType: Sized {
    /// Whether every key of this type has a default.
    const HAS_DEFAULT: bool = true;
    /// The valid words, if the type is a choice.
    const WORDS: &'static [&'static str] = &[];

    /// Returns `None` if values of this type are different, or if a value is missing.
    fn of(value: Option<&Value>) -> Option<Self>;
}

impl<T: SettingType> SettingType for Option<T> {
    const HAS_DEFAULT: bool = false;

    fn of(value: Option<&Value>) -> Option<Option<T>> {
        if value.is_none() { Some(None) } else { T::of(value).map(Some) }
    }
}

macro_rules! types {
    ($($type:ty: $variant:ident,)*) => {$(
        impl SettingType for $type {
            fn of(value: Option<&Value>) -> Option<$type> {
                if let Some(Value::$variant(found)) = value { found.clone().try_into().ok() } else { None }
            }
        }
    )*};
}

types! {
    String: Text,
    Vec<String>: Texts,
    Vec<IpNet>: Networks,
    PathBuf: Path,
    u64: Number,
    usize: Number,
    u32: Number,
    u16: Number,
    f64: Ratio,
    bool: Flag,
    Duration: Duration,
    SocketAddr: Address,
    Vec<SocketAddr>: Addresses,
    LogFilter: Filter,
    Timing: Timing,
    Vec<StaticPeer>: Peers,
}

impl SettingType for AddressSelector {
    fn of(value: Option<&Value>) -> Option<AddressSelector> {
        AddressSelector::parse(&String::of(value)?)
    }
}

macro_rules! choices {
    ($($type:ident: $($word:literal => $variant:ident),*;)*) => {$(
        impl SettingType for $type {
            const WORDS: &'static [&'static str] = &[$($word),*];

            fn of(value: Option<&Value>) -> Option<$type> {
                match String::of(value)?.as_str() {
                    $($word => Some($type::$variant),)*
                    _ => None,
                }
            }
        }
    )*};
}

choices! {
    TlsMode: "required" => Required, "permissive" => Permissive, "off" => Off;
    TlsVersion: "1.2" => V1_2, "1.3" => V1_3;
    FounderPolicy: "auto" => Auto, "init" => Init, "never" => Never, "preferred" => Preferred;
    NonLeaderWrites: "forward" => Forward, "redirect" => Redirect, "reject" => Reject;
    Consistency: "stale" => Stale, "leader" => Leader, "strong" => Strong;
    ScriptChecks: "off" => Off, "files" => Files, "all" => All;
    LogFormat: "auto" => Auto, "journal" => Journal, "json" => Json, "text" => Text;
}

/// An invalid value, and its line if that differs from the line of the key.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct BadValue {
    pub(super) line: Option<usize>,
    pub(super) message: String,
}

impl BadValue {
    fn new(text: impl Into<String>) -> BadValue {
        BadValue { line: None, message: text.into() }
    }

    fn on_line(line: usize, text: impl Into<String>) -> BadValue {
        BadValue { line: Some(line), message: text.into() }
    }
}

impl Kind {
    pub(super) const NODE_NAME: Kind =
        Kind::Text(is_node_name, "a name of at most 63 letters, digits, `-`, `_` and `.`");
    pub(super) const HOST_ADDRESS: Kind = Kind::Text(
        |text| AddressSelector::parse(text).is_some(),
        "an IP address, an interface or a network, like \"10.0.0.7\", \"eth1\" or \"10.0.0.0/8\"",
    );
    /// An address to connect to.
    pub(super) const HOST_PORT: Kind = Kind::Text(is_host_port, "host:port, like \"n1.example.net:8300\"");
    pub(super) const HOST_PORTS: Kind =
        Kind::Texts(is_host_port, "a list of host:port, like [\"n1.example.net:8300\"]");
    pub(super) const URL: Kind = Kind::Text(is_url, "a URL without a path, like \"http://n1.example.net:8500\"");
    pub(super) const PROXY_URL: Kind = Kind::Text(
        |url| WebProxy::new(url, url, "").is_ok(),
        "the URL of a web proxy, like \"http://proxy.example.net:3128\"",
    );
    pub(super) const PROXY_EXCEPTIONS: Kind =
        Kind::Texts(is_short_printable_text, "a list of domains, addresses and networks, like [\"example.net\"]");
    pub(super) const DOMAIN: Kind = Kind::Text(is_domain, "a DNS name, like \"example.net\"");
    pub(super) const HOST_NAMES: Kind =
        Kind::Texts(|name| name == "*" || is_domain(name), "a list of host names, like [\"konsul.example.net\"]");
    /// For names that other systems define.
    pub(super) const PRINTABLE_TEXT: Kind =
        Kind::Text(is_short_printable_text, "a text of at most 256 printable characters");

    pub(crate) fn describe_expected(self) -> String {
        match self {
            Kind::Text(_, expected) | Kind::Texts(_, expected) => expected.into(),
            Kind::Path => "an absolute path".into(),
            Kind::Count { min, max } => format!("a whole number from {min} to {max}"),
            Kind::Bytes { min, max } => format!("a size from {} to {}, like \"64MiB\"", format_size(min), format_size(max)),
            Kind::Duration { min_ms, max_ms } => format!("a duration from {} to {}, like \"10s\"", format_duration(min_ms), format_duration(max_ms)),
            Kind::Address(_) => "an address to listen on, like \"0.0.0.0:8300\"".into(),
            Kind::Addresses(_) => "a list of addresses to listen on, like [\"127.0.0.1:8500\"]".into(),
            Kind::AddressesOrNone(usual) => format!("a list of addresses to listen on, like [\"{usual}\"], or []"),
            Kind::Choice(choices) => format!("one of {}", choices.join(", ")),
            Kind::Choices(choices) => format!("a list of some of {}", choices.join(", ")),
            Kind::Networks => "a list of networks or addresses, like [\"10.0.0.0/8\"]".into(),
            Kind::DnsServer => "the address of a DNS server, like \"10.0.0.2\" or \"10.0.0.2:53\"".into(),
            Kind::DnsServers => "a list of addresses of DNS servers, like [\"10.0.0.2\", \"10.0.0.3:53\"]".into(),
            Kind::NameValuePairs => "a list of at most 64 texts, like [\"rack=r1\"]; names of at most 128 letters, digits, `-` and `_` that do not begin with `consul-`, values of at most 512 characters".into(),
            Kind::Ratio => "a number from 0 to 1, like 0.1".into(),
            Kind::Flag => "true or false".into(),
            Kind::LogFilter => "a log level: off, error, warn, info, debug, trace, or `part=level`".into(),
            Kind::RaftTiming => "\"lan\", \"wan\" or { heartbeat_ms, election_ms_min, election_ms_max }".into(),
            Kind::Peers => "a list of { id, name, rpc } or of \"ID=NAME@HOST:PORT\"".into(),
        }
    }

    /// Parses a value for a key of this kind. An arm that returns has an error message of its own; `None` gets the general one at the end.
    pub(super) fn parse_value(self, raw: &RawValue) -> Result<Value, BadValue> {
        let value = match (self, raw) {
            (Kind::Text(fits, _), RawValue::Text(text)) if fits(text) => Some(Value::Text(text.clone())),
            (Kind::Texts(fits, _), RawValue::List(items)) => return parse_text_list(items, self, fits),
            (Kind::Path, RawValue::Text(text)) if is_valid_absolute_path(text) => Some(Value::Path(text.into())),
            (Kind::Count { min, max }, RawValue::Number(number)) => number_in_range(*number, min, max),
            (Kind::Bytes { min, max }, RawValue::Number(number)) => number_in_range(*number, min, max),
            (Kind::Bytes { min, max }, RawValue::Text(text)) => {
                parse_size_bytes(text).and_then(|bytes| number_in_range(bytes, min, max))
            }
            (Kind::Duration { min_ms, max_ms }, RawValue::Text(text)) => time_span::parse(text)
                .and_then(rounded_up_to_millis)
                .filter(|ms| (min_ms..=max_ms).contains(ms))
                .map(|ms| Value::Duration(Duration::from_millis(ms))),
            (Kind::Path, RawValue::Text(text)) if text.starts_with('~') => {
                let why = "`~` is not replaced here; write the whole path";
                return Err(BadValue::new(format!("is {}; {why}", raw.describe())));
            }
            (Kind::Address(usual), RawValue::Text(text)) => listen::parse_address(text, usual).map(Value::Address),
            (Kind::AddressesOrNone(_), RawValue::List(items)) if items.is_empty() => Some(Value::Addresses(Vec::new())),
            (Kind::Addresses(usual) | Kind::AddressesOrNone(usual), RawValue::List(items)) => {
                return parse_addresses(items, usual);
            }
            (Kind::Choice(choices), RawValue::Text(text)) if choices.contains(&text.as_str()) => {
                Some(Value::Text(text.clone()))
            }
            (Kind::Choices(choices), RawValue::List(items)) => {
                return parse_text_list(items, self, |text| choices.contains(&text));
            }
            (Kind::Networks, RawValue::List(items)) => {
                return items.iter().map(parse_network).collect::<Result<_, _>>().map(Value::Networks);
            }
            (Kind::DnsServer, RawValue::Text(text)) => parse_dns_server(text).map(Value::Address),
            (Kind::DnsServers, RawValue::List(items)) => {
                return parse_list(items, Kind::DnsServer, parse_dns_server).map(Value::Addresses);
            }
            (Kind::NameValuePairs, RawValue::List(items)) if items.len() <= 64 => {
                return parse_text_list(items, self, is_valid_meta_pair);
            }
            (Kind::Ratio, RawValue::Fraction(text)) => parse_ratio(text),
            (Kind::Ratio, RawValue::Number(number)) => parse_ratio(&number.to_string()),
            (Kind::Flag, RawValue::Flag(flag)) => Some(Value::Flag(*flag)),
            (Kind::LogFilter, RawValue::Text(text)) => text.parse().ok().map(Value::Filter),
            (Kind::RaftTiming, raw) => return parse_raft_timing(raw).map(Value::Timing),
            (Kind::Peers, RawValue::List(items)) => {
                return items.iter().map(parse_peer).collect::<Result<_, _>>().map(Value::Peers);
            }
            (_, _) => None,
        };
        value.ok_or_else(|| BadValue::new(format!("is {}, expected {}", raw.describe(), self.describe_expected())))
    }

    fn is_list(self) -> bool {
        matches!(self, Kind::Texts(..) | Kind::Choices(_) | Kind::Networks | Kind::NameValuePairs | Kind::Peers)
            || matches!(self, Kind::Addresses(_) | Kind::AddressesOrNone(_) | Kind::DnsServers)
    }

    /// Converts the text of a variable or a flag. Lists and tables are written in TOML as in the file, or in shorter forms.
    pub(super) fn parse_env_or_flag_text(self, text: &str) -> Result<RawValue, BadValue> {
        if (self.is_list() || matches!(self, Kind::RaftTiming)) && is_toml_list_or_table(text) {
            return super::raw::parse_toml_value(text).map_err(BadValue::new);
        }
        if self.is_list() {
            let items = text.split(',').map(str::trim).filter(|item| !item.is_empty());
            let items = items.map(|item| LocatedValue { line: 1, raw: RawValue::Text(item.into()) });
            return Ok(RawValue::List(items.collect()));
        }
        let typed = match self {
            Kind::Count { .. } | Kind::Bytes { .. } => text.parse().ok().map(RawValue::Number),
            Kind::Ratio if parse_ratio(text).is_some() => Some(RawValue::Fraction(text.into())),
            Kind::Flag => text.parse().ok().map(RawValue::Flag),
            Kind::Path => Some(RawValue::Text(absolute_path(text))),
            _ => None,
        };
        // Any other text is passed on unchanged, to be parsed or refused like a string in the file.
        Ok(typed.unwrap_or_else(|| RawValue::Text(text.into())))
    }
}

/// Returns whether this is a TOML list or table, and not an IPv6 address such as `[::1]:8500`.
fn is_toml_list_or_table(text: &str) -> bool {
    let inside = text.strip_prefix('[').map(str::trim_start);
    text.starts_with('{')
        || inside.is_some_and(|inside| inside.is_empty() || inside.starts_with(['"', '\'', ']', '{', '#']))
}

fn number_in_range(number: u64, min: u64, max: u64) -> Option<Value> {
    (min..=max).contains(&number).then_some(Value::Number(number))
}

fn parse_ratio(text: &str) -> Option<Value> {
    let number: f64 = text.replace('_', "").parse().ok()?;
    (0.0..=1.0).contains(&number).then_some(Value::Ratio(number))
}

/// Returns whether this is a valid absolute path. Control characters are refused, because paths are written to systemd units and
/// messages, where a line break would start a new line.
fn is_valid_absolute_path(text: &str) -> bool {
    text.starts_with('/') && !text.chars().any(char::is_control)
}

/// Makes a path from the command line absolute, relative to the working directory. `~` is kept, and refused later: the shell
/// expands it only at the beginning of a word, and a directory called `~` would be unexpected.
fn absolute_path(text: &str) -> String {
    if text.starts_with('~') {
        return text.to_owned();
    }
    match std::path::absolute(text) {
        Ok(path) => path.to_string_lossy().into_owned(),
        Err(_empty) => text.to_owned(),
    }
}

/// Returns whether this is a metadata pair within Consul's limits.
fn is_valid_meta_pair(text: &str) -> bool {
    let Some((name, value)) = text.split_once('=') else { return false };
    (1..=128).contains(&name.len())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_'))
        && !name.starts_with("consul-")
        && value.chars().count() <= 512
}

fn is_host_port(text: &str) -> bool {
    let Some((host, port)) = text.rsplit_once(':') else {
        return false;
    };
    // Only an IPv6 address has brackets. Without them, its colons would be confused with that of the port.
    let host_fits = match host.strip_prefix('[').and_then(|host| host.strip_suffix(']')) {
        Some(v6) => v6.parse::<std::net::Ipv6Addr>().is_ok(),
        None => !host.is_empty() && host.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.')),
    };
    host_fits && port.parse::<u16>().is_ok_and(|port| port != 0)
}

/// Returns whether all labels consist of letters, digits, `-` and `_`, as in service names.
fn is_domain(text: &str) -> bool {
    let name = text.strip_suffix('.').unwrap_or(text);
    name.len() <= 253 && name.split('.').all(is_domain_label)
}

fn is_domain_label(label: &str) -> bool {
    (1..=63).contains(&label.len())
        && label.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_'))
        && !label.starts_with('-')
        && !label.ends_with('-')
}

fn is_short_printable_text(text: &str) -> bool {
    (1..=256).contains(&text.chars().count()) && !text.chars().any(char::is_control)
}

fn parse_dns_server(text: &str) -> Option<SocketAddr> {
    let with_port = text.parse::<SocketAddr>().ok().filter(|address| address.port() != 0);
    with_port.or_else(|| text.parse::<IpAddr>().ok().map(|ip| SocketAddr::new(ip, 53)))
}

/// Parses the texts in a list with `parse_item`. The error names the first item that is invalid, and says what is `expected`.
fn parse_list<T>(
    items: &[LocatedValue],
    expected: Kind,
    parse_item: impl Fn(&str) -> Option<T>,
) -> Result<Vec<T>, BadValue> {
    let mut parsed = Vec::new();
    for LocatedValue { line, raw } in items {
        if let RawValue::Text(text) = raw
            && let Some(item) = parse_item(text)
        {
            parsed.push(item);
        } else {
            let message = format!("holds {}, expected {}", raw.describe(), expected.describe_expected());
            return Err(BadValue::on_line(*line, message));
        }
    }
    Ok(parsed)
}

fn is_url(text: &str) -> bool {
    let rest = text.strip_prefix("http://").or_else(|| text.strip_prefix("https://"));
    rest.is_some_and(|host| is_host_port(host) || is_node_name(host))
}

/// Parses a size in powers of 1024. "64MB" is refused because it is ambiguous.
fn parse_size_bytes(text: &str) -> Option<u64> {
    let unit_start = text.find(|c: char| !c.is_ascii_digit() && c != '_').unwrap_or(text.len());
    let (number, unit) = text.split_at(unit_start);
    let factor: u64 = match unit.trim() {
        "" | "B" => 1,
        "KiB" => 1 << 10,
        "MiB" => 1 << 20,
        "GiB" => 1 << 30,
        "TiB" => 1 << 40,
        _ => return None,
    };
    number.replace('_', "").parse::<u64>().ok()?.checked_mul(factor)
}

/// Rounds up, because 0 often means that something is off.
fn rounded_up_to_millis(duration: Duration) -> Option<u64> {
    u64::try_from(duration.as_nanos().div_ceil(1_000_000)).ok()
}

const DAY_MS: u64 = 24 * 3_600_000;

/// Formats a duration in the largest unit that gives a whole number.
pub(super) fn format_duration(ms: u64) -> String {
    let units = [(DAY_MS, "d"), (3_600_000, "h"), (60_000, "m"), (1_000, "s")];
    in_largest_unit(ms, &units).unwrap_or_else(|| format!("{ms}ms"))
}

/// Formats a size in the largest unit that gives a whole number.
pub(super) fn format_size(bytes: u64) -> String {
    let units = [(1 << 40, "TiB"), (1 << 30, "GiB"), (1 << 20, "MiB"), (1 << 10, "KiB")];
    in_largest_unit(bytes, &units).unwrap_or_else(|| format!("{bytes}B"))
}

/// Formats an amount in the first of these units that gives a whole number above zero.
fn in_largest_unit(amount: u64, units: &[(u64, &str)]) -> Option<String> {
    let (unit, name) = units.iter().find(|(unit, _)| amount >= *unit && amount.is_multiple_of(*unit))?;
    Some(format!("{}{name}", amount / unit))
}

fn parse_addresses(items: &[LocatedValue], usual: SocketAddr) -> Result<Value, BadValue> {
    if items.is_empty() {
        return Err(BadValue::new(format!("is empty, expected {}", Kind::Addresses(usual).describe_expected())));
    }
    items.iter().map(|item| parse_listen_address(item, usual)).collect::<Result<_, _>>().map(Value::Addresses)
}

fn parse_listen_address(LocatedValue { line, raw }: &LocatedValue, usual: SocketAddr) -> Result<SocketAddr, BadValue> {
    let RawValue::Text(text) = raw else {
        return Err(BadValue::on_line(*line, format!("holds {}, expected \"ip:port\"", raw.describe())));
    };
    listen::parse_address(text, usual)
        .ok_or_else(|| BadValue::on_line(*line, format!("holds \"{text}\", expected ip:port, like \"127.0.0.1:8500\"")))
}

/// Parses a network, or a single address as the network that contains only that.
fn parse_network(LocatedValue { line, raw }: &LocatedValue) -> Result<IpNet, BadValue> {
    let expected = Kind::Networks.describe_expected();
    let RawValue::Text(text) = raw else {
        return Err(BadValue::on_line(*line, format!("holds {}, expected {expected}", raw.describe())));
    };
    let network = text.parse::<IpNet>().or_else(|_no_network| text.parse::<IpAddr>().map(IpNet::from));
    network.map_err(|_no_address| BadValue::on_line(*line, format!("holds \"{text}\", expected {expected}")))
}

fn parse_text_list(items: &[LocatedValue], kind: Kind, fits: impl Fn(&str) -> bool) -> Result<Value, BadValue> {
    parse_list(items, kind, |text| fits(text).then(|| text.to_owned())).map(Value::Texts)
}

fn parse_raft_timing(raw: &RawValue) -> Result<Timing, BadValue> {
    match raw {
        RawValue::Text(text) if text == "lan" => Ok(Timing::LAN),
        RawValue::Text(text) if text == "wan" => Ok(Timing::WAN),
        RawValue::Table(entries) => {
            let fields = TableWithKnownNames::with_known_names(
                "raft.timing",
                entries,
                None,
                &["heartbeat_ms", "election_ms_min", "election_ms_max"],
            )?;
            let ms = |name| fields.parse_field(name, Kind::Count { min: 1, max: 600_000 }).map(Duration::from_millis);
            Ok(Timing {
                heartbeat: ms("heartbeat_ms")?,
                election_min: ms("election_ms_min")?,
                election_max: ms("election_ms_max")?,
            })
        }
        RawValue::Text(_)
        | RawValue::Number(_)
        | RawValue::Fraction(_)
        | RawValue::Flag(_)
        | RawValue::List(_)
        | RawValue::Unsupported { .. } => {
            Err(BadValue::new(format!("is {}, expected {}", raw.describe(), Kind::RaftTiming.describe_expected())))
        }
    }
}

fn parse_peer(node: &LocatedValue) -> Result<StaticPeer, BadValue> {
    let bad = |text: String| BadValue::on_line(node.line, text);
    match &node.raw {
        RawValue::Text(text) => parse_peer_shorthand(text)
            .ok_or_else(|| bad(format!("holds \"{text}\", expected ID=NAME@HOST:PORT, like \"1=n1@10.0.0.1:8300\""))),
        RawValue::Table(entries) => {
            let fields = TableWithKnownNames::with_known_names(
                "cluster.peers",
                entries,
                Some(node.line),
                &["id", "name", "rpc"],
            )?;
            Ok(StaticPeer {
                id: fields.parse_field("id", Kind::Count { min: 1, max: u64::MAX >> 1 })?,
                name: fields.parse_field("name", Kind::NODE_NAME)?,
                rpc: fields.parse_field("rpc", Kind::HOST_PORT)?,
            })
        }
        other => Err(bad(format!("holds {}, expected {{ id, name, rpc }}", other.describe()))),
    }
}

fn parse_peer_shorthand(text: &str) -> Option<StaticPeer> {
    let (id, rest) = text.split_once('=')?;
    let (name, rpc) = rest.split_once('@')?;
    let id = id.trim().parse().ok().filter(|id| *id > 0)?;
    (is_node_name(name) && is_host_port(rpc)).then(|| StaticPeer { id, name: name.into(), rpc: rpc.into() })
}

/// The entries of a table whose names were checked.
struct TableWithKnownNames<'a> {
    entries: &'a [(String, LocatedValue)],
    line: Option<usize>,
}

impl<'a> TableWithKnownNames<'a> {
    fn with_known_names(
        path: &str,
        entries: &'a [(String, LocatedValue)],
        line: Option<usize>,
        known: &[&str],
    ) -> Result<TableWithKnownNames<'a>, BadValue> {
        match entries.iter().find(|(name, _)| !known.contains(&name.as_str())) {
            None => Ok(TableWithKnownNames { entries, line }),
            Some((name, node)) => {
                let hint = super::hint::did_you_mean(name, known);
                Err(BadValue::on_line(node.line, format!("has an unknown key `{path}.{name}`; {hint}")))
            }
        }
    }

    fn parse_field<T: SettingType>(&self, name: &str, kind: Kind) -> Result<T, BadValue> {
        let Some((_, node)) = self.entries.iter().find(|(known, _)| known == name) else {
            return Err(BadValue { line: self.line, message: format!("lacks `{name}`") });
        };
        let value = kind
            .parse_value(&node.raw)
            .map_err(|bad| BadValue::on_line(node.line, format!("`{name}` {}", bad.message)))?;
        Ok(T::of(Some(&value)).expect("the kind has values of this type"))
    }
}
