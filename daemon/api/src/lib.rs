//! The types of Konsul's HTTP API, exactly as they are serialized.
//!
//! There are two groups of types: those of Consul's API (`kv`, `txn`, `session`, `status`, `agent`, `operator`), whose format Consul
//! defines, and Konsul's own (`batch`, `cluster`, `ca`, `history`, `join_token`, `audit`, `health`, `archive`, `recover`, `problems`,
//! `key_page`, `link`, `migration`).
//!
//! The programs also share small functions: `text` decodes files that users edit, `hcl` parses them, `time` formats times, `duration` and
//! `quote` use the notation of Go, `epoch` orders recoveries, `availability` decides whether a host may stop, `unit_report` carries the
//! state of a systemd unit, `error_reason` names why a request has failed, `text_formats` reads the other texts that carry a fact,
//! `sync_steps` paces the writing of large files, and `error`, `number` and `sync` are used everywhere. This crate does no I/O and does not
//! know where values come from.
//!
//! The log and HTTP formats are in different crates, because Consul's clients dictate only the HTTP format.

#![warn(missing_docs)]

pub mod acl;
pub mod agent;
pub mod app;
pub mod archive;
pub mod audit;
pub mod availability;
pub mod batch;
mod bytes64;
pub mod ca;
pub mod catalog;
pub mod cluster;
pub mod duration;
pub mod epoch;
pub mod error;
pub mod error_reason;
pub mod event;
pub mod hcl;
pub mod headers;
pub mod health;
pub mod history;
pub mod identity;
pub mod join_token;
pub mod key_page;
pub mod kv;
pub mod link;
pub mod migration;
pub mod node_name;
pub mod number;
pub mod operator;
pub mod prepared_query;
pub mod problems;
pub mod quote;
mod reason;
pub mod reboot;
pub mod recover;
pub mod restart_impact;
pub mod session;
pub mod settings;
pub mod sync;
pub mod sync_steps;
pub mod text;
pub mod text_formats;
pub mod time;
pub mod time_span;
pub mod token;
pub mod txn;
pub mod unit_report;
pub mod upgrade;
