//! Joining with a token or a certificate: requests, answers and their checks.  Knows nothing about: how nodes find each other.

mod agent_names;
mod client;
mod invitation;
mod link;
mod message;
mod server;
mod without_token;

pub use client::{
    GrantedMembership, JoinCallError, JoinOutcome, JoiningNode, UNREACHABLE_SERVER_ADVICE, join, request_join,
};
pub use invitation::{invite, respond_to_invitation};
pub use message::{
    EnrolRequest, EnrolResponse, JoinGrant, LinkOrigin, RefusalCode, ReportedLinkOrigin, ReportedProcessId,
    TokenProofEnvelope,
};
pub use server::{Enroller, EnrollerDeps, respond_as_non_member};
pub use without_token::has_issued_join_tokens;
