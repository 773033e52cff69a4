//! `konsulctl tenant` and `konsulctl client`: issuers of signed tokens, and the applications that receive them.

pub(crate) mod client;
pub(crate) mod tenant;
