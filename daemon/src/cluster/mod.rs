//! Forms a cluster and admits nodes to it.  Knows nothing about: keys and values.

pub mod agent_copies;
pub mod agent_entry;
pub mod attempts;
pub mod audit;
mod bootstrap;
pub mod ca;
pub mod catalog_address;
pub mod clock_skew;
pub mod cluster_host;
pub mod datacenter;
pub mod discovery;
pub mod enrol;
pub mod entry;
pub mod entry_requests;
pub mod existing_cluster;
mod founding_promise;
pub mod identity;
mod join;
pub mod leader_search;
pub mod liveness;
pub mod local;
pub mod refusals;
pub mod restart_permit;
pub mod take_over;
pub mod token;

pub use bootstrap::{MayFormCluster, NewNode, join_or_form};
pub use founding_promise::FoundingPromise;
pub use join::{JoinRequest, JoinResponse};
