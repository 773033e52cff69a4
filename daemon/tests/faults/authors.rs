//! The history and the audit name the person who has used `sudo`.

use crate::support::agents::agents;
use crate::support::wait::ensure;
use crate::support::{Node, ctl, konsulctl, skip, wait_until};
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::process::Command;

/// Runs konsulctl as `sudo` does for this user, and returns its output.
fn sudo(user: &str, host: &Node, token: &str, line: &str) -> String {
    let mut command = Command::new(ctl::konsulctl());
    command
        .env("KONSUL_HTTP_ADDR", konsulctl::admin_socket(host))
        .env("SUDO_USER", user)
        .env("KONSUL_HTTP_TOKEN", token);
    let output = command.args(line.split(' ')).output().unwrap();
    assert!(output.status.success(), "{line}: {output:?}");
    String::from_utf8(output.stdout).unwrap().trim_end().to_owned()
}

#[test]
fn only_root_on_the_admin_socket_of_a_server_or_an_agent_names_a_person() {
    if !rustix::process::geteuid().is_root() {
        return skip("needs root");
    }
    let cluster = agents(1, 1);
    let [server, agent] = [&cluster.nodes[0], &cluster.spare[0]];
    let newest_author = || {
        let history: serde_json::Value =
            serde_json::from_str(&sudo("root", server, "", "kv history a --json")).unwrap();
        history["changes"][0]["writer"]["name"].as_str().unwrap().to_owned()
    };
    for host in [server, agent] {
        sudo("anna", host, "", "kv put a 1");
        assert_eq!(newest_author(), format!("anna@{}", host.name));
        let mut stream = TcpStream::connect(host.http).unwrap();
        let claim = "Proxy-Authorization: Konsul-Administrator anna";
        write!(stream, "PUT /v1/kv/a HTTP/1.0\r\nHost: localhost\r\n{claim}\r\nContent-Length: 1\r\n\r\n2").unwrap();
        stream.read_to_end(&mut Vec::new()).unwrap();
        assert_eq!(newest_author(), host.name);
    }

    sudo("bob", server, "", "acl enable");
    let token = sudo("bob", server, "", "acl token create --management --description deploy");
    sudo("anna", agent, &token, "kv put a 3");
    assert_eq!(newest_author(), format!("anna@{} (deploy)", agent.name));
    wait_until("the audit names the person", || {
        let audit = sudo("root", server, "", "audit --wide");
        ensure(audit.contains(&format!("bob@{} (uid 0", server.name)), audit)
    });
    assert!(sudo("anna", agent, "", "cluster status").contains(&server.name));
    assert_eq!(agent.get("/v1/cluster/status").unwrap().status, 403);
}
