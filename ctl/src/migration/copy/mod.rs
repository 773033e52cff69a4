//! Copies the data of one cluster to the other, on the server that coordinates an attempt.
//!
//! Access control is copied each minute from `prepare` on, so that a token that is deleted in Consul also ends in
//! Konsul. An object is copied with everything that it links to, or not at all, because a missing rule may be one that
//! denies. Objects keep their ids. A templated policy becomes a plain one, and a binding rule for a policy is stored as
//! one for the role `policy:NAME`.

pub(super) mod dns_tokens;
mod keys;
mod management_token;
mod scope;
mod to_consul;
mod to_konsul;

pub(super) use dns_tokens::dns_tokens;
pub(super) use keys::raise_index_of_konsul;
pub(crate) use management_token::prepare_replacement as offer_token;
pub(super) use scope::CopyContext;
pub(super) use to_consul::CopierToConsul;
pub(super) use to_konsul::CopierToKonsul;
