//! Sends an HTTP request that changes nothing, and reduces the response to what a client relies on.

use super::{
    response_summary::ResponseSummary,
    scope::Endpoint,
    tokens::{ImitatedClient, Permission},
};
use crate::{
    client::{
        connection::{self, ConnectionTask, Stream},
        path::Path,
        tls,
    },
    format::json::str_field,
};
use anyhow::ensure;
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::{HeaderMap, Method, Request, StatusCode, client::conn::http1::SendRequest, header::HOST};
use konsul_api::headers::{MISSING_PERMISSION, TOKEN};
use serde_json::Value;
use std::{
    collections::HashMap,
    fmt,
    net::{IpAddr, SocketAddr},
};
use tokio::net::TcpSocket;

const COMPARISON_SECRET_HEADER: &str = "x-konsul-comparison";
/// A reverse proxy on the host forwards such a name.
const PROXIED_HOST_NAME: &str = "consul.example.com";
/// The beginnings of the headers that the systems send by themselves.
const BUILTIN_HEADER_PREFIXES: [&str; 7] =
    ["x-consul-", "content-length", "content-type", "date", "vary", "connection", "transfer-"];

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum HttpProbe {
    /// Only the status counts, because the content describes the system itself, or is not copied yet.
    StatusCodeOnly(&'static str),
    ResponseHeaders,
    ProxiedHostName,
    WithoutCertificate,
    Services,
    Instances(String),
    OwnNode(String),
    Key(String),
    /// Only the permission counts. The systems filter prefixes differently.
    Prefix(String),
    Permissions(Vec<Permission>),
}

impl fmt::Display for HttpProbe {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::ProxiedHostName => write!(formatter, "a request for the host name {PROXIED_HOST_NAME}"),
            Self::WithoutCertificate => formatter.write_str("HTTPS without a client certificate"),
            Self::OwnNode(_) => formatter.write_str("GET /v1/catalog/node/HOST"),
            Self::Permissions(_) => formatter.write_str("permissions"),
            _plain => write!(formatter, "GET {}", self.path().as_str()),
        }
    }
}

impl HttpProbe {
    pub(super) fn path(&self) -> Path {
        match self {
            Self::StatusCodeOnly(path) => Path::new(path),
            Self::ResponseHeaders | Self::ProxiedHostName | Self::WithoutCertificate => Path::new("/v1/status/leader"),
            Self::Services => Path::new("/v1/catalog/services"),
            Self::Instances(name) => Path::of_object("/v1/health/service/", name),
            Self::OwnNode(name) => Path::of_object("/v1/catalog/node/", name),
            Self::Key(key) => Path::kv(key),
            Self::Prefix(prefix) => Path::kv(prefix).with_flag("keys", true).with_param("separator", "/"),
            Self::Permissions(_) => Path::new("/v1/internal/acl/authorize"),
        }
    }

    /// Reduces a response to what both systems have to agree on: its status, and the items that this probe compares.
    fn summarize_response(
        &self,
        status: StatusCode,
        headers: &HeaderMap,
        body: &[u8],
    ) -> anyhow::Result<ResponseSummary> {
        // A missing key is a matter of the data, which clients change. A refusal is not.
        let is_absent = status == StatusCode::NOT_FOUND && matches!(self, Self::Key(_) | Self::Prefix(_));
        // Where a client may read no key, Consul returns an empty list, and Konsul this refusal.
        let missing = headers.get(MISSING_PERMISSION).map(|value| value.as_bytes()).unwrap_or_default();
        let is_empty_list = matches!(self, Self::Prefix(_)) && missing.starts_with(b"key_prefix:read");
        if status != StatusCode::OK && !is_absent && !is_empty_list {
            return Ok(ResponseSummary::with_status(format!("status {}", status.as_u16())));
        }
        let mut summary = ResponseSummary::with_status("served");
        let json = || serde_json::from_slice::<Value>(body);
        match self {
            Self::StatusCodeOnly(_) | Self::ProxiedHostName | Self::WithoutCertificate | Self::Prefix(_) => {}
            Self::ResponseHeaders => {
                let added = headers
                    .keys()
                    .filter(|name| !BUILTIN_HEADER_PREFIXES.iter().any(|prefix| name.as_str().starts_with(prefix)));
                summary.add_items(added.map(|name| format!("the header {name}")));
            }
            Self::Services => {
                summary.add_items(json()?.as_object().into_iter().flatten().map(|(name, _)| name.clone()))
            }
            Self::Instances(_) => summary.add_items(json()?.as_array().into_iter().flatten().map(describe_instance)),
            Self::OwnNode(_) => {
                if json()?["Node"]["Address"].is_string() {
                    summary.add_items(["the host".to_owned()]);
                }
            }
            Self::Key(_) if is_absent => {}
            Self::Key(_) => {
                let entry = &json()?[0];
                summary.add_items(["the key".to_owned()]);
                summary.sensitive_content = Some(format!("{} {}", entry["Flags"], str_field(entry, "Value")));
            }
            Self::Permissions(requested) => {
                let verdicts: Vec<Value> = serde_json::from_slice(body)?;
                for (permission, verdict) in requested.iter().zip(verdicts) {
                    let verdict = if verdict["Allow"] == true { "allowed" } else { "denied" };
                    summary.description_by_item.insert(permission.to_string(), verdict.to_owned());
                }
            }
        }
        Ok(summary)
    }
}

