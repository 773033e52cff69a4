//! `konsulctl prometheus`: a configuration with which Prometheus finds the servers by itself.

use crate::{
    client::server::{DEFAULT_HTTP_PORT, ServerAddress},
    cluster::https,
    context::Context,
    exit::{Exit, precondition_error},
};
use anyhow::Context as _;
use konsul_api::ca::CaStatus;
use serde::Deserialize;
use serde_json::json;
use std::{path::Path, time::Duration};

const TEMPLATE: &str = include_str!("../../../grafana/prometheus.example.yml");
const TARGETS_PATH: &str = "/v1/prometheus/targets?service=consul&stale";
const CA_FILE: &str = "/etc/prometheus/konsul-ca.pem";

/// `konsulctl prometheus`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Run it on the host of Prometheus, which needs an agent or a server. Prometheus asks that node for the \
                        servers, so replacing one needs no change. The servers need https.listen.\n\n\
                        The output is a whole prometheus.yml. If you already have one, merge its sections.\n\n\
                        Examples:\n  \
                        sudo konsulctl ca export | sudo tee /etc/prometheus/konsul-ca.pem\n  \
                        sudo konsulctl prometheus | sudo tee /etc/prometheus/prometheus.yml"
)]
pub(crate) struct PrometheusArgs {
    /// The port of the servers' https.listen
    #[arg(long, default_value_t = 8501, value_parser = clap::value_parser!(u16).range(1..))]
    port: u16,
    /// The plain HTTP address at which Prometheus asks the node on its host for the servers
    #[arg(long, value_name = "URL", default_value_t = local_http_address(), value_parser = parse_http_address)]
    discover_at: ServerAddress,
}

fn local_http_address() -> ServerAddress {
    ServerAddress::Tcp { host: "127.0.0.1".to_owned(), port: DEFAULT_HTTP_PORT, tls: false }
}

fn parse_http_address(text: &str) -> Result<ServerAddress, String> {
    match text.parse() {
        Ok(address @ ServerAddress::Tcp { tls: false, .. }) => Ok(address),
        Ok(_) | Err(_) => Err(format!("write it like {}", local_http_address())),
    }
}

/// An element of the response for Prometheus' service discovery.
#[derive(Deserialize)]
struct TargetGroup {
    targets: [String; 1],
    labels: TargetLabels,
}

#[derive(Deserialize)]
struct TargetLabels {
    #[serde(rename = "__meta_consul_node")]
    node: String,
}

pub(crate) async fn run(args: &PrometheusArgs, context: &Context) -> anyhow::Result<Exit> {
    let ca: CaStatus = context.client.get("/v1/cluster/ca").await?;
    let has_cert_files = ca.has_https_cert_file || !ca.file_authorities.is_empty();
    let discovery = context.client.with_servers(vec![args.discover_at.clone()], Duration::MAX);
    let found: Vec<TargetGroup> = discovery.get(TARGETS_PATH).await.with_context(|| {
        format!("Prometheus could not find the servers at {}; --discover-at names another address", args.discover_at)
    })?;
    let mut servers = Vec::new();
    for TargetGroup { targets: [target], labels } in found {
        if let Ok(ServerAddress::Tcp { host, .. }) = target.parse() {
            let host = if has_cert_files { labels.node } else { host };
            servers.push(ServerAddress::Tcp { host, port: args.port, tls: true });
        }
    }
    let Some(runbook_host) = servers.first() else {
        return Err(precondition_error(format!("{} lists no server for a client without a token", args.discover_at)));
    };
    let config = configuration(args, runbook_host, has_cert_files);
    let addresses: Vec<String> = servers.iter().map(ToString::to_string).collect();
    context.output.print_result(&json!({ "config": config, "servers": addresses }), || config.clone())?;
    https::warn_about_closed_ports(&servers, context).await;
    if !Path::new(CA_FILE).exists() {
        context
            .output
            .warn(&format!("Note: Prometheus also needs the CA: sudo konsulctl ca export | sudo tee {CA_FILE}"));
    }
    Ok(Exit::Done)
}

/// With `has_cert_files`, the servers are scraped by their names, because an operator's certificates have no name in common.
fn configuration(args: &PrometheusArgs, runbook_host: &ServerAddress, has_cert_files: bool) -> String {
    let mut config = TEMPLATE
        .replace("prints it with the addresses of your cluster", "has printed it")
        .replace("https://n1:8501", &runbook_host.to_string())
        .replace("${1}:8501", &format!("${{1}}:{}", args.port))
        .replace(&local_http_address().to_string(), &args.discover_at.to_string());
    if has_cert_files {
        config = config
            .replace("      server_name: consul.service.consul # in the certificate of every server\n", "")
            .replace("[__address__]\n        regex: '(.*):\\d+'", "[__meta_consul_node]");
    }
    config.trim_end().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_address_of_the_example_is_replaced() {
        assert!(TEMPLATE.contains(TARGETS_PATH) && TEMPLATE.contains(CA_FILE));
        let args = PrometheusArgs { port: 443, discover_at: "http://[::1]:80".parse().unwrap() };
        for has_cert_files in [false, true] {
            let config = configuration(&args, &"https://db1:443".parse().unwrap(), has_cert_files);
            assert!(!config.contains(":850") && config.contains("${1}:443"), "{config}");
            assert_eq!([config.contains("server_name"), config.contains("regex")], [!has_cert_files; 2], "{config}");
        }
    }
}
