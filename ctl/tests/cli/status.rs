//! `konsulctl status`, with the responses that the daemon's own tests record.

use super::{
    run::{assert_code, run, stderr, stdout},
    server::Server,
};
use serde_json::Value;
use std::process::Output;

const RESPONSES: &str = include_str!("../../../daemon/api/testdata/problems.jsonl");

fn server_in(situation: &str) -> Server {
    let mut recorded = RESPONSES.lines().map(|line| serde_json::from_str::<Value>(line).expect("a situation"));
    let mut found = recorded.find(|recorded| recorded["about"] == situation).expect(situation);
    let server = Server::start();
    server.with(|state| state.problems = serde_json::from_value(found["answer"].take()).expect("the problems"));
    server
}

fn konsulctl(server: &Server, args: &[&str]) -> Output {
    run(server, tempfile::tempdir().expect("directory").path(), args)
}

/// Returns the lines before those about the cluster.
fn problem_lines(situation: &str) -> Vec<String> {
    let output = konsulctl(&server_in(situation), &["status"]);
    assert_code(&output, 0);
    stdout(&output).lines().take_while(|line| !line.starts_with("Cluster ")).map(without_age).collect()
}

/// The age of a recorded time depends on the day of the test.
fn without_age(line: &str) -> String {
    line.split_once("Z (").map_or_else(|| line.to_owned(), |(before, _)| format!("{before}Z"))
}

#[test]
fn the_headline_is_followed_by_the_cause_the_next_step_and_the_runbook() {
    assert_eq!(problem_lines("everything works"), ["Status             Everything works"]);
    assert_eq!(
        problem_lines("all instances fail"),
        [
            "Status             web is down on n1, n2 and n3",
            "  Since            2027-01-15T07:50:00Z",
            "  Cause            too many connections",
            "  Next step        konsulctl services web",
            "  Runbook          /usr/share/konsul/runbooks/services-failing.md",
        ]
    );
}

#[test]
fn each_of_several_problems_has_its_own_advice_unless_another_one_explains_it() {
    assert_eq!(
        problem_lines("two services fail, and one on a host that is off"),
        [
            "Status             a7 is silent: mail is down, and 2 more problems",
            "Problem            a7 is silent: mail is down",
            "  Since            2027-01-15T07:50:00Z",
            "  Next step        konsulctl nodes a7",
            "  Runbook          /usr/share/konsul/runbooks/agent-silent.md",
            "Problem            db is down on n1",
            "  Since            2027-01-15T07:50:00Z",
            "  Cause            too many connections",
            "  Next step        konsulctl services db",
            "  Runbook          /usr/share/konsul/runbooks/services-failing.md",
            "Problem            web is down on n1",
            "  Since            2027-01-15T07:50:00Z",
            "  Cause            too many connections",
            "  Next step        konsulctl services web",
            "  Runbook          /usr/share/konsul/runbooks/services-failing.md",
        ]
    );
}

#[test]
fn a_client_without_permission_for_the_status_sees_its_problems_and_is_still_refused() {
    let server = server_in("a visitor who sees services");
    let output = konsulctl(&server, &["status"]);
    assert_code(&output, 1);
    assert_eq!(
        stdout(&output).lines().map(without_age).collect::<Vec<_>>(),
        [
            "Status             web is down",
            "  Since            2027-01-15T07:50:00Z",
            "  Next step        konsulctl services web",
            "  Runbook          /usr/share/konsul/runbooks/services-failing.md",
            "Servers            3 of 3 healthy",
            "Failure tolerance  1",
            "No permission for  hosts (node:read), backups, certificates and the leader (operator:read)",
        ]
    );
    assert!(stderr(&output).starts_with("Error: Permission denied"), "{}", stderr(&output));

    let json = konsulctl(&server, &["status", "--json"]);
    assert_code(&json, 1);
    assert_eq!(stdout(&json), "");
}

#[test]
fn a_client_without_permission_for_the_status_learns_that_there_is_no_leader() {
    let server = server_in("a visitor who sees services");
    server.with(|state| state.is_leaderless = true);
    let output = konsulctl(&server, &["status"]);
    assert_code(&output, 1);
    let shown = stdout(&output);
    assert!(shown.starts_with("Status             This node cannot reach a leader"), "{shown}");
    assert!(shown.contains("/runbooks/no-leader.md\nProblem            web is down\n"), "{shown}");
}

#[test]
fn a_missing_leader_is_shown_first_even_if_the_problems_lack_it() {
    let server = server_in("all instances fail");
    server.with(|state| state.is_leaderless = true);
    let shown = stdout(&konsulctl(&server, &["status"]));
    assert!(shown.starts_with("Status             This node cannot reach a leader"), "{shown}");
    assert!(shown.contains("/runbooks/no-leader.md\nProblem            web is down"), "{shown}");
}

#[test]
fn a_node_that_cannot_give_its_status_still_leads_to_a_runbook() {
    let server = server_in("all instances fail");
    for (error, runbook) in [
        ((500, "No cluster leader: this host reaches none of its servers (10.0.0.1:8300)"), "agent-silent.md"),
        ((503, "this node is not ready"), "services-failing.md"),
    ] {
        server.with(|state| state.status_error = Some(error));
        let output = konsulctl(&server, &["status"]);
        assert!(!output.status.success() && stdout(&output).contains(runbook), "{output:?}");
    }
    let stopped = konsulctl(&server, &["--server", "http://127.0.0.1:1", "status"]);
    assert_code(&stopped, 1);
    assert!(stdout(&stopped).contains("on its host: systemctl status konsul\n"), "{stopped:?}");
}
