//! Real processes that are killed, paused, isolated and damaged, and whose disks fill up. Acknowledged writes survive, and a node that
//! cannot know the current state refuses to answer.
//!
//! These tests take long, or need root or other programs. `scripts/test faults` runs them.

#![allow(clippy::unwrap_used, clippy::disallowed_methods, clippy::expect_used, reason = "tests")]

mod agent_copies;
mod agent_fleet;
mod agent_link;
mod agent_outage;
mod agent_reads;
mod agent_traffic;
mod agent_upgrade;
mod agents;
mod answered_writes;
mod apply;
mod attacks;
mod authors;
mod autopilot;
mod backup;
mod backup_jobs;
mod bucket;
mod by_domain;
mod ca;
mod crash;
mod damage;
mod disk;
mod distance;
mod diverged;
mod doctor;
mod documented_commands;
mod encryption;
mod examples;
mod external_checks;
mod first_release;
#[path = "../identity/forged.rs"]
mod forged;
mod host_names;
mod https;
mod key_history;
mod linearizability;
mod local_faults;
mod locks;
mod many_agents;
mod membership;
#[path = "../discovery/moto.rs"]
mod moto;
mod newcomers;
mod notifications;
#[path = "../peer/old_tls.rs"]
mod old_tls;
mod other_clients;
mod outage;
mod own_certificates;
mod own_node_restart;
mod partial_partition;
mod partition;
mod pause;
mod permissions;
mod point_in_time;
mod process;
mod progress;
mod recovery;
mod recovery_mistakes;
mod refusals;
mod reload;
mod request_path;
mod restore_mistakes;
mod restored_locks;
mod second_cluster;
mod second_site;
mod secrets;
mod segments;
mod snapshot;
#[allow(dead_code, unused_imports, clippy::explicit_write, reason = "shared with tests that use the rest of it")]
#[path = "../support/mod.rs"]
mod support;
mod token_join;
mod tokens;
#[cfg(feature = "otlp")]
mod traced;
mod upgraded;
