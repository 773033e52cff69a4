//! Files that currently exceed the limits of `shape`. A value may only decrease. A new line needs the same reason as its neighbours.

pub(super) const LONG_FUNCTIONS: &[(&str, usize)] = &[];

/// Most of these are tables: of metrics, of settings, or of the fields of a JSON object.
pub(super) const WIDE_TYPES: &[(&str, usize)] = &[
    ("daemon/api/src/acl.rs Token", 14),
    ("daemon/api/src/agent.rs AgentService", 13),
    ("daemon/api/src/archive.rs ArchiveInfo", 16),
    ("daemon/api/src/archive.rs RestoreResponse", 14),
    ("daemon/api/src/cluster.rs NodeStatus", 18),
    ("daemon/api/src/operator.rs ServerState", 14),
    ("daemon/replication/src/metrics/raft.rs RaftMetrics", 31),
    ("daemon/replication/src/metrics/storage.rs StorageMetrics", 18),
    ("daemon/replication/src/raft/replica/status.rs Status", 16),
    ("daemon/src/checks/definition/check.rs CheckFields", 28),
    ("daemon/src/backup/header.rs Header", 13),
    ("daemon/src/config/args.rs Args", 16),
    ("daemon/src/http/limits/mod.rs HttpLimits", 14),
    ("daemon/src/http/config.rs HostContext", 13),
    ("daemon/src/http/routes/acl/body.rs AclObjectBody", 13),
    ("daemon/src/leader/autopilot/report.rs ServerReport", 13),
    ("daemon/src/metrics/mod.rs Metrics", 15),
    ("daemon/state/src/catalog/service.rs Service", 13),
    ("daemon/state/src/check.rs Check", 13),
];

pub(super) const LARGE_TYPES: &[(&str, usize)] = &[];

pub(super) const METHOD_CYCLES: &[(&str, usize)] = &[("daemon config::Validator", 2)];

pub(super) const MODULE_CYCLES: &[(&str, usize)] = &[];
