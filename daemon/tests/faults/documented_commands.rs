//! Runs the commands of `daemon/docs/other-clusters.md` exactly as printed, on hosts with their own names, addresses and files. Only the
//! network and the token connect the hosts.

use crate::support::host::Host;
use crate::support::janitor::Janitor;
use crate::support::net::{self, Net};
use crate::support::wait::ensure;
use crate::support::{skip, wait_until};
use konsul_api::cluster::{ClusterStatus, Member, Role};
use std::fs;
use std::path::Path;

const PAGE: &str = include_str!("../../docs/other-clusters.md");

/// Returns the lines in the console blocks of one section of the page, each with the number of its host.
fn commands(part: &str) -> Vec<(usize, String)> {
    let start = PAGE.find(&format!("# {part}\n")).unwrap_or_else(|| panic!("the page has no section {part:?}"));
    let text = &PAGE[start..];
    let end = ["\n## ", "\n### "].iter().filter_map(|next| text.find(next)).min().unwrap_or(text.len());
    let typed = text[..end].lines().filter_map(|line| {
        let (host, line) = line.strip_prefix('n')?.split_once("$ ")?;
        Some((host.parse().ok()?, line.trim().to_owned()))
    });
    typed.collect()
}

fn status(host: &mut Host) -> Result<ClusterStatus, String> {
    let (code, shown) = host.run("konsulctl cluster status --json");
    ensure(code == 0, &shown)?;
    serde_json::from_str(&shown).map_err(|e| format!("{e} in {shown}"))
}

/// Waits until every host reports this many voters, one of them the leader, with encrypted connections.
fn wait_for_voters(hosts: &mut [Host], wanted: usize) {
    for host in hosts {
        wait_until(&format!("{} sees {wanted} voters", host.name), || {
            let status = status(host)?;
            let voters = status.members.iter().filter(|member| member.voter).count();
            ensure(voters == wanted && status.members.len() == wanted, format!("{:?}", status.members))?;
            ensure(status.has_quorum && status.leader.is_some(), "no leader")?;
            let own = |member: &Member| member.name == status.node.name;
            let open: Vec<&str> = status
                .members
                .iter()
                .filter(|member| !own(member) && member.encryption.as_deref() != Some("TLS 1.3"))
                .map(|member| member.name.as_str())
                .collect();
            ensure(status.node.role != Role::Leader || open.is_empty(), format!("no TLS with {open:?}"))?;
            // The leader counts only voters that it has heard from lately.
            let tolerance = u32::try_from((wanted - 1) / 2).unwrap();
            ensure(status.failure_tolerance == tolerance, format!("{} may fail", status.failure_tolerance))
        });
        let table = host.run_ok("konsulctl cluster status");
        for n in 1..=wanted {
            let row =
                table.lines().find(|line| line.starts_with(&format!("n{n} "))).unwrap_or_else(|| panic!("{table}"));
            assert!(row.contains(&format!("10.77.0.{n}:8300")) && row.contains(" yes "), "{table}");
        }
        assert!(table.contains(&format!("{} of {wanted} voters", wanted / 2 + 1)), "{table}");
    }
}

/// Runs a line on a host. `TOKEN` stands for the last token that was printed. After the start of a daemon, waits until it answers, as users
/// do.
fn run_line(hosts: &mut [Host], number: usize, line: &str, token: &mut String) {
    let host = &mut hosts[number - 1];
    // A user would paste the token into the prompt.
    let pasted = if line.ends_with("join -") { format!("echo TOKEN | {line}") } else { line.to_owned() };
    let shown = host.run_ok(&pasted.replace("TOKEN", token));
    println!("{}$ {line}\n{shown}", host.name);
    if let Some(made) = shown.lines().find(|line| line.starts_with("konsul-join-v1.")) {
        made.clone_into(token);
    }
    if line.ends_with('&') {
        wait_until(&format!("{} answers", host.name), || {
            let (code, shown) = host.run("konsulctl health --live");
            ensure(code == 0, shown)
        });
    }
}

