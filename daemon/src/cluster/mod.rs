//! Forms a cluster and admits nodes to it.  Knows nothing about: keys and values.

pub mod agent_entry;
pub mod agent_release;
pub mod ca;
pub mod catalog_address;
pub mod clock_skew;
pub mod cloned_hosts;
pub mod cluster_host;
pub mod datacenter;
pub mod discovery;
pub mod enrol;
pub mod failure_rate_limit;
pub mod forming;
pub mod identity;
pub mod init_or_join_requests;
pub mod leader_search;
pub mod link_row;
pub mod liveness;
pub mod local_address;
pub mod new_node;
pub mod origin;
pub mod quorum_loss_recovery;
pub mod refusals;
pub mod replaced_servers;
pub mod server_entry;
pub mod token;
