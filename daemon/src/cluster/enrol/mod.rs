//! Joining with a token or a certificate: requests, answers and their checks.  Knows nothing about: how nodes find each other.

mod agent_names;
mod certified;
mod client;
mod message;
mod server;

pub use client::{Admitted, Applicant, JoinCallError, JoinOutcome, join, request_join};
pub use message::{EnrolRequest, EnrolResponse, Envelope, JoinGrant, RefusalCode};
pub use server::{Enroller, EnrollerDeps, respond_as_non_member};
