//! Forms a cluster and admits nodes to it.  Knows nothing about: keys and values.

pub mod agent_entry;
mod bootstrap;
pub mod ca;
pub mod catalog_address;
pub mod clock_skew;
pub mod cloned_hosts;
pub mod cluster_host;
pub mod datacenter;
pub mod discovery;
pub mod enrol;
pub mod entry;
pub mod existing_cluster;
pub mod failure_rate_limit;
mod founding_promise;
pub mod identity;
pub mod init_or_join_requests;
mod join;
pub mod leader_search;
pub mod link_row;
pub mod liveness;
pub mod local_address;
pub mod quorum_loss_recovery;
pub mod refusals;
pub mod replaced_servers;
pub mod token;

pub use bootstrap::{MayFormCluster, NewStaticPeer, join_or_form};
pub use founding_promise::{FoundingPromise, MetMember};
pub use join::{JoinRequest, JoinResponse};
