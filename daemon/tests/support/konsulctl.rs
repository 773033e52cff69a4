//! Runs konsulctl like an operator.

use super::cluster::{Cluster, Formation, Options};
use super::ctl::konsulctl as program;
use super::node::{Node, own_binary};
use konsul_api::recover::{RecoverResponse, StoppedNode};
use serde_json::Value;
use std::path::Path;
use std::process::{Command, Output, Stdio};

/// The exit code of `recover run` if only the start of the node has failed.
const EXIT_NOT_STARTED: i32 = 7;

/// Runs konsulctl with these arguments against this node, as an administrator of its host.
pub(crate) fn run(node: &Node, line: &str) -> Output {
    let mut command = Command::new(program());
    command.env("KONSUL_HTTP_ADDR", admin_socket(node)).args(line.split(' ')).stdin(Stdio::null());
    // A restore saves the current state there.
    command.env("XDG_STATE_HOME", node.config.with_extension("home"));
    command.output().unwrap()
}

/// Returns the address of the admin socket, which is in the data directory by default. Earlier releases have none there.
pub(crate) fn admin_socket(node: &Node) -> String {
    let socket = node.data_dir.join("admin.sock");
    if socket.exists() { format!("unix://{}", socket.display()) } else { format!("http://{}", node.http) }
}

/// Returns the output of a command, which must succeed.
#[track_caller]
pub(crate) fn run_ok(node: &Node, line: &str) -> String {
    let output = run(node, line);
    let [out, err] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes).into_owned());
    assert_eq!(output.status.code(), Some(0), "konsulctl {line} at {}\nstdout: {out}\nstderr: {err}", node.name);
    out.trim_end().to_owned()
}

/// Returns the error message of a command, which must fail.
#[track_caller]
pub(crate) fn run_failing(node: &Node, line: &str) -> String {
    let output = run(node, line);
    let [out, err] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes).into_owned());
    assert_eq!(output.status.code(), Some(1), "konsulctl {line} at {}\nstdout: {out}\nstderr: {err}", node.name);
    err
}

/// Makes a stopped node the only voter, as if all other nodes of the cluster were lost. The test has to start it.
pub(crate) fn recover(cluster: &Cluster, survivor: &Node) -> RecoverResponse {
    let config = format!("--config {} --json", survivor.config.display());
    let left: StoppedNode = serde_json::from_str(&run_ok(survivor, &format!("recover inspect {config}"))).unwrap();
    let lost = cluster.nodes.iter().filter(|node| node.name != survivor.name);
    let dead: String = lost.map(|node| format!(" --dead {}", node.name)).collect();
    let output = run(survivor, &format!("recover run {config} --cluster {} --start false{dead}", left.cluster_id));
    assert_eq!(output.status.code(), Some(EXIT_NOT_STARTED), "{output:?}");
    let steps = serde_json::Deserializer::from_slice(&output.stdout).into_iter::<Value>().map(Result::unwrap);
    let mut recovered = steps.filter(|step| step["step"] == "recover");
    serde_json::from_value(recovered.next().unwrap()["result"].take()).unwrap()
}

/// Forms a cluster with this node.
pub(crate) fn form(node: &Node) {
    run_ok(node, "cluster init");
}

/// Enables access control with these options, and returns the secret of a new management token. Without `--anonymous`, clients without a
/// token may read the catalog from any address.
#[track_caller]
pub(crate) fn enable_acl(node: &Node, options: &str) -> String {
    let anonymous = if options.contains("--anonymous") { "" } else { " --anonymous discovery" };
    run_ok(node, format!("acl enable{anonymous} {options}").trim_end());
    run_ok(node, "acl token create --management")
}

/// Puts waiting nodes into one cluster: the first one forms it, and the others join with its token.
pub(crate) fn form_and_join(nodes: &[Node]) {
    form(&nodes[0]);
    if nodes.len() > 1 {
        let token = run_ok(&nodes[0], &format!("cluster generate-token --uses {}", nodes.len() - 1));
        nodes[1..].iter().for_each(|node| drop(run_ok(node, &format!("cluster join {token}"))));
    }
}

/// Starts nodes that wait for commands, and lets them form and join a cluster. `Formation::Custom` has further lines of their
/// configuration.
pub(crate) fn joined_cluster(options: Options) -> Cluster {
    joined_cluster_of(&own_binary(), options)
}

/// Does the same with another binary on the servers, which also determines the cluster version.
pub(crate) fn joined_cluster_of(binary: &Path, options: Options) -> Cluster {
    let more = if let Formation::Custom(lines) = &options.formation { lines.as_str() } else { "" };
    let formation = Formation::Custom(format!("form = \"init\"\n{more}"));
    let cluster = Cluster::prepare(Options { formation, ..options });
    cluster.nodes.iter().for_each(|node| node.install(binary));
    cluster.init_and_join();
    cluster
}
