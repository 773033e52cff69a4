//! Prints the configuration in force in the form of the file, each value with its source.

use super::keys::{KEYS, Key, SECTIONS};
use super::settings::Settings;
use super::value::Value;
use std::fmt::Write as _;
use std::time::Duration;
use toml::Value as Toml;

/// Returns the text. Keys without a value and without a default are omitted.
pub(super) fn render(settings: &Settings) -> String {
    let mut text = String::new();
    for (section, _) in SECTIONS {
        let keys = KEYS.iter().filter(|key| key.section() == section);
        let lines: String = keys.filter_map(|key| render_key(settings, key)).collect();
        if !lines.is_empty() {
            let gap = if text.is_empty() { "" } else { "\n" };
            write!(text, "{gap}[{section}]\n{lines}").expect("a String takes everything");
        }
    }
    text
}

fn render_key(settings: &Settings, key: &Key) -> Option<String> {
    let value = value_to_toml(settings.value(key)?);
    Some(format!("{} = {value} # {}\n", key.name(), settings.origin(key)))
}

pub(super) fn value_to_toml(value: &Value) -> Toml {
    let list = |texts: Vec<String>| Toml::Array(texts.into_iter().map(Toml::String).collect());
    match value {
        Value::Text(text) => Toml::String(text.clone()),
        Value::Texts(texts) => list(texts.clone()),
        Value::Networks(networks) => list(networks.iter().map(ToString::to_string).collect()),
        Value::Path(path) => Toml::String(path.display().to_string()),
        // A number that does not fit into TOML exceeds the range of every key, so it is never in force.
        Value::Number(number) => match i64::try_from(*number) {
            Ok(integer) => Toml::Integer(integer),
            Err(_) => Toml::String(number.to_string()),
        },
        Value::Ratio(share) => Toml::Float(*share),
        Value::Flag(flag) => Toml::Boolean(*flag),
        Value::Duration(duration) => Toml::String(format!("{}ms", duration.as_millis())),
        Value::Address(address) => Toml::String(address.to_string()),
        Value::Addresses(addresses) => list(addresses.iter().map(ToString::to_string).collect()),
        Value::Filter(filter) => Toml::String(filter.to_string()),
        Value::Timing(timing) => {
            let ms = |duration: Duration| Toml::Integer(i64::try_from(duration.as_millis()).unwrap_or(i64::MAX));
            let parts = [
                ("heartbeat_ms", timing.heartbeat),
                ("election_ms_min", timing.election_min),
                ("election_ms_max", timing.election_max),
            ];
            Toml::Table(parts.into_iter().map(|(name, duration)| (name.to_owned(), ms(duration))).collect())
        }
        Value::Peers(peers) => {
            list(peers.iter().map(|peer| format!("{}={}@{}", peer.id, peer.name, peer.rpc)).collect())
        }
    }
}