fn describe_instance(entry: &Value) -> String {
    let service = &entry["Service"];
    let owner = if str_field(service, "Address").is_empty() { &entry["Node"] } else { service };
    format!("{} at {}:{}", str_field(service, "ID"), str_field(owner, "Address"), service["Port"].as_u64().unwrap_or(0))
}

type Connection = (SendRequest<Full<Bytes>>, ConnectionTask);

/// The idle connections to one system.
#[derive(Default)]
pub(super) struct ConnectionPool(HashMap<(SocketAddr, Option<IpAddr>), Connection>);

impl ConnectionPool {
    pub(super) async fn send(
        &mut self,
        read: &HttpProbe,
        caller: &ImitatedClient,
        endpoint: &Endpoint,
    ) -> anyhow::Result<ResponseSummary> {
        if *read == HttpProbe::WithoutCertificate {
            let is_refused = Box::pin(tls::needs_client_certificate(endpoint.address)).await?;
            return Ok(ResponseSummary::with_status(if is_refused { "refused" } else { "served" }));
        }
        let key = (endpoint.address, endpoint.source);
        let mut connection = match self.0.remove(&key).filter(|(sender, _)| !sender.is_closed()) {
            Some(idle) => idle,
            None => connect(endpoint).await?,
        };
        let observation = exchange(&mut connection, read, caller, endpoint).await?;
        self.0.insert(key, connection);
        Ok(observation)
    }
}

async fn connect(endpoint: &Endpoint) -> anyhow::Result<Connection> {
    let address = endpoint.address;
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    if let Some(source) = endpoint.source {
        socket.bind(SocketAddr::new(source, 0))?;
    }
    // Twice, because the port may change hands in between.
    ensure!((endpoint.owns_address)(address), "another process has {address}");
    let stream = socket.connect(address).await?;
    ensure!((endpoint.owns_address)(address), "another process has {address}");
    stream.set_nodelay(true)?;
    let stream: Stream = if endpoint.is_encrypted {
        Box::new(Box::pin(tls::connect(&address.ip().to_string(), stream)).await?)
    } else {
        Box::new(stream)
    };
    Ok(connection::start_http(stream).await?)
}

async fn exchange(
    (sender, _): &mut Connection,
    read: &HttpProbe,
    caller: &ImitatedClient,
    endpoint: &Endpoint,
) -> anyhow::Result<ResponseSummary> {
    let host =
        if *read == HttpProbe::ProxiedHostName { PROXIED_HOST_NAME.to_owned() } else { endpoint.address.to_string() };
    let mut request = Request::get(read.path().as_str()).header(HOST, host);
    if let Some(secret) = &endpoint.standby_bypass_secret {
        request = request.header(COMPARISON_SECRET_HEADER, secret);
    }
    if let Some(token) = &caller.secret {
        request = request.header(TOKEN, token);
    }
    let request = match read {
        HttpProbe::Permissions(requested) => request.method(Method::POST).body(serde_json::to_vec(requested)?.into()),
        _without_body => request.body(Full::default()),
    };
    sender.ready().await?;
    let (head, body) = sender.send_request(request?).await?.into_parts();
    read.summarize_response(head.status, &head.headers, &body.collect().await?.to_bytes())
}

#[cfg(test)]
mod tests {
    use super::{
        super::response_summary::{Difference, differences},
        *,
    };
    use serde_json::json;
    use std::{io::ErrorKind, net::TcpListener, rc::Rc};

    fn compare_bodies(read: &HttpProbe, bodies: [Value; 2]) -> Vec<Difference> {
        let [consul, konsul] = bodies
            .map(|it| read.summarize_response(StatusCode::OK, &HeaderMap::new(), it.to_string().as_bytes()).unwrap());
        differences(&consul, &konsul)
    }

    #[test]
    fn key_comparison_ignores_indexes_and_reports_differing_values() {
        let read = HttpProbe::Key("a".to_owned());
        let entry = |value: &str, index: u64| json!([{ "Value": value, "ModifyIndex": index }]);
        assert_eq!(compare_bodies(&read, [entry("YQ==", 1), entry("YQ==", 2)]), []);
        assert_eq!(compare_bodies(&read, [entry("YQ==", 1), entry("Yg==", 1)]).len(), 1);
    }

    #[test]
    fn a_difference_in_permissions_names_the_permission() {
        let read = HttpProbe::Permissions(Permission::read_and_write("key", "a").into());
        let found = compare_bodies(&read, [false, true].map(|allow| json!([{ "Allow": true }, { "Allow": allow }])));
        let lines: Vec<String> = found.iter().map(Difference::describe).collect();
        assert_eq!(lines, [r#"key:write on "a" is denied in Consul, allowed in Konsul"#]);
    }

    #[tokio::test]
    async fn the_comparison_does_not_connect_to_a_port_that_another_process_owns() {
        let other = TcpListener::bind("127.0.0.1:0").unwrap();
        other.set_nonblocking(true).unwrap();
        let address = other.local_addr().unwrap();
        let endpoint = Endpoint {
            address,
            is_encrypted: false,
            source: None,
            standby_bypass_secret: None,
            owns_address: Rc::new(|_| false),
        };
        assert!(connect(&endpoint).await.is_err());
        assert_eq!(other.accept().unwrap_err().kind(), ErrorKind::WouldBlock);
    }
}
