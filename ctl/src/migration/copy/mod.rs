//! Copies the data of one cluster to the other, on the server that coordinates an attempt.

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
