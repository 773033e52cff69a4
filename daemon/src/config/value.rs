//! Parses the value of a single key according to its kind.

use crate::checks::ScriptChecks;
use crate::cluster::catalog_address::AddressChoice;
use crate::http::NonLeaderWrites;
use crate::raft::Consistency;
use crate::telemetry::{LogFilter, LogFormat};
use crate::tls::{TlsVersion, is_node_name};
use ipnet::IpNet;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use super::raw::{Node, Raw};
use super::{Form, StaticPeer, Timing, TlsMode, listen};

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
    /// A duration such as `10s`, `250ms` or `5m`.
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
    Server,
    /// A list of such servers.
    Servers,
    /// A list of `name=value`.
    Pairs,
    /// A number from 0 to 1.
    Ratio,
    /// `true` or `false`.
    Flag,
    /// A filter of log levels.
    Filter,
    Timing,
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
pub(super) trait Setting: Sized {
    /// Whether every key of this type has a default.
    const HAS_DEFAULT: bool = true;
    /// The valid words, if the type is a choice.
    const WORDS: &'static [&'static str] = &[];

    /// Returns `None` if values of this type are different, or if a value is missing.
    fn of(value: Option<&Value>) -> Option<Self>;
}

impl<T: Setting> Setting for Option<T> {
    const HAS_DEFAULT: bool = false;

    fn of(value: Option<&Value>) -> Option<Option<T>> {
        if value.is_none() { Some(None) } else { T::of(value).map(Some) }
    }
}

