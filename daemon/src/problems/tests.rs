//! Tests the responses in everyday situations with a golden file, from which `konsulctl` also tests its messages. `UPDATE=1` rewrites it,
//! and the diff shows the effect of a changed rule.

use super::catalog::tests::{CriticalCheck, put, state_with_checks};
use super::cluster::tests::status;
use super::*;
use crate::backup::BackupRun;
use konsul_api::acl::{AgentEnforcedPermissions, AgentEnforcedRule};
use konsul_state::{Index, Proposal as _, Store, WriteClusterRecord};
use std::path::Path;

const NOW_MS: u64 = 1_800_000_000_000;
const MINUTE_MS: u64 = 60_000;
const HOUR_MS: u64 = 60 * MINUTE_MS;
const DAY_MS: u64 = 24 * HOUR_MS;

const ALIVE: [&str; 3] = ["alive"; 3];
const ONE_DOWN: [&str; 3] = ["alive", "alive", "down"];
const WEB: [(&str, &str); 3] = [("n1", "web"), ("n2", "web"), ("n3", "web")];
const REFUSED: &str = "HTTP GET http://127.0.0.1:80/: 500 Internal Server Error Output: too many connections";

/// Everything works, unless a field says otherwise.
#[derive(Clone, Copy)]
struct Situation<'a> {
    about: &'a str,
    members: &'a [&'a str],
    may_fail: u32,
    has_leader: bool,
    instances: &'a [(&'a str, &'a str)],
    failing: &'a [CriticalCheck<'a>],
    /// How long the checks have been failing.
    lasts_ms: u64,
    backup_age_ms: u64,
    certificate_left_ms: Option<u64>,
    /// How long a message has been waiting for its receiver.
    message_age_ms: Option<u64>,
    /// The resources that the client may read, and the prefix of their names; `None`: everything.
    reads: Option<&'a [(&'a str, &'a str)]>,
}

const HEALTHY: Situation<'_> = Situation {
    about: "everything works",
    members: &ALIVE,
    may_fail: 1,
    has_leader: true,
    instances: &WEB,
    failing: &[],
    lasts_ms: 10 * MINUTE_MS,
    backup_age_ms: HOUR_MS,
    certificate_left_ms: None,
    message_age_ms: None,
    reads: None,
};

fn failing<'a>(host: &'a str, service: &'a str) -> CriticalCheck<'a> {
    CriticalCheck { host, service, id: service, output: REFUSED }
}

fn silent(host: &str) -> CriticalCheck<'_> {
    CriticalCheck { host, service: "", id: "serfHealth", output: "Agent not live or unreachable" }
}

fn maintained(host: &str) -> CriticalCheck<'_> {
    CriticalCheck { host, service: "", id: "_node_maintenance", output: "new kernel" }
}

fn response_to(situation: &Situation<'_>) -> Problems {
    let Situation { members, may_fail, has_leader, instances, failing, .. } = *situation;
    let since_ms = NOW_MS - situation.lasts_ms;
    let state = state_with_checks(instances, failing, since_ms);
    confirm_open(state.store());
    if let Some(age_ms) = situation.message_age_ms {
        let record = serde_json::json!({ "queue": [{ "id": "1", "time": NOW_MS - age_ms }] });
        put(&state, NOTIFICATIONS_KEY, record.to_string().as_bytes());
        let settings = cluster_settings::tests::stored(&[("", "notify.to", "mailto:ops@example.net")]);
        write_record(state.store(), cluster_settings::RECORD_KEY, &settings.encode());
    }
    let view = state.store().view().unwrap();
    let guard = situation.reads.map_or(AclGuard::ALLOW_ALL, |reads| {
        let rule = |(resource, name): &(&str, &str)| AgentEnforcedRule {
            resource: (*resource).to_owned(),
            name: (*name).to_owned(),
            is_prefix: true,
            level: "read".to_owned(),
            is_lookup: false,
        };
        let rules = reads.iter().map(rule).collect();
        AclGuard::from_agent_permissions(&AgentEnforcedPermissions { rules, ..AgentEnforcedPermissions::default() })
    });
    let facts = ProblemInputs {
        status: status(members, may_fail, has_leader),
        faults_by_member: BTreeMap::new(),
        unheard_leader: None,
        links: Vec::new(),
        state_full_message: None,
        cert_expiries: CertificateExpiries {
            node_cert_ms: situation.certificate_left_ms.map(|ms| NOW_MS + ms),
            ca_ms: None,
        },
        permanent_learner_ids: BTreeSet::new(),
        datacenter: "dc1".to_owned(),
        member_datacenters: Vec::new(),
        now_ms: NOW_MS,
        problems_max: PROBLEMS_MAX,
    };
    let done = Some(BackupRun { reported_at_ms: NOW_MS - situation.backup_age_ms, index: 1, bytes: 1, took_ms: 1 });
    let reported = LastBackupRuns { saved: done, verified: done, saved_in_destination: None };
    visible_problems(&view, &guard, &facts, &reported).unwrap()
}

