//! Joining with a token or a certificate: requests, answers and their checks.  Knows nothing about: how nodes find each other.
//!
//! An address that discovery has found proves nothing about the node that answers there. Each use of a token is counted
//! in the log, so a change of leader cannot double it, and a repeated request with the same key gets the same node id.
//!
//! The peer port allows 32 unfinished handshakes for each address, 5 s each, 16 joining nodes at a time, and
//! `cluster.join_rate` attempts in a minute. Agents have 512 slots of their own, 128 for each address, and stay off the
//! threads of consensus.
//!
//! A joining node verifies the CA against the join token, and proves that it knows the token's secret without sending it. The leader
//! records the token's use in the log, grants a node id, signs a certificate, and adds the node as a learner.
//!
//! Node ids are never reused, because a node that lost its data could otherwise vote twice in one term.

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
