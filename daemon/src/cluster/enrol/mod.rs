//! Joining with a token or a certificate: requests, answers and their checks.  Knows nothing about: how nodes find each other.

mod agent_names;
mod client;
mod invitation;
mod link;
mod message;
mod server;
mod static_peer_message;
mod without_token;

pub use client::{
    GrantedMembership, JoinCallError, JoinOutcome, JoiningNode, Response, UNREACHABLE_SERVER_ADVICE, join,
    request_join, send,
};
pub use invitation::{invite, respond_to_invitation};
pub use message::{
    EnrolRequest, EnrolResponse, JoinGrant, LinkOrigin, RefusalCode, ReportedLinkOrigin, TokenProofEnvelope,
};
pub use server::{Enroller, EnrollerDeps, ReceivedRequest};
pub use static_peer_message::{JoinRequest, JoinResponse};
pub use without_token::has_issued_join_tokens;
