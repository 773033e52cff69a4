//! Derives Konsul's configuration from Consul's. Each line names its origin.

use crate::{
    format::duration,
    migration::{
        consul::{
            behavior,
            configuration::{ConfigSource, effective_setting, setting_values},
            settings::{self, ValueType},
        },
        host::ports::{ClientPort, PEER_PORT, Protocol},
    },
};
use anyhow::Context as _;
use konsul_api::time::millis;
use std::{collections::BTreeMap, net::IpAddr, time::Duration};
use toml::Value as Toml;

pub(crate) const DEFAULT_TOKEN_PATH: &str = "/etc/konsul/default.token";
const FILE_HEADER: &str = "# `konsulctl migrate prepare` wrote this file from the configuration of Consul. konsul.toml(5) describes all keys.\n\
                    # Until the switch, Konsul listens on other ports: see `systemctl cat konsul`.\n";
pub(crate) const ORIGIN_RUNNING_CONSUL: &str = "the running Consul";
/// The largest value of `dns.max_stale`. Consul's default, which configurations repeat, is ten years.
const STALE_AGE_MAX: Duration = Duration::from_secs(366 * 24 * 3600);
const ORIGIN_CONSUL_DEFAULT: &str = "Consul's default";

/// The properties of the running agent that its files do not show reliably.
pub(crate) struct RunningAgentSettings<'f> {
    pub(crate) name: &'f str,
    pub(crate) datacenter: &'f str,
    pub(crate) ports: &'f [ClientPort],
    /// For a server: the address on which it listens for other servers, and the one that they connect to.
    pub(crate) peer_bind_and_advertise: Option<(IpAddr, IpAddr)>,
}

/// Keys with their values and origins.
///
/// A prepared host stores a checksum of the text, with its comments. After any change of wording, an upgraded host needs `prepare` again.
#[derive(Debug, Clone, Default)]
pub(crate) struct KonsulToml(BTreeMap<String, (Toml, String)>);

impl KonsulToml {
    pub(crate) fn derive(documents: &[ConfigSource]) -> anyhow::Result<Self> {
        let mut config = Self::default();
        config.set("cluster.form", "init", "`migrate prepare`, which forms or joins the cluster");
        config.set("http.allowed_hosts", vec!["*"], "Consul, which accepts every host name");
        config.set("http.ui", behavior::has_ui(documents), "Consul's setting for its web page");
        config.set_dns(documents);
        for (name, key, form) in settings::copied_settings() {
            let Some((value, origin)) = effective_setting(documents, name) else { continue };
            let value = convert_value(value, form).with_context(|| format!("{name} in {origin} is not valid"))?;
            config.set(key, value, &format!("{name} in {origin}"));
        }
        for (name, scope) in [("enable_local_script_checks", "files"), ("enable_script_checks", "all")] {
            if let Some(("true", origin)) = effective_setting(documents, name) {
                config.set("agent.script_checks", scope, &format!("{name} in {origin}"));
            }
        }
        if let Some((level, origin)) = effective_setting(documents, "log_level") {
            let level = level.to_lowercase().replace("warning", "warn");
            config.set("log.level", if level == "err" { "error" } else { &level }, &format!("log_level in {origin}"));
        }
        config.set_node_meta(documents);
        config.set_advertised_address(documents);
        Ok(config)
    }

    pub(crate) fn set(&mut self, key: &str, value: impl Into<Toml>, origin: &str) {
        self.0.insert(key.to_owned(), (value.into(), origin.replace(char::is_control, " ")));
    }

    /// Sets Consul's defaults for DNS, and its recursors. The defaults are written out, because an agent of Konsul takes an unset value
    /// from its server, while an agent of Consul uses the default.
    fn set_dns(&mut self, documents: &[ConfigSource]) {
        self.set("dns.domain", "consul", ORIGIN_CONSUL_DEFAULT);
        self.set("dns.reverse", true, ORIGIN_CONSUL_DEFAULT);
        self.set("dns.mark_truncated", false, ORIGIN_CONSUL_DEFAULT);
        self.set("dns.only_passing", false, ORIGIN_CONSUL_DEFAULT);
        self.set("dns.udp_answers_max", 3, ORIGIN_CONSUL_DEFAULT);
        for key in ["dns.node_ttl", "dns.service_ttl", "dns.soa_minimum", "dns.max_stale"] {
            self.set(key, "0s", ORIGIN_CONSUL_DEFAULT);
        }
        if !behavior::is_server(documents) {
            let domain =
                effective_setting(documents, "domain").map_or("consul", |(domain, _)| domain.trim_matches('.'));
            self.set("dns.alt_domain", domain, "Consul's default, which is no second domain");
        }
        let recursors: Vec<String> = behavior::recursors(documents).iter().flatten().map(ToString::to_string).collect();
        if !recursors.is_empty() {
            self.set("dns.recursors", recursors, "recursors");
            self.set("dns.recursor_clients", vec!["0.0.0.0/0", "::/0"], "Consul, which recurses for every client");
        }
    }

