//! Copies the data of one cluster to the other, on the server that coordinates an attempt.

pub(super) mod dns_tokens;
mod keys;
mod scope;
mod to_consul;
mod to_konsul;
mod token;

pub(super) use dns_tokens::dns_tokens;
pub(super) use keys::reserve_indexes;
pub(super) use scope::Scope;
pub(super) use to_consul::ToConsul;
pub(super) use to_konsul::ToKonsul;
pub(crate) use token::prepare_replacement as offer_token;
