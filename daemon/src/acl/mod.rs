//! Access control: identifies clients and decides what they may do.
//!
//! Permissions are read from the same [`konsul_state::View`] as the data, so they are as current as the response. `konsul-state` contains
//! the rules themselves; this module caches each compiled policy until that policy changes. A login exchanges a signed
//! token, whose issuer a [`JwtLoginMethod`] names, for a token of the cluster.
//!
//! Knows nothing about: the API, DNS, Raft.
//!
//! A change contains the index of the newest permissions that its node knows, and its basis: the rows that the check
//! has read. After a later revocation, the state machine computes the basis again, and refuses the change if it
//! differs. So a node that is behind permits nothing that was revoked, and the revocations of other clients cost
//! nothing.
//!
//! With `local_lookup`, DNS and clients on loopback may read all hosts and services that their token does not deny.
//! That permission is added to the request, so it applies neither to writes nor across links. A query checks
//! permissions, and removes the output and the definition of checks, before any filter sees a row. The index of a list
//! reveals nothing that the client may not read.
//!
//! A hidden name or id gets the same response as a missing one, with these exceptions. A client that may write some
//! services, checks or sessions learns whether an id is in use, and so does a `get` in a transaction for a host that
//! the client may read. Any client can run a prepared query whose name it knows. A list with readable entries shows
//! whether others are hidden.

mod guard;
mod issuers;
mod link_policy;
mod method;
mod mode;
mod policy_cache;
mod refusals;
mod resolver;
mod secrets;
mod token_label;

pub use guard::lookup::{
    is_enforced_anonymous, may_see_check_details, may_see_whole_catalog, require_token_to_list, shown_check,
    shown_checks,
};
pub use guard::{AclGuard, Denied, Visibility, from_api_rules, to_api_rules};
pub use issuers::{IssuerKeyCache, KeyFetchError, LoginError};
pub use link_policy::parse_link_policy;
pub use method::JwtLoginMethod;
pub(crate) use method::MethodConfig;
pub(crate) use mode::api_mode;
pub use refusals::{MissingPermission, Refusal, Refusals};
pub use resolver::{AccessError, AclResolver, Caller, Principal, needs_token};
pub(crate) use secrets::{accessor_of_secret, without_secrets, without_uuids};
pub(crate) use token_label::token_label;
