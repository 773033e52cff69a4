//! Access control: identifies clients and decides what they may do.
//!
//! Permissions are read from the same [`konsul_state::View`] as the data, so they are as current as the response. `konsul-state` contains
//! the rules themselves; this module caches each compiled policy until that policy changes. A login exchanges a signed
//! token, whose issuer a [`JwtLoginMethod`] names, for a token of the cluster.
//!
//! Knows nothing about: the API, DNS, Raft.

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
    is_enforced_anonymous, may_see_check_details, require_token_to_list, shown_check, shown_checks,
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