#[test]
fn the_problems_of_common_situations_match_the_golden_file() {
    let many: Vec<String> = (10..40).map(|number| format!("app{number}")).collect();
    let many: Vec<(&str, &str)> = many.iter().map(|name| ("n3", name.as_str())).collect();
    let only_on_n3 = [("n1", "web"), ("n3", "web"), ("n3", "db")];
    let everything = [failing("n1", "web"), failing("n2", "web"), failing("n3", "web")];
    let (services, hosts) = (("service", ""), ("node", ""));
    let situations = [
        HEALTHY,
        Situation { about: "a member is off", members: &ONE_DOWN, may_fail: 0, ..HEALTHY },
        Situation {
            about: "a member with many services is off",
            members: &ONE_DOWN,
            may_fail: 0,
            instances: &many,
            failing: &[silent("n3")],
            ..HEALTHY
        },
        Situation { about: "the leader is off", members: &["alive", "alive", "down"], has_leader: false, ..HEALTHY },
        Situation { about: "a majority is off", members: &["alive", "down", "down"], has_leader: false, ..HEALTHY },
        Situation { about: "an agent is off", instances: &[("a7", "db")], failing: &[silent("a7")], ..HEALTHY },
        Situation { about: "a host is in maintenance", failing: &[maintained("n3")], ..HEALTHY },
        Situation {
            about: "a maintenance stops a service",
            instances: &only_on_n3,
            failing: &[maintained("n3")],
            ..HEALTHY
        },
        Situation {
            about: "a maintenance was forgotten",
            failing: &[maintained("n3")],
            lasts_ms: 3 * DAY_MS,
            ..HEALTHY
        },
        Situation { about: "an instance fails", failing: &everything[..1], ..HEALTHY },
        Situation { about: "all instances fail", failing: &everything, ..HEALTHY },
        Situation {
            about: "two services fail, and one on a host that is off",
            instances: &[("n1", "web"), ("n1", "db"), ("a7", "mail")],
            failing: &[failing("n1", "web"), failing("n1", "db"), silent("a7")],
            ..HEALTHY
        },
        Situation {
            about: "a check of a host fails",
            failing: &[CriticalCheck { host: "n2", service: "", id: "disk", output: "DISK CRITICAL\n/var is full" }],
            ..HEALTHY
        },
        Situation {
            about: "a name that a shell would misunderstand",
            instances: &[("n1", "a;reboot")],
            failing: &[failing("n1", "a;reboot")],
            ..HEALTHY
        },
        Situation { about: "no backup for three days", backup_age_ms: 3 * DAY_MS, ..HEALTHY },
        Situation { about: "a certificate was not renewed", certificate_left_ms: Some(7 * HOUR_MS), ..HEALTHY },
        Situation { about: "a webhook is dead", message_age_ms: Some(HOUR_MS), ..HEALTHY },
        Situation {
            about: "a visitor without access",
            failing: &everything,
            reads: Some(&[("key", "app/")]),
            ..HEALTHY
        },
        Situation { about: "a visitor who sees some services", reads: Some(&[("service", "shop"), hosts]), ..HEALTHY },
        Situation { about: "a visitor who sees services", failing: &everything, reads: Some(&[services]), ..HEALTHY },
        Situation { about: "a visitor who sees services and hosts", reads: Some(&[services, hosts]), ..HEALTHY },
    ];
    let found: Vec<String> = situations
        .iter()
        .map(|situation| serde_json::json!({ "about": situation.about, "answer": response_to(situation) }).to_string())
        .collect();
    let found = format!("{}\n", found.join("\n"));
    let golden = Path::new(env!("CARGO_MANIFEST_DIR")).join("api/testdata/problems.jsonl");
    if std::env::var_os("UPDATE").is_some() {
        std::fs::write(&golden, &found).unwrap();
    }
    let expected = std::fs::read_to_string(&golden).unwrap_or_default();
    for (found, expected) in found.lines().zip(expected.lines()) {
        assert_eq!(found, expected, "UPDATE=1 writes the file again");
    }
    assert_eq!(found.len(), expected.len(), "UPDATE=1 writes the file again");
}

/// These clusters have no access control, on purpose.
fn confirm_open(store: &Store) {
    write_record(store, b"confirmed-open", &[]);
}

fn write_record(store: &Store, key: &[u8], value: &[u8]) {
    let mut command = Vec::new();
    WriteClusterRecord { key, value, index: 0 }.encode(&mut command);
    let next = Index::new(store.view().unwrap().applied_index().unwrap().get() + 1);
    let mut batch = store.batch().unwrap();
    batch.apply(next, &command).unwrap();
    batch.commit().unwrap();
}
