//! The notifications to the service manager at start and stop.

use crate::support::own_address;
use crate::support::{Http, certs, wait_until};
use crate::systemd::launch::{Manager, Service};
use rustix::process::Signal;
use std::fs;
use std::net::SocketAddr;

fn position(messages: &[String], what: &str) -> usize {
    messages.iter().position(|message| message.contains(what)).unwrap_or_else(|| panic!("no {what} in {messages:?}"))
}

#[test]
fn a_serving_node_notifies_systemd_of_its_readiness_and_status() {
    let manager = Manager::new();
    let address = own_address();
    let mut daemon = manager.start(Service { args: manager.single_node_args(address), ..Service::default() });
    let messages = manager.messages_until(|message| message == "READY=1");
    let reply = Http::new(address).get("/health/ready").unwrap();
    assert_eq!(reply.status, 200, "after READY=1 clients are served: {reply}");
    position(&messages, "STATUS=leader, 1 of 1 voters answer, term ");
    daemon.signal(Signal::TERM);
    let messages = manager.messages_until(|message| message.contains("closing the storage"));
    assert!(position(&messages, "STOPPING=1") < position(&messages, "STATUS=stopping: "), "{messages:?}");
    assert!(daemon.wait_exit().success());
}

#[test]
fn a_voter_without_a_majority_is_not_ready_and_extends_its_start_timeout() {
    let manager = Manager::new();
    let nodes: Vec<(String, SocketAddr, SocketAddr)> =
        (1..=3).map(|n| (format!("n{n}"), own_address(), own_address())).collect();
    let names: Vec<_> = nodes.iter().map(|(name, rpc, _)| (name.clone(), rpc.ip())).collect();
    certs::write(manager.dir.path(), &names);
    let peers: Vec<String> = (1..)
        .zip(&nodes)
        .map(|(id, (name, rpc, _))| format!("{{ id = {id}, name = \"{name}\", rpc = \"{rpc}\" }}"))
        .collect();
    let args = |at: usize| {
        let (name, rpc, http) = &nodes[at];
        let dir = manager.dir.path().display();
        let config = manager.path(&format!("{name}.toml"));
        let text = format!(
            "[node]\nname = \"{name}\"\n[storage]\ndata_dir = \"{dir}/{name}\"\nfree_reserve = \"16MiB\"\nballast = 0\n\
             log_prealloc = \"1MiB\"\n[peer]\nlisten = \"{rpc}\"\n[http]\nlisten = [\"{http}\"]\n[tls]\n\
             cert_file = \"{dir}/{name}.pem\"\nkey_file = \"{dir}/{name}.key\"\nca_file = \"{dir}/ca.pem\"\n\
             [cluster]\npeers = [{}]\n",
            peers.join(", ")
        );
        fs::write(&config, text).unwrap();
        vec!["--config".to_owned(), config.to_str().unwrap().to_owned()]
    };
    let first = |at| manager.start(Service { args: args(at), ..Service::default() });
    // The other two nodes report to another manager, or to none.
    let quiet = |at| {
        let environment = vec![("NOTIFY_SOCKET", String::new())];
        manager.start(Service { args: args(at), environment, ..Service::default() })
    };
    let mut n1 = quiet(0);
    let mut n2 = quiet(1);
    let ready = |at: usize| {
        let reply = Http::new(nodes[at].2).get("/health/ready").map_err(|error| error.to_string())?;
        if reply.status == 200 { Ok(()) } else { Err(reply.to_string()) }
    };
    let mut n3 = first(2);
    let messages = manager.messages_until(|message| message == "READY=1");
    assert!(messages.iter().any(|message| message.starts_with("STATUS=")), "{messages:?}");
    wait_until("all three serve", || (0..3).try_for_each(ready));

    // The node is alone, but has all of its data: it is not ready, and alive.
    [&mut n1, &mut n2, &mut n3].into_iter().for_each(|node| node.kill());
    let mut n3 = first(2);
    let extended = |message: &str| message.starts_with("EXTEND_TIMEOUT_USEC=");
    let mut messages = manager.messages_until(extended);
    // The end of a reload must not be mistaken for the end of the start.
    n3.signal(Signal::HUP);
    wait_until("the configuration is read again", || {
        let log = n3.log_text();
        if log.contains("configuration reloaded") { Ok(()) } else { Err(log) }
    });
    for _ in 0..2 {
        messages.extend(manager.messages_until(extended));
    }
    assert!(!messages.iter().any(|message| message == "READY=1" || message.contains("RELOADING")), "{messages:?}");
    let others = [quiet(0), quiet(1)];
    let messages = manager.messages_until(|message| message == "READY=1");
    let status = messages.iter().rev().find(|message| message.starts_with("STATUS=")).cloned();
    let status = status.unwrap_or_else(|| messages.join(", "));
    let leads = status.starts_with("STATUS=leader, ");
    let follows = [" of n1, term ", " of n2, term "].iter().any(|of| status.contains(of));
    assert!(leads || follows, "{status}");

    // If the others stay away, the boot of the host continues.
    n3.stop();
    drop(others);
    let _n3 = first(2);
    manager.messages_until(|message| message == "READY=1");
    assert!(ready(2).is_err());
}

