//! A service on a host where nothing can be installed. The servers run its check. `services register --host` and `apply` define it.

use crate::{
    client::{ApiRequest, Client, path::Path},
    context::Context,
    exit::usage_error,
    format::duration,
};
use konsul_api::catalog::{
    CHECKED_META_KEY, Check, Node, NodeServices, Service, mask_password, require_servable_address,
};
use serde::Deserialize;
use serde_json::{Value, json};
use std::{collections::BTreeMap, net::IpAddr};

const DEFAULT_INTERVAL: &str = "10s";
/// The further settings of a check, by their names in service files and in the API.
const CHECK_SETTINGS: [(&str, &str); 8] = [
    ("timeout", "Timeout"),
    ("expected_status", "ExpectedStatus"),
    ("success_before_passing", "SuccessBeforePassing"),
    ("failures_before_warning", "FailuresBeforeWarning"),
    ("failures_before_critical", "FailuresBeforeCritical"),
    ("tcp_use_tls", "TCPUseTLS"),
    ("tls_server_name", "TLSServerName"),
    ("tls_skip_verify", "TLSSkipVerify"),
];

/// A definition, with the names that it has in `konsul-apply.toml`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ExternalService {
    pub(crate) host: String,
    pub(crate) address: String,
    pub(crate) name: String,
    pub(crate) id: Option<String>,
    #[serde(default)]
    pub(crate) port: u16,
    #[serde(default)]
    pub(crate) tags: Vec<String>,
    pub(crate) http: Option<String>,
    pub(crate) tcp: Option<String>,
    pub(crate) interval: Option<String>,
    /// Some of [`CHECK_SETTINGS`]. `None`: `apply` does not compare them.
    pub(crate) check: Option<BTreeMap<String, Value>>,
}

/// What the catalog has of such a service and of its host.
#[derive(Debug, Default)]
pub(crate) struct StoredRows {
    node: Node,
    service: Option<Service>,
    check: Option<Check>,
    has_other_services: bool,
}

impl ExternalService {
    pub(crate) fn id(&self) -> &str {
        self.id.as_deref().unwrap_or(&self.name)
    }

    /// Returns the host and the id, as in `db1/postgres`.
    pub(crate) fn label(&self) -> String {
        format!("{}/{}", self.host, self.id())
    }

    /// Returns the address without the spaces that scripts leave around it.
    fn address(&self) -> &str {
        self.address.trim()
    }

    fn check_id(&self) -> String {
        format!("service:{}", self.id())
    }

    /// Reads the rows. Fails if the host has a daemon, which runs its own checks.
    pub(crate) async fn read_stored(&self, client: &Client) -> anyhow::Result<StoredRows> {
        let rows: Option<NodeServices> = client.get(Path::of_object("/v1/catalog/node-services/", &self.host)).await?;
        let NodeServices { node, services } = rows.unwrap_or_default();
        let checks: Vec<Check> = client.get(Path::of_object("/v1/health/node/", &self.host)).await?;
        if checks.iter().any(|check| check.check_id == "serfHealth") {
            return Err(usage_error(format!(
                "{} is a server or an agent; register its services on that host",
                self.host
            )));
        }
        Ok(StoredRows {
            node: node.unwrap_or_default(),
            has_other_services: services.iter().any(|service| !service.id.eq_ignore_ascii_case(self.id())),
            service: services.into_iter().find(|service| service.id.eq_ignore_ascii_case(self.id())),
            check: checks.into_iter().find(|check| check.check_id.eq_ignore_ascii_case(&self.check_id())),
        })
    }

    /// Returns the body of the registration. It keeps what the definition does not name, and the status, so that the instance stays in DNS.
    pub(crate) fn registration(&self, stored: &StoredRows) -> anyhow::Result<Value> {
        if self.http.is_some() == self.tcp.is_some() {
            return Err(usage_error(format!("{} needs one check, either http or tcp", self.label())));
        }
        let wrong = |why: String| usage_error(format!("{}: {why}", self.label()));
        if self.host.is_empty() || self.host.contains(char::is_whitespace) {
            return Err(wrong("the host must not be empty or contain spaces".to_owned()));
        }
        require_servable_address(self.address()).map_err(wrong)?;
        let mut meta = stored.node.meta.clone().unwrap_or_default();
        meta.insert(CHECKED_META_KEY.to_owned(), "true".to_owned());
        let service = Service {
            id: self.id().to_owned(),
            service: self.name.clone(),
            tags: self.tags.clone(),
            port: self.port,
            ..stored.service.clone().unwrap_or_default()
        };
        let Check { status, output, .. } = stored.check.clone().unwrap_or_default();
        let mut definition = json!({ "HTTP": self.http, "TCP": self.tcp, "Interval": self.interval.as_deref().unwrap_or(DEFAULT_INTERVAL) });
        for (name, value) in self.check.iter().flatten() {
            definition[api_name_of_check_setting(name, value).map_err(wrong)?] = value.clone();
        }
        let Node { id, tagged_addresses, locality, .. } = &stored.node;
        Ok(json!({
            "Node": self.host, "ID": id, "Address": self.address(), "TaggedAddresses": tagged_addresses, "Locality": locality, "NodeMeta": meta,
            "Service": service,
            "Check": { "CheckID": self.check_id(), "Name": format!("Service '{}' check", self.name), "ServiceID": self.id(),
                "Status": status, "Output": output, "Definition": definition },
        }))
    }

