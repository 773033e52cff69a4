//! Forms a new cluster. Each way of doing that has a module.
//!
//! The founder writes the id of the cluster, then its access control, and last its own admission. It serves no client
//! before that, and repeats the steps after a crash. A node without any configuration forms a cluster of one by itself,
//! as `init` does.
//!
//! The worst outcome is forming two clusters, because both would acknowledge writes and they cannot be merged. Every method of forming a
//! cluster therefore selects one founder first:
//!
//! | method | founder |
//! |---|---|
//! | `cluster init` | the host that the operator chose |
//! | a bootstrap token | elected by the token's holders, which store their votes on disk |
//! | `cluster.peers` | the peer with the lowest id, once all others have confirmed that no cluster exists |

pub mod access;
pub mod bootstrap_token;
pub mod init;
pub mod static_peers;