#[test]
fn a_node_that_waits_for_an_operator_is_ready_and_names_the_reason() {
    let manager = Manager::new();
    let mut args = manager.single_node_args(own_address());
    let rpc = own_address().to_string();
    let seeds = format!("discovery.seeds={}", own_address());
    args.extend(["--set", "cluster.form=init", "--set", &seeds, "--rpc", &rpc].map(str::to_owned));
    let mut daemon = manager.start(Service { args, ..Service::default() });
    let messages = manager.messages_until(|message| message == "READY=1");
    let status = position(&messages, "STATUS=not in a cluster yet: waiting for `konsulctl cluster init`");
    assert!(messages[status].contains("discovery alone does not join"), "{messages:?}");
    let log = daemon.log_text();
    assert!(log.contains("run `konsulctl cluster init` on this host"), "{log}");
    daemon.signal(Signal::TERM);
    assert!(daemon.wait_exit().success(), "{}", daemon.log_text());
}

#[test]
fn a_node_with_discovery_and_without_a_token_warns_that_it_forms_a_cluster_of_its_own() {
    let manager = Manager::new();
    let mut args = manager.single_node_args(own_address());
    args.extend(["--set".to_owned(), format!("discovery.seeds={}", own_address())]);
    let daemon = manager.start(Service { args, ..Service::default() });
    manager.messages_until(|message| message == "READY=1");
    let log = daemon.log_text();
    assert!(log.contains("forms a cluster of its own; discovery alone does not join"), "{log}");
}

#[test]
fn a_reload_notifies_reloading_and_then_ready_whether_it_succeeds_or_fails() {
    let manager = Manager::new();
    let config = manager.path("konsul.toml");
    fs::write(&config, "[http]\nvalue_bytes_max = \"64KiB\"\n").unwrap();
    let mut args = manager.single_node_args(own_address());
    args.extend(["--config", config.to_str().unwrap()].map(str::to_owned));
    let mut daemon = manager.start(Service { args, ..Service::default() });
    manager.messages_until(|message| message == "READY=1");
    for (text, said) in [
        ("[http]\nvalue_bytes_max = \"128KiB\"\n", "configuration reloaded"),
        ("[http]\nvalue_bytes_max = \"a lot\"\n", "the configuration was not reloaded"),
    ] {
        fs::write(&config, text).unwrap();
        daemon.signal(Signal::HUP);
        let messages = manager.messages_until(|message| message.starts_with("RELOADING=1"));
        let since = messages.last().unwrap().lines().find_map(|line| line.strip_prefix("MONOTONIC_USEC="));
        assert!(since.unwrap().parse::<u64>().unwrap() > 0, "since when, in the same message");
        manager.messages_until(|message| message == "READY=1");
        assert!(daemon.log_text().contains(said), "{}", daemon.log_text());
    }
    daemon.stop();
}