macro_rules! types {
    ($($type:ty: $variant:ident,)*) => {$(
        impl Setting for $type {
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

impl Setting for AddressChoice {
    fn of(value: Option<&Value>) -> Option<AddressChoice> {
        AddressChoice::parse(&String::of(value)?)
    }
}

macro_rules! choices {
    ($($type:ident: $($word:literal => $variant:ident),*;)*) => {$(
        impl Setting for $type {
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
    Form: "auto" => Auto, "init" => Init, "never" => Never, "preferred" => Preferred;
    NonLeaderWrites: "forward" => Forward, "redirect" => Redirect, "reject" => Reject;
    Consistency: "stale" => Stale, "leader" => Leader, "strong" => Strong;
    ScriptChecks: "off" => Off, "files" => Files, "all" => All;
    LogFormat: "auto" => Auto, "journal" => Journal, "json" => Json, "text" => Text;
}

/// An invalid value, and its line if that differs from the line of the key.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct BadValue {
    pub(super) line: Option<usize>,
    pub(super) text: String,
}

impl BadValue {
    fn new(text: impl Into<String>) -> BadValue {
        BadValue { line: None, text: text.into() }
    }

    fn on(line: usize, text: impl Into<String>) -> BadValue {
        BadValue { line: Some(line), text: text.into() }
    }
}

impl Kind {
    pub(super) const NAME: Kind = Kind::Text(is_node_name, "a name of at most 63 letters, digits, `-`, `_` and `.`");
    pub(super) const HOST_ADDRESS: Kind = Kind::Text(
        |text| AddressChoice::parse(text).is_some(),
        "an IP address, an interface or a network, like \"10.0.0.7\", \"eth1\" or \"10.0.0.0/8\"",
    );
    /// An address to connect to.
    pub(super) const HOST_PORT: Kind = Kind::Text(is_host_port, "host:port, like \"n1.example.net:8300\"");
    pub(super) const HOST_PORTS: Kind =
        Kind::Texts(is_host_port, "a list of host:port, like [\"n1.example.net:8300\"]");
    pub(super) const URL: Kind = Kind::Text(is_url, "a URL without a path, like \"http://n1.example.net:8500\"");
    pub(super) const DOMAIN: Kind = Kind::Text(is_domain, "a DNS name, like \"example.net\"");
    pub(super) const HOSTS: Kind =
        Kind::Texts(|name| name == "*" || is_domain(name), "a list of host names, like [\"konsul.example.net\"]");
    /// For names that other systems define.
    pub(super) const LABEL: Kind = Kind::Text(is_label, "a text of at most 256 printable characters");

    pub(crate) fn expected(self) -> String {
        match self {
            Kind::Text(_, expected) | Kind::Texts(_, expected) => expected.into(),
            Kind::Path => "an absolute path".into(),
            Kind::Count { min, max } => format!("a whole number from {min} to {max}"),
            Kind::Bytes { min, max } => format!("a size from {} to {}, like \"64MiB\"", format_size(min), format_size(max)),
            Kind::Duration { min_ms, max_ms } => format!("a duration from {min_ms}ms to {max_ms}ms, like \"10s\""),
            Kind::Address(_) => "an address to listen on, like \"0.0.0.0:8300\"".into(),
            Kind::Addresses(_) => "a list of addresses to listen on, like [\"127.0.0.1:8500\"]".into(),
            Kind::AddressesOrNone(usual) => format!("a list of addresses to listen on, like [\"{usual}\"], or []"),
            Kind::Choice(choices) => format!("one of {}", choices.join(", ")),
            Kind::Choices(choices) => format!("a list of some of {}", choices.join(", ")),
            Kind::Networks => "a list of networks or addresses, like [\"10.0.0.0/8\"]".into(),
            Kind::Server => "the address of a DNS server, like \"10.0.0.2\" or \"10.0.0.2:53\"".into(),
            Kind::Servers => "a list of addresses of DNS servers, like [\"10.0.0.2\", \"10.0.0.3:53\"]".into(),
            Kind::Pairs => "a list of at most 64 texts, like [\"rack=r1\"]; names of at most 128 letters, digits, `-` and `_` that do not begin with `consul-`, values of at most 512 characters".into(),
            Kind::Ratio => "a number from 0 to 1, like 0.1".into(),
            Kind::Flag => "true or false".into(),
            Kind::Filter => "a log level: off, error, warn, info, debug, trace, or `part=level`".into(),
            Kind::Timing => "\"lan\", \"wan\" or { heartbeat_ms, election_ms_min, election_ms_max }".into(),
            Kind::Peers => "a list of { id, name, rpc } or of \"ID=NAME@HOST:PORT\"".into(),
        }
    }

    /// Parses a value for a key of this kind.
    pub(super) fn read(self, raw: &Raw) -> Result<Value, BadValue> {
        let value = match (self, raw) {
            (Kind::Text(fits, _), Raw::Text(text)) if fits(text) => Some(Value::Text(text.clone())),
            (Kind::Texts(fits, _), Raw::List(items)) => return texts(items, self, fits),
            (Kind::Path, Raw::Text(text)) if is_path(text) => Some(Value::Path(text.into())),
            (Kind::Count { min, max }, Raw::Number(number)) => within(*number, min, max),
            (Kind::Bytes { min, max }, Raw::Number(number)) => within(*number, min, max),
            (Kind::Bytes { min, max }, Raw::Text(text)) => size(text).and_then(|bytes| within(bytes, min, max)),
            (Kind::Duration { min_ms, max_ms }, Raw::Text(text)) => duration_ms(text)
                .filter(|ms| (min_ms..=max_ms).contains(ms))
                .map(|ms| Value::Duration(Duration::from_millis(ms))),
            (Kind::Path, Raw::Text(text)) if text.starts_with('~') => {
                let why = "`~` is not replaced here; write the whole path";
                return Err(BadValue::new(format!("is {}; {why}", raw.describe())));
            }
            (Kind::Address(usual), Raw::Text(text)) => listen::read(text, usual).map(Value::Address),
            (Kind::AddressesOrNone(_), Raw::List(items)) if items.is_empty() => Some(Value::Addresses(Vec::new())),
            (Kind::Addresses(usual) | Kind::AddressesOrNone(usual), Raw::List(items)) => {
                return addresses(items, usual);
            }
            (Kind::Choice(choices), Raw::Text(text)) if choices.contains(&text.as_str()) => {
                Some(Value::Text(text.clone()))
            }
            (Kind::Choices(choices), Raw::List(items)) => {
                return texts(items, self, |text| choices.contains(&text));
            }
            (Kind::Networks, Raw::List(items)) => return networks(items),
            (Kind::Server, Raw::Text(text)) => server(text).map(Value::Address),
            (Kind::Servers, Raw::List(items)) => return servers(items),
            (Kind::Pairs, Raw::List(items)) if items.len() <= 64 => return texts(items, self, is_pair),
            (Kind::Ratio, Raw::Fraction(text)) => ratio(text),
            (Kind::Ratio, Raw::Number(number)) => ratio(&number.to_string()),
            (Kind::Flag, Raw::Flag(flag)) => Some(Value::Flag(*flag)),
            (Kind::Filter, Raw::Text(text)) => text.parse().ok().map(Value::Filter),
            (Kind::Timing, raw) => return timing(raw).map(Value::Timing),
            (Kind::Peers, Raw::List(items)) => {
                return items.iter().map(peer).collect::<Result<_, _>>().map(Value::Peers);
            }
            (_, _) => None,
        };
        value.ok_or_else(|| BadValue::new(format!("is {}, expected {}", raw.describe(), self.expected())))
    }

    fn is_list(self) -> bool {
        matches!(self, Kind::Texts(..) | Kind::Choices(_) | Kind::Networks | Kind::Pairs | Kind::Peers)
            || matches!(self, Kind::Addresses(_) | Kind::AddressesOrNone(_) | Kind::Servers)
    }

    /// Converts the text of a variable or a flag. Lists and tables are written in TOML as in the file, or in shorter forms.
    pub(super) fn raw_of_text(self, text: &str) -> Result<Raw, BadValue> {
        let plain = || Raw::Text(text.into());
        if (self.is_list() || matches!(self, Kind::Timing)) && is_toml(text) {
            return super::raw::value(text).map_err(BadValue::new);
        }
        Ok(match self {
            _ if self.is_list() => {
                let items = text.split(',').map(str::trim).filter(|item| !item.is_empty());
                Raw::List(items.map(|item| Node { line: 1, raw: Raw::Text(item.into()) }).collect())
            }
            Kind::Count { .. } | Kind::Bytes { .. } => text.parse().map_or_else(|_not_a_number| plain(), Raw::Number),
            Kind::Ratio if ratio(text).is_some() => Raw::Fraction(text.into()),
            Kind::Flag => text.parse().map_or_else(|_not_a_flag| plain(), Raw::Flag),
            Kind::Path => Raw::Text(absolute_path(text)),
            _ => plain(),
        })
    }
}

/// Returns whether this is a TOML list or table, and not an IPv6 address such as `[::1]:8500`.
fn is_toml(text: &str) -> bool {
    let inside = text.strip_prefix('[').map(str::trim_start);
    text.starts_with('{')
        || inside.is_some_and(|inside| inside.is_empty() || inside.starts_with(['"', '\'', ']', '{', '#']))
}

fn within(number: u64, min: u64, max: u64) -> Option<Value> {
    (min..=max).contains(&number).then_some(Value::Number(number))
}

fn ratio(text: &str) -> Option<Value> {
    let number: f64 = text.replace('_', "").parse().ok()?;
    (0.0..=1.0).contains(&number).then_some(Value::Ratio(number))
}

/// Returns whether this is a valid absolute path. Control characters are refused, because paths are written to systemd units and
/// messages, where a line break would start a new line.
fn is_path(text: &str) -> bool {
    text.starts_with('/') && !text.chars().any(char::is_control)
}

/// Makes a path from the command line absolute, relative to the working directory. `~` is kept, and refused later: the shell
/// expands it only at the beginning of a word, and a directory called `~` would be unexpected.
fn absolute_path(text: &str) -> String {
    if text.starts_with('~') {
        return text.to_owned();
    }
    std::path::absolute(text).map_or_else(|_empty| text.to_owned(), |path| path.to_string_lossy().into_owned())
}

/// Returns whether this is a metadata pair within Consul's limits.
fn is_pair(text: &str) -> bool {
    text.split_once('=').is_some_and(|(name, value)| {
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
        (1..=128).contains(&name.len())
            && name.bytes().all(is_plain)
            && !name.starts_with("consul-")
            && value.chars().count() <= 512
    })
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
    let fits = |label: &str| {
        (1..=63).contains(&label.len())
            && label.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_'))
            && !label.starts_with('-')
            && !label.ends_with('-')
    };
    name.len() <= 253 && name.split('.').all(fits)
}

fn is_label(text: &str) -> bool {
    (1..=256).contains(&text.chars().count()) && !text.chars().any(char::is_control)
}

fn server(text: &str) -> Option<SocketAddr> {
    let with_port = text.parse::<SocketAddr>().ok().filter(|address| address.port() != 0);
    with_port.or_else(|| text.parse::<IpAddr>().ok().map(|ip| SocketAddr::new(ip, 53)))
}

fn servers(items: &[Node]) -> Result<Value, BadValue> {
    let read = |Node { line, raw }: &Node| {
        let found = if let Raw::Text(text) = raw { server(text) } else { None };
        found.ok_or_else(|| {
            BadValue::on(*line, format!("holds {}, expected {}", raw.describe(), Kind::Server.expected()))
        })
    };
    items.iter().map(read).collect::<Result<_, _>>().map(Value::Addresses)
}

fn is_url(text: &str) -> bool {
    let rest = text.strip_prefix("http://").or_else(|| text.strip_prefix("https://"));
    rest.is_some_and(|host| is_host_port(host) || is_node_name(host))
}

/// Parses a size in powers of 1024. "64MB" is refused because it is ambiguous.
fn size(text: &str) -> Option<u64> {
    let digits = text.find(|c: char| !c.is_ascii_digit() && c != '_').unwrap_or(text.len());
    let (number, unit) = text.split_at(digits);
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

fn duration_ms(text: &str) -> Option<u64> {
    let digits = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
    let (number, unit) = text.split_at(digits);
    let factor: u64 = match unit.trim() {
        "ms" => 1,
        "s" => 1_000,
        "m" => 60_000,
        "h" => 3_600_000,
        _ => return None,
    };
    number.parse::<u64>().ok()?.checked_mul(factor)
}

/// Formats a size in the largest unit that gives a whole number.
pub(super) fn format_size(bytes: u64) -> String {
    let units = [(1 << 40, "TiB"), (1 << 30, "GiB"), (1 << 20, "MiB"), (1 << 10, "KiB")];
    let whole = units.iter().find(|(unit, _)| bytes >= *unit && bytes.is_multiple_of(*unit));
    whole.map_or_else(|| format!("{bytes}B"), |(unit, name)| format!("{}{name}", bytes / unit))
}

fn addresses(items: &[Node], usual: SocketAddr) -> Result<Value, BadValue> {
    if items.is_empty() {
        return Err(BadValue::new(format!("is empty, expected {}", Kind::Addresses(usual).expected())));
    }
    let read = |node: &Node| match &node.raw {
        Raw::Text(text) => listen::read(text, usual).ok_or_else(|| {
            BadValue::on(node.line, format!("holds \"{text}\", expected ip:port, like \"127.0.0.1:8500\""))
        }),
        other => Err(BadValue::on(node.line, format!("holds {}, expected \"ip:port\"", other.describe()))),
    };
    items.iter().map(read).collect::<Result<_, _>>().map(Value::Addresses)
}

fn networks(items: &[Node]) -> Result<Value, BadValue> {
    let expected = || Kind::Networks.expected();
    let read = |node: &Node| match &node.raw {
        Raw::Text(text) => text
            .parse::<IpNet>()
            .or_else(|_no_network| text.parse::<IpAddr>().map(IpNet::from))
            .map_err(|_no_address| BadValue::on(node.line, format!("holds \"{text}\", expected {}", expected()))),
        other => Err(BadValue::on(node.line, format!("holds {}, expected {}", other.describe(), expected()))),
    };
    items.iter().map(read).collect::<Result<_, _>>().map(Value::Networks)
}

fn texts(items: &[Node], kind: Kind, fits: impl Fn(&str) -> bool) -> Result<Value, BadValue> {
    let read = |node: &Node| match &node.raw {
        Raw::Text(text) if fits(text) => Ok(text.clone()),
        other => Err(BadValue::on(node.line, format!("holds {}, expected {}", other.describe(), kind.expected()))),
    };
    items.iter().map(read).collect::<Result<_, _>>().map(Value::Texts)
}

fn timing(raw: &Raw) -> Result<Timing, BadValue> {
    match raw {
        Raw::Text(text) if text == "lan" => Ok(Timing::LAN),
        Raw::Text(text) if text == "wan" => Ok(Timing::WAN),
        Raw::Table(entries) => {
            let fields =
                Fields::check("raft.timing", entries, None, &["heartbeat_ms", "election_ms_min", "election_ms_max"])?;
            let ms = |name| fields.read(name, Kind::Count { min: 1, max: 600_000 }).map(Duration::from_millis);
            Ok(Timing {
                heartbeat: ms("heartbeat_ms")?,
                election_min: ms("election_ms_min")?,
                election_max: ms("election_ms_max")?,
            })
        }
        Raw::Text(_) | Raw::Number(_) | Raw::Fraction(_) | Raw::Flag(_) | Raw::List(_) | Raw::Other { .. } => {
            Err(BadValue::new(format!("is {}, expected {}", raw.describe(), Kind::Timing.expected())))
        }
    }
}

fn peer(node: &Node) -> Result<StaticPeer, BadValue> {
    let bad = |text: String| BadValue::on(node.line, text);
    match &node.raw {
        Raw::Text(text) => short_peer(text)
            .ok_or_else(|| bad(format!("holds \"{text}\", expected ID=NAME@HOST:PORT, like \"1=n1@10.0.0.1:8300\""))),
        Raw::Table(entries) => {
            let fields = Fields::check("cluster.peers", entries, Some(node.line), &["id", "name", "rpc"])?;
            Ok(StaticPeer {
                id: fields.read("id", Kind::Count { min: 1, max: u64::MAX >> 1 })?,
                name: fields.read("name", Kind::NAME)?,
                rpc: fields.read("rpc", Kind::HOST_PORT)?,
            })
        }
        other => Err(bad(format!("holds {}, expected {{ id, name, rpc }}", other.describe()))),
    }
}

fn short_peer(text: &str) -> Option<StaticPeer> {
    let (id, rest) = text.split_once('=')?;
    let (name, rpc) = rest.split_once('@')?;
    let id = id.trim().parse().ok().filter(|id| *id > 0)?;
    (is_node_name(name) && is_host_port(rpc)).then(|| StaticPeer { id, name: name.into(), rpc: rpc.into() })
}

/// The entries of a table whose names were checked.
struct Fields<'a> {
    entries: &'a [(String, Node)],
    line: Option<usize>,
}

impl<'a> Fields<'a> {
    fn check(
        path: &str,
        entries: &'a [(String, Node)],
        line: Option<usize>,
        known: &[&str],
    ) -> Result<Fields<'a>, BadValue> {
        match entries.iter().find(|(name, _)| !known.contains(&name.as_str())) {
            None => Ok(Fields { entries, line }),
            Some((name, node)) => {
                let hint = super::hint::did_you_mean(name, known);
                Err(BadValue::on(node.line, format!("has an unknown key `{path}.{name}`; {hint}")))
            }
        }
    }

    fn read<T: Setting>(&self, name: &str, kind: Kind) -> Result<T, BadValue> {
        let Some((_, node)) = self.entries.iter().find(|(known, _)| known == name) else {
            return Err(BadValue { line: self.line, text: format!("lacks `{name}`") });
        };
        let value = kind.read(&node.raw).map_err(|bad| BadValue::on(node.line, format!("`{name}` {}", bad.text)))?;
        Ok(T::of(Some(&value)).expect("the kind has values of this type"))
    }
}