    /// Registers the service, and names what that changes for the other services of its host.
    pub(crate) async fn register(&self, context: &Context) -> anyhow::Result<()> {
        let stored = self.read_stored(&context.client).await?;
        let request = ApiRequest::put("/v1/catalog/register").json(&self.registration(&stored)?)?;
        context.client.send_for_json::<bool>(&request).await?;
        let host = &self.host;
        let address = self.address();
        let is_new_address = stored.node.address != address;
        if is_new_address && address.parse::<IpAddr>().is_err() {
            context.output.warn(&format!(
                "DNS returns {address} as an alias, which HAProxy and nginx can use only if dns.recursors is set"
            ));
        }
        if stored.has_other_services && is_new_address {
            context
                .output
                .warn(&format!("all services of {host} have moved from {} to {address}", stored.node.address));
        }
        if stored.has_other_services && !stored.is_checked() {
            context.output.warn(&format!("the servers now run all checks of {host} that have a definition"));
        }
        Ok(())
    }

    /// Returns the definition in a form in which equal ones have the same text. It lacks the password of the URL.
    pub(crate) fn describe(&self) -> String {
        let ExternalService { name, port, tags, http, tcp, .. } = self;
        let address = self.address();
        let interval = normalize_duration(self.interval.as_deref().unwrap_or(DEFAULT_INTERVAL));
        let mut text = format!("address = {address:?}\nname = {name:?}\nport = {port}\ntags = {tags:?}");
        if let Some(url) = http {
            text.push_str(&format!("\nhttp = {:?}\ninterval = {interval:?}", mask_password(url)));
        }
        if let Some(target) = tcp {
            text.push_str(&format!("\ntcp = {target:?}\ninterval = {interval:?}"));
        }
        // The catalog does not store defaults.
        let is_default = |value: &Value| [json!(false), json!(0), json!("")].contains(value);
        for (name, value) in self.check.iter().flatten().filter(|(_, value)| !is_default(value)) {
            if name == "timeout"
                && let Some(timeout) = value.as_str()
            {
                text.push_str(&format!("\ncheck.{name} = {:?}", normalize_duration(timeout)));
            } else {
                text.push_str(&format!("\ncheck.{name} = {value}"));
            }
        }
        text
    }
}

fn normalize_duration(text: &str) -> String {
    duration::parse_go(text).map_or_else(|| text.to_owned(), |duration| format!("{duration:?}"))
}

/// Returns the name that the API uses for a setting of a check. Fails if there is no such setting, or if the value has the wrong type.
pub(crate) fn api_name_of_check_setting(name: &str, value: &Value) -> Result<&'static str, String> {
    let Some((_, api_name)) = CHECK_SETTINGS.iter().find(|(known, _)| *known == name) else {
        let known = CHECK_SETTINGS.map(|(known, _)| known).join(", ");
        return Err(format!("a check has no setting {name:?}, only {known}"));
    };
    match name {
        // The API would take a bare number as nanoseconds.
        "timeout" if !value.is_string() => Err("timeout needs a unit, as in 3s".to_owned()),
        "tcp_use_tls" | "tls_skip_verify" if !value.is_boolean() => Err(format!("{name} is true or false")),
        _ => Ok(api_name),
    }
}

impl StoredRows {
    pub(crate) fn has_other_services(&self) -> bool {
        self.has_other_services
    }

    fn is_checked(&self) -> bool {
        self.node.meta.as_ref().and_then(|meta| meta.get(CHECKED_META_KEY)).is_some_and(|value| value == "true")
    }

    /// Returns the definition that these rows have; `None`: the service is not registered.
    pub(crate) fn definition(&self) -> Option<ExternalService> {
        let service = self.service.as_ref()?;
        let check = if self.is_checked() { self.check.as_ref() } else { None };
        let field = |name: &str| Some(check?.definition.get(name)?.as_str()?.to_owned());
        let setting =
            |(name, api_name): &(&str, &str)| Some(((*name).to_owned(), check?.definition.get(*api_name)?.clone()));
        Some(ExternalService {
            check: Some(CHECK_SETTINGS.iter().filter_map(setting).collect()),
            host: self.node.node.clone(),
            address: self.node.address.clone(),
            name: service.service.clone(),
            id: Some(service.id.clone()),
            port: service.port,
            tags: service.tags.clone(),
            http: field("HTTP"),
            tcp: field("TCP"),
            interval: field("Interval"),
        })
    }
}