    pub(crate) fn apply_agent_settings(&mut self, facts: &RunningAgentSettings<'_>) {
        self.set("node.name", facts.name, ORIGIN_RUNNING_CONSUL);
        self.set("http.datacenter", facts.datacenter, ORIGIN_RUNNING_CONSUL);
        for protocol in Protocol::ALL {
            let ports = facts.ports.iter().filter(|port| port.protocol == protocol);
            let addresses: Vec<String> = ports.map(|port| port.address.to_string()).collect();
            let is_unused_https = protocol == Protocol::Https && addresses.is_empty();
            if !is_unused_https {
                self.set(&format!("{}.listen", protocol.name()), addresses, ORIGIN_RUNNING_CONSUL);
            }
        }
        let address = |ip| std::net::SocketAddr::new(ip, PEER_PORT).to_string();
        let origin = "the running Consul, with another port";
        match facts.peer_bind_and_advertise {
            Some((bound, advertised)) => {
                self.set("peer.listen", address(bound), origin);
                self.set("peer.advertise", address(advertised), origin);
            }
            None => self.set("peer.listen", address(IpAddr::from([0; 4])), origin),
        }
    }

    /// Sets the address that Consul advertises. After other templates, the comparison of the switch reports a different address.
    fn set_advertised_address(&mut self, documents: &[ConfigSource]) {
        let has_advertise_addr = effective_setting(documents, "advertise_addr").is_some();
        let name = if has_advertise_addr { "advertise_addr" } else { "bind_addr" };
        if let Some((value, origin)) = effective_setting(documents, name)
            && let Some(address) = ip_or_interface(value)
        {
            self.set("node.address", address, &format!("{name} in {origin}"));
        }
    }

    fn set_node_meta(&mut self, documents: &[ConfigSource]) {
        let mut meta = BTreeMap::new();
        for (value, _) in setting_values(documents, "node_meta") {
            let pairs = value.objects().into_iter().flatten();
            meta.extend(pairs.map(|(name, value)| (name.as_str(), value.as_str().unwrap_or_default())));
            // A flag on the command line gives one pair as the text `name:value`.
            meta.extend(value.as_str().map(|pair| pair.split_once(':').unwrap_or((pair, ""))));
        }
        if !meta.is_empty() {
            let pairs: Vec<String> = meta.iter().map(|(name, value)| format!("{name}={value}")).collect();
            self.set("node.meta", pairs, "node_meta");
        }
    }

    pub(crate) fn to_toml(&self) -> String {
        let mut text = FILE_HEADER.to_owned();
        let mut current = "";
        for (key, (value, origin)) in &self.0 {
            let (section, name) = key.split_once('.').unwrap_or(("", key));
            if section != current {
                current = section;
                text.push_str(&format!("\n[{section}]\n"));
            }
            text.push_str(&format!("{name} = {value} # from {origin}\n"));
        }
        text
    }
}

/// Returns the value of `node.address` for an address of Consul: a particular IP address, or the interface in a template.
fn ip_or_interface(value: &str) -> Option<String> {
    let template_words: Vec<&str> = value.trim_matches(['{', '}', ' ']).split_whitespace().collect();
    if let ["GetInterfaceIP", pattern] = template_words[..] {
        // The argument is a regular expression.
        let interface = pattern.trim_matches(['"', '`']);
        let is_plain_name = interface.chars().all(|letter| letter.is_ascii_alphanumeric() || letter == '-');
        return if is_plain_name { Some(interface.to_owned()) } else { None };
    }
    let ip: IpAddr = value.trim_matches(['[', ']']).parse().ok()?;
    if ip.is_unspecified() { None } else { Some(ip.to_string()) }
}