/// Returns the member's id, and for how long it has been silent, from the leader's status.
fn member(hosts: &mut [Host], name: &str) -> Result<(u64, u64), String> {
    for host in hosts {
        let status = status(host)?;
        let member = status.members.into_iter().find(|member| member.name == name);
        if let Some(Member { id, last_contact_ms: Some(silent_ms), .. }) = member {
            return Ok((id, silent_ms));
        }
    }
    Err(format!("no leader that knows of {name}"))
}

/// Runs the section of the page about a host that lost its data.
fn lose_the_data_of_the_third(hosts: &mut [Host], start: &str, token: &mut String) {
    let (before, _) = wait_until("the leader hears n3", || member(&mut hosts[..2], "n3"));
    hosts[2].run("kill -9 $! && wait $!");
    hosts[2].run_ok("rm -rf /var/lib/konsul");
    run_line(hosts, 3, start, token);
    // An operator is never so fast that the lost node still seems to be alive.
    wait_until("the others miss n3", || {
        let (_, silent_ms) = member(&mut hosts[..2], "n3")?;
        ensure(silent_ms > 2_000, format!("heard {silent_ms} ms ago"))
    });
    let typed = commands("A host that lost its data");
    assert!(typed.iter().any(|(number, line)| *number == 3 && line.contains("cluster join")), "{typed:?}");
    for (number, line) in &typed {
        run_line(hosts, *number, line, token);
    }
    wait_for_voters(&mut hosts[..3], 3);
    let (after, _) = wait_until("the leader hears n3 again", || member(&mut hosts[..2], "n3"));
    assert!(after > before, "n3 was node {before}, and is node {after}");
    assert_eq!(hosts[2].run_ok("konsulctl kv get app/color"), "blue");
}

#[test]
fn the_documented_commands_create_a_cluster_of_three_and_grow_it_to_five() {
    if let Some(why) = net::skip_reason() {
        return skip(&why);
    }
    // This number is far from those of the other networks of this process.
    const SERIAL: u32 = 1_000;
    let dir = tempfile::Builder::new().prefix("konsul-").tempdir().unwrap().keep();
    let _janitor = Janitor::start(&dir, &net::prefix(SERIAL));
    let net = Net::create(SERIAL, 5);
    let mut hosts: Vec<Host> = (1..=5).map(|number| Host::start(&net, number, &dir)).collect();
    let mut token = String::new();
    let typed = commands("Three hosts without packages");
    let requested = typed.iter().filter(|(_, line)| line.starts_with("konsulctl cluster")).count();
    assert_eq!(requested, 5, "init, token, join, join, and a look: {typed:?}");
    for (number, line) in &typed {
        run_line(&mut hosts, *number, line, &mut token);
    }
    wait_for_voters(&mut hosts[..3], 3);
    let start = typed.iter().find(|(_, line)| line.starts_with("konsuld ")).expect("the page starts konsuld").1.clone();
    lose_the_data_of_the_third(&mut hosts, &start, &mut token);

    // Two more nodes join with the same commands.
    run_line(&mut hosts, 1, "konsulctl cluster generate-token --uses 2", &mut token);
    for number in [4, 5] {
        run_line(&mut hosts, number, &start, &mut token);
        run_line(&mut hosts, number, "konsulctl cluster join TOKEN", &mut token);
    }
    wait_for_voters(&mut hosts, 5);
    // Each host has its own key.
    assert_own_keys(&dir);
    for host in &mut hosts {
        // The node ends successfully after SIGTERM, which systemd sends.
        host.run_ok("kill $! && wait $!");
    }
}

fn assert_own_keys(dir: &Path) {
    let keys: Vec<Vec<u8>> = (1..=5)
        .map(|number| {
            let file = dir.join(format!("n{number}/konsul/tls/node.key"));
            fs::read(&file).unwrap_or_else(|e| panic!("{}: {e}", file.display()))
        })
        .collect();
    for (at, key) in keys.iter().enumerate() {
        assert!(!key.is_empty() && !keys[..at].contains(key), "two hosts have the same key");
    }
}
