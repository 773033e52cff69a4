//! Copies the data of one cluster to the other, on the server that coordinates an attempt.

pub(super) mod dns_tokens;
mod keys;
mod scope;
mod to_consul;
mod to_konsul;
mod token;

pub(super) use dns_tokens::dns_tokens;
pub(super) use keys::raise_index_of_konsul;
pub(super) use scope::CopyScope;
pub(super) use to_consul::CopierToConsul;
pub(super) use to_konsul::CopierToKonsul;
pub(crate) use token::prepare_replacement as offer_token;