/// Converts the value of a setting of Consul to its form in konsul.toml. Returns `None` if it is not valid.
fn convert_value(value: &str, form: ValueType) -> Option<Toml> {
    let number = || value.parse::<i64>().ok();
    Some(match form {
        ValueType::Domain => value.trim_matches('.').into(),
        ValueType::Flag => value.parse::<bool>().ok()?.into(),
        ValueType::Number => number()?.into(),
        ValueType::NumberOrUnlimited => number()?.max(0).into(),
        ValueType::DurationOrUnlimited if duration::parse_go(value).is_some_and(|age| age > STALE_AGE_MAX) => {
            "0s".into()
        }
        ValueType::DurationOrUnlimited => convert_value(value, ValueType::Duration)?,
        ValueType::Bytes => format!("{}B", number()?).into(),
        ValueType::Seconds => format!("{}s", number()?).into(),
        ValueType::SessionTtl => {
            let (min, max) = settings::SESSION_TTL_MIN_RANGE.into_inner();
            format!("{}ms", millis(duration::parse_go(value)?.clamp(min, max))).into()
        }
        ValueType::Duration if value == "0" => "0s".into(),
        ValueType::Duration => match millis(duration::parse_go(value)?) {
            ms if ms % 1000 == 0 => format!("{}s", ms / 1000).into(),
            ms => format!("{ms}ms").into(),
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{format::hcl, migration::consul::configuration::parse_config_texts};
    use std::collections::BTreeSet;

    #[test]
    fn the_last_value_of_a_setting_applies_and_names_its_file() {
        let documents = [
            (
                "a.hcl",
                r#"domain = "a." node_meta { Rack = "1" } dns_config { node_ttl = "1m30s" enable_truncate = true }"#,
            ),
            (
                "b.json",
                r#"{"Domain": "b.", "dns_config": [{"soa": {"min_ttl": 5}}], "enable_local_script_checks": true}"#,
            ),
        ];
        let documents =
            documents.map(|(name, text)| ConfigSource { origin: name.to_owned(), settings: hcl::parse(text) });
        let ports = [ClientPort { protocol: Protocol::Http, address: "[::]:80".parse().unwrap() }];
        let facts =
            RunningAgentSettings { name: "n1", datacenter: "fra1", ports: &ports, peer_bind_and_advertise: None };
        let mut config = KonsulToml::derive(&documents).unwrap();
        config.apply_agent_settings(&facts);
        let text = config.to_toml();
        for line in [
            r#"domain = "b" # from domain in b.json"#,
            r#"node_ttl = "90s" # from dns_config.node_ttl in a.hcl"#,
            r#"soa_minimum = "5s" #"#,
            "mark_truncated = true #",
            r#"meta = ["Rack=1"] #"#,
            r#"script_checks = "files" #"#,
            r#"listen = ["[::]:80"] #"#,
            "[dns]\nalt_domain = \"b\"",
        ] {
            assert!(text.contains(line), "{line}\n{text}");
        }
        assert_eq!(text.parse::<toml::Table>().unwrap()["dns"]["listen"], Toml::Array(Vec::new()));
    }

    #[test]
    fn the_derived_config_allows_the_same_dns_and_http_clients_as_consul() {
        let mut config =
            KonsulToml::derive(&parse_config_texts(&[r#"recursors = ["10.0.0.2"]"#, r#"recursors = ["[::2]:54"]"#]))
                .unwrap();
        let ports = [ClientPort { protocol: Protocol::Https, address: "[::]:443".parse().unwrap() }];
        config.apply_agent_settings(&RunningAgentSettings {
            name: "n1",
            datacenter: "dc1",
            ports: &ports,
            peer_bind_and_advertise: None,
        });
        for (key, expected) in [
            ("dns.recursors", r#"["10.0.0.2:53", "[::2]:54"]"#),
            ("dns.recursor_clients", r#"["0.0.0.0/0", "::/0"]"#),
            ("http.allowed_hosts", r#"["*"]"#),
            ("http.listen", "[]"),
            ("http.ui", "false"),
        ] {
            assert_eq!(config.0[key].0.to_string(), expected);
        }
    }

    #[test]
    fn the_comments_are_those_in_the_checksum_of_a_host_that_an_earlier_release_has_prepared() {
        let mut config = KonsulToml::derive(&parse_config_texts(&[r#"recursors = ["10.0.0.2"]"#])).unwrap();
        let agent = RunningAgentSettings { name: "n1", datacenter: "dc1", ports: &[], peer_bind_and_advertise: None };
        config.apply_agent_settings(&agent);
        let text = config.to_toml();
        let comments: BTreeSet<&str> = text.lines().filter_map(|line| Some(line.split_once("# ")?.1)).collect();
        let released = [
            "`konsulctl migrate prepare` wrote this file from the configuration of Consul. konsul.toml(5) describes all keys.",
            "Until the switch, Konsul listens on other ports: see `systemctl cat konsul`.",
            "from `migrate prepare`, which forms or joins the cluster",
            "from Consul, which accepts every host name",
            "from Consul, which recurses for every client",
            "from Consul's default",
            "from Consul's default, which is no second domain",
            "from Consul's setting for its web page",
            "from recursors",
            "from the running Consul",
            "from the running Consul, with another port",
        ];
        assert_eq!(comments, BTreeSet::from(released));
    }

    #[test]
    fn values_that_mean_no_limit_keep_their_meaning() {
        assert_eq!(convert_value("87600h", ValueType::DurationOrUnlimited), Some("0s".into()));
        assert_eq!(convert_value("1h", ValueType::DurationOrUnlimited), Some("3600s".into()));
        assert_eq!(convert_value("-1", ValueType::NumberOrUnlimited), Some(0.into()));
    }

    #[test]
    fn a_host_keeps_the_address_that_consul_advertises() {
        for (text, expected) in [
            (r#"bind_addr = "10.0.0.1" advertise_addr = "10.0.0.2""#, Some("10.0.0.2")),
            (r#"bind_addr = "{{ GetInterfaceIP \"eth1\" }}""#, Some("eth1")),
            (r#"bind_addr = "10.0.0.1" advertise_addr = "{{ GetPublicIP }}""#, None),
            (r#"bind_addr = "[::]""#, None),
        ] {
            let mut config = KonsulToml::default();
            config.set_advertised_address(&[ConfigSource { origin: "a.hcl".to_owned(), settings: hcl::parse(text) }]);
            assert_eq!(config.0.get("node.address").and_then(|(value, _)| value.as_str()), expected, "{text}");
        }
    }
}
