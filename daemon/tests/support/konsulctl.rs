//! Runs konsulctl like an operator.

use super::cluster::{Cluster, Entry, Options};
use super::ctl::konsulctl as program;
use super::node::Node;
use std::process::{Command, Output, Stdio};

/// Runs konsulctl with these arguments against this node, as an administrator of its host.
pub(crate) fn run(node: &Node, line: &str) -> Output {
    let mut command = Command::new(program());
    command.env("KONSUL_HTTP_ADDR", admin(node)).args(line.split(' ')).stdin(Stdio::null());
    command.output().unwrap()
}

/// Returns the address of the admin socket, which is in the data directory by default. Earlier releases have none there.
pub(crate) fn admin(node: &Node) -> String {
    let socket = node.data_dir.join("admin.sock");
    if socket.exists() { format!("unix://{}", socket.display()) } else { format!("http://{}", node.http) }
}

/// Returns the output of a command, which must succeed.
#[track_caller]
pub(crate) fn done(node: &Node, line: &str) -> String {
    let output = run(node, line);
    let [out, err] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes).into_owned());
    assert_eq!(output.status.code(), Some(0), "konsulctl {line} at {}\nstdout: {out}\nstderr: {err}", node.name);
    out.trim_end().to_owned()
}

/// Returns the error message of a command, which must fail.
#[track_caller]
pub(crate) fn failed(node: &Node, line: &str) -> String {
    let output = run(node, line);
    let [out, err] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes).into_owned());
    assert_eq!(output.status.code(), Some(1), "konsulctl {line} at {}\nstdout: {out}\nstderr: {err}", node.name);
    err
}

/// Forms a cluster that every client may administer, because the tests send requests over HTTP.
pub(crate) fn form(node: &Node) {
    done(node, "cluster init");
    done(node, "acl administration everyone");
}

/// Puts waiting nodes into one cluster: the first one forms it, and the others join with its token.
pub(crate) fn enter(nodes: &[Node]) {
    form(&nodes[0]);
    if nodes.len() > 1 {
        let token = done(&nodes[0], &format!("cluster generate-token --uses {}", nodes.len() - 1));
        nodes[1..].iter().for_each(|node| drop(done(node, &format!("cluster join {token}"))));
    }
}

/// Starts nodes that wait for commands, and lets them form and join a cluster. `Entry::Own` has further lines of their configuration.
pub(crate) fn entered(options: Options) -> Cluster {
    let more = if let Entry::Own(lines) = &options.entry { lines.as_str() } else { "" };
    let entry = Entry::Own(format!("form = \"init\"\n{more}"));
    let cluster = Cluster::prepare(Options { entry, ..options });
    for node in &cluster.nodes {
        node.start();
        node.wait_waiting();
    }
    enter(&cluster.nodes);
    cluster.wait_healthy();
    cluster
}
