//! `konsulctl ui`: the two ways to open the web UI in a browser, and a token to sign in with.

use crate::{
    client::{
        ApiRequest,
        server::{self, DEFAULT_HTTP_PORT, ServerAddress},
    },
    context::Context,
    exit::Exit,
};
use konsul_api::acl::{Mode, ModeResponse, Token};
use serde::Serialize;
use serde_json::json;
use std::net::IpAddr;

/// The commands and addresses that open the page.
#[derive(Debug, PartialEq, Eq, Serialize)]
struct UiAccessMethods {
    /// Connects this port of another computer with the server.
    ssh: String,
    /// The page, through that connection or on the host itself.
    local: String,
    /// The page over the network, if `https.listen` is set.
    https: String,
    /// The secret of a new management token.
    #[serde(skip_serializing_if = "Option::is_none")]
    token: Option<String>,
}

pub(crate) async fn run(context: &Context) -> anyhow::Result<Exit> {
    // Fails with the reason if the page is switched off.
    drop(context.client.send_expecting_success(&ApiRequest::get("/ui/")).await?.bytes().await?);
    let mut ways = access_methods(&context.client.servers()[0], &server::host_name());
    // A host that is in no cluster yet cannot answer.
    let mode = context.client.get::<ModeResponse>("/v1/acl/mode").await.ok().map(|access| access.mode);
    let sudo = server::sudo_prefix();
    let mut sign_in = String::new();
    if mode != Some(Mode::Off) {
        if mode.is_some() && matches!(context.client.servers(), [ServerAddress::Unix(_)]) {
            ways.token = create_token(context).await?;
        }
        sign_in = match &ways.token {
            Some(token) => {
                format!("\n\nSign in with this token, which allows everything for eight hours:\n\n   {token}")
            }
            None => "\n\nTo get a token for signing in, run this on a server:\n\n   sudo konsulctl ui".to_owned(),
        };
    }
    // Watch mode refuses nothing, so it counts as open.
    let is_open = matches!(mode, Some(Mode::Off | Mode::Watch));
    let has_https = remote_https_port(&context.client.servers()[0]).is_some();
    let text = if has_https { describe_https(&ways) } else { describe(&ways, is_open, sudo) };
    context.output.print_result(&ways, || text + &sign_in)
}

/// Creates a management token that is named after the person. Returns `None` on an agent, whose administrators may not do that.
async fn create_token(context: &Context) -> anyhow::Result<Option<String>> {
    let person = ["SUDO_USER", "USER"].into_iter().find_map(|name| std::env::var(name).ok());
    let person = person.unwrap_or_else(|| format!("uid {}", rustix::process::geteuid().as_raw()));
    let wanted = json!({
        "Description": format!("{person} (web UI)"),
        "Policies": [{ "Name": "global-management" }],
        "ExpirationTTL": "8h",
    });
    match context.client.send_for_json::<Token>(&ApiRequest::put("/v1/acl/token").json(&wanted)?).await {
        Ok(token) => Ok(Some(token.secret_id)),
        Err(error) if error.status() == Some(403) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

fn is_this_host(host: &str) -> bool {
    host == "localhost" || host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
}

/// Returns the port, if this command reaches another host over HTTPS. A browser can then use that port, too.
fn remote_https_port(server: &ServerAddress) -> Option<u16> {
    match server {
        ServerAddress::Tcp { host, port, tls: true } if !is_this_host(host) => Some(*port),
        ServerAddress::Tcp { .. } | ServerAddress::Unix(_) => None,
    }
}

/// `this_host`: the name of the host that runs this command, for servers that are named by an address on loopback or a socket.
fn access_methods(server: &ServerAddress, this_host: &str) -> UiAccessMethods {
    let (host, port) = match server {
        ServerAddress::Tcp { host, port, tls } => {
            let host = if is_this_host(host) { this_host } else { host.as_str() };
            let plain_port = if *tls { DEFAULT_HTTP_PORT } else { *port };
            (host, plain_port)
        }
        ServerAddress::Unix(_) => (this_host, DEFAULT_HTTP_PORT),
    };
    let https =
        ServerAddress::Tcp { host: host.to_owned(), port: remote_https_port(server).unwrap_or(8501), tls: true };
    UiAccessMethods {
        ssh: format!("ssh -L {port}:127.0.0.1:{port} {host}"),
        local: format!("http://localhost:{port}/ui/"),
        https: format!("{https}/ui/"),
        token: None,
    }
}

fn describe_https(ways: &UiAccessMethods) -> String {
    format!(
        "Open {}\n\nThe browser has to trust the CA that this prints on a server:\n\n   sudo konsulctl ca export",
        ways.https
    )
}

fn describe(ways: &UiAccessMethods, is_open: bool, sudo: &str) -> String {
    let UiAccessMethods { ssh, local, https, .. } = ways;
    let acl_warning = if is_open {
        format!(
            "Access control is not enforced, so everybody in the network could then change everything.\n   \
             Give your applications tokens (see `konsulctl acl --help`), and enforce it first: {sudo}konsulctl acl enable\n\n   "
        )
    } else {
        String::new()
    };
    format!(
        "On this host, open {local}\n\n\
         From another computer, there are two ways:\n\n\
         1. Through ssh. Run this there, and open {local}\n\n   {ssh}\n\n\
         2. Over HTTPS. {acl_warning}Set `https.listen = [\"0.0.0.0:8501\"]` in /etc/konsul/konsul.toml, restart the service,\n   \
         let the browser trust the CA that this prints, and open {https}\n\n   {sudo}konsulctl ca export"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_ssh_tunnel_and_an_https_url_are_derived_from_every_kind_of_server_address() {
        let tcp = |host: &str, port, tls| ServerAddress::Tcp { host: host.to_owned(), port, tls };
        for (server, ssh, https) in [
            (ServerAddress::Unix("/run/konsul/admin.sock".into()), "8500:127.0.0.1:8500 db1", "https://db1:8501/ui/"),
            (tcp("127.0.0.1", 9500, false), "9500:127.0.0.1:9500 db1", "https://db1:8501/ui/"),
            (
                tcp("db2.example.net", 8501, true),
                "8500:127.0.0.1:8500 db2.example.net",
                "https://db2.example.net:8501/ui/",
            ),
            (tcp("db2", 443, true), "8500:127.0.0.1:8500 db2", "https://db2:443/ui/"),
            (tcp("fd00::1", 8500, false), "8500:127.0.0.1:8500 fd00::1", "https://[fd00::1]:8501/ui/"),
        ] {
            let ways = access_methods(&server, "db1");
            assert_eq!((ways.ssh, ways.https.as_str()), (format!("ssh -L {ssh}"), https));
        }
    }
}
