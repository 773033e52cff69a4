//! The addresses and the CA that `acl token create --profile` prints with the token.

use crate::{
    client::{profile::Profile, server::ServerAddress},
    cluster::https::{self, OPEN_PORT_ADVICE},
    context::Context,
    exit::precondition_error,
};
use konsul_api::{
    ca::CaStatus,
    cluster::{ClusterStatus, Listener, Member},
};
use std::net::{IpAddr, SocketAddr};

/// Returns a profile without a token. Fails if the answering server has no HTTPS port for other hosts.
pub(super) async fn describe_cluster(context: &Context) -> anyhow::Result<Profile> {
    let status: ClusterStatus = context.client.get("/v1/cluster/status").await?;
    let Some(port) = https_port(&status.node.listening) else {
        let name = &status.node.name;
        return Err(precondition_error(format!(
            "{name} has no HTTPS port for other hosts, so no token was created; {OPEN_PORT_ADVICE}"
        )));
    };
    let ca: CaStatus = context.client.get("/v1/cluster/ca").await?;
    // Voters come first, because the others may be in a second site.
    let mut members = status.members;
    members.sort_by_key(|member| !member.voter);
    let servers: Vec<ServerAddress> = members.iter().map(|member| address_of(member, port)).collect();
    https::warn_about_closed_ports(&servers, context).await;
    if ca.has_https_cert_file {
        context.output.warn(
            "Note: this server presents https.cert_file, so the profile trusts the CAs of its reader's system. Check \
             that the certificates are valid for its addresses",
        );
    }
    Ok(Profile {
        servers: servers.iter().map(ToString::to_string).collect(),
        token: String::new(),
        ca: (!ca.has_https_cert_file).then(|| https::ca_certificates(&ca).join("\n")),
    })
}

fn https_port(listeners: &[Listener]) -> Option<u16> {
    let https = listeners.iter().filter(|listener| listener.name == "https");
    let mut addresses = https.filter_map(|listener| listener.address.parse::<SocketAddr>().ok());
    addresses.find(|address| !is_localhost(address.ip())).map(|address| address.port())
}

fn is_localhost(ip: IpAddr) -> bool {
    ip == IpAddr::from([127, 0, 0, 1]) || ip == std::net::Ipv6Addr::LOCALHOST
}

/// Returns an address that the member's certificate contains: its advertised HTTPS address, else the host at which the other servers reach
/// it, else its name.
fn address_of(member: &Member, port: u16) -> ServerAddress {
    let is_for_other_hosts = |host: &str| host != "localhost" && !host.parse().is_ok_and(is_localhost);
    if let Ok(ServerAddress::Tcp { host, port, tls: true }) = member.http.parse()
        && is_for_other_hosts(&host)
    {
        return ServerAddress::Tcp { host, port, tls: true };
    }
    let host = match member.rpc.parse() {
        Ok(ServerAddress::Tcp { host, .. }) if is_for_other_hosts(&host) => host,
        Ok(_) | Err(_) => member.name.clone(),
    };
    ServerAddress::Tcp { host, port, tls: true }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_server_is_named_by_an_address_that_other_hosts_reach() {
        for (rpc, http, expected) in [
            ("10.0.0.1:8300", "http://127.0.0.1:8500", "https://10.0.0.1:8501"),
            ("[fd00::1]:8300", "https://localhost:8501", "https://[fd00::1]:8501"),
            ("10.0.0.1:8300", "https://n1.example.net:443", "https://n1.example.net:443"),
            ("", "http://127.0.0.1:8500", "https://n1:8501"),
        ] {
            let member = json!({ "id": 1, "name": "n1", "rpc": rpc, "http": http, "role": "follower", "voter": true });
            assert_eq!(address_of(&serde_json::from_value(member).unwrap(), 8501).to_string(), expected);
        }
    }
}
