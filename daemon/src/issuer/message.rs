//! Requests between members about tokens: a node that cannot open private keys asks the leader to sign.

use super::IssuerError;
use konsul_replication::raft::{Consensus, Peer};
use konsul_state::{Decode, DecodeError, Encode, Reader, Writer, decode_versioned, encode_versioned, fields, variants};
use std::time::Duration;

/// First byte of each request. It distinguishes these requests from those about certificates.
pub const MESSAGE_TAG: u8 = b'i';
const MESSAGE_VERSION: u8 = 1;
/// Covers the time in which the leader generates two keys, or waits for its turn to sign.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// A client's request for a token, with its proof.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TokenRequest {
    pub tenant: String,
    pub client: String,
    /// SHA-256 of the secret that the client presented.
    pub secret_hash: [u8; 32],
    /// The requested scopes; `None`: all that the client may have.
    pub scopes: Option<Vec<String>>,
    /// Programs that are to accept the token; if empty, the first audience of the client.
    pub audiences: Vec<String>,
}

/// An issued token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IssuedToken {
    pub token: String,
    pub lifetime: Duration,
    pub scopes: Vec<String>,
}

/// The reason why no token was issued.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum GrantError {
    /// An unknown client and a wrong secret give the same error, so that it does not reveal which clients exist.
    #[error("the client is not known, is disabled, or has another secret")]
    InvalidClient,
    #[error("the client may not have the scope {0:?}")]
    ScopeNotAllowed(String),
    #[error("the client may not have tokens for {0:?}")]
    AudienceNotAllowed(String),
    #[error("too many requests with a wrong secret for this client; try again in a minute")]
    TooManyWrongSecrets,
    #[error("too many tokens were requested at the same time; try again in a second")]
    SignerBusy,
    #[error("no token can be signed now: {0}")]
    Unavailable(String),
}

/// The reason for a change of keys, which decides what happens to the old ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RotationReason {
    /// The tenant is new.
    NewTenant,
    /// A regular rotation: the next key, which verifiers already know, starts to sign.
    Regular,
    /// The keys were stolen: tokens that they signed are rejected from now on.
    Compromised,
    /// The keys are lost: tokens that they signed are still accepted.
    Lost,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum MemberRequest {
    Issue(TokenRequest),
    Rotate { tenant: String, reason: RotationReason },
    ReadClock,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum MemberResponse {
    Issued(IssuedToken),
    NotIssued(GrantError),
    Rotated,
    Time { now_ms: u64 },
    Failed { reason: String },
}

fields!(TokenRequest { tenant, client, secret_hash, scopes, audiences });
variants!(RotationReason { 1 => NewTenant, 2 => Regular, 3 => Compromised, 4 => Lost });
variants!(MemberRequest { 1 => Issue(grant), 2 => Rotate { tenant, reason }, 3 => ReadClock });
variants!(MemberResponse {
    1 => Issued(issued),
    2 => NotIssued(reason),
    3 => Rotated,
    4 => Time { now_ms },
    5 => Failed { reason },
});

impl Encode for IssuedToken {
    fn put(&self, to: &mut Writer) {
        to.str(&self.token);
        to.u64(self.lifetime.as_secs());
        self.scopes.put(to);
    }
}

impl Decode<'_> for IssuedToken {
    fn get(from: &mut Reader<'_>, _: &'static str) -> Result<IssuedToken, DecodeError> {
        Ok(IssuedToken {
            token: Decode::get(from, "token")?,
            lifetime: Duration::from_secs(from.u64("life of a token")?),
            scopes: Decode::get(from, "scopes")?,
        })
    }
}

/// Each reason has a text, which is empty for some.
impl Encode for GrantError {
    fn put(&self, to: &mut Writer) {
        let (code, text) = match self {
            GrantError::InvalidClient => (1, ""),
            GrantError::ScopeNotAllowed(scope) => (2, scope.as_str()),
            GrantError::AudienceNotAllowed(audience) => (3, audience.as_str()),
            GrantError::SignerBusy => (4, ""),
            GrantError::Unavailable(why) => (5, why.as_str()),
            GrantError::TooManyWrongSecrets => (6, ""),
        };
        to.u8(code);
        to.str(text);
    }
}

impl Decode<'_> for GrantError {
    fn get(from: &mut Reader<'_>, name: &'static str) -> Result<GrantError, DecodeError> {
        let code = from.u8(name)?;
        let text = String::get(from, name)?;
        Ok(match code {
            1 => GrantError::InvalidClient,
            2 => GrantError::ScopeNotAllowed(text),
            3 => GrantError::AudienceNotAllowed(text),
            4 => GrantError::SignerBusy,
            5 => GrantError::Unavailable(text),
            6 => GrantError::TooManyWrongSecrets,
            found => return Err(DecodeError::unknown(name, found, 6)),
        })
    }
}

impl MemberRequest {
    fn encode(&self) -> Vec<u8> {
        let mut out = Writer::new();
        out.u8(MESSAGE_TAG);
        out.u8(MESSAGE_VERSION);
        self.put(&mut out);
        out.into_vec()
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<MemberRequest, DecodeError> {
        let mut from = Reader::new(bytes);
        from.expect_version("mark of a request about tokens", MESSAGE_TAG)?;
        decode_versioned(MESSAGE_VERSION, "request about tokens", from.rest())
    }
}

impl MemberResponse {
    /// Returns the error text for a response of an unexpected kind.
    pub(super) fn into_error_text(self) -> String {
        match self {
            MemberResponse::Failed { reason } => reason,
            MemberResponse::Issued(_)
            | MemberResponse::NotIssued(_)
            | MemberResponse::Rotated
            | MemberResponse::Time { .. } => "it sent an unexpected response".to_owned(),
        }
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        encode_versioned(MESSAGE_VERSION, self)
    }

    fn decode(bytes: &[u8]) -> Result<MemberResponse, DecodeError> {
        let mut from = Reader::new(bytes);
        from.expect_version("version of a response about tokens", MESSAGE_VERSION)?;
        // Later versions may send more.
        MemberResponse::get(&mut from, "response about tokens")
    }
}

pub(super) async fn call_member(
    consensus: &Consensus,
    peer: &Peer,
    request: &MemberRequest,
) -> Result<MemberResponse, IssuerError> {
    let response = consensus.call_member(peer, &request.encode(), REQUEST_TIMEOUT).await?;
    MemberResponse::decode(&response).map_err(|error| IssuerError::RefusedByMember(error.to_string()))
}

pub(super) async fn call_leader(consensus: &Consensus, request: &MemberRequest) -> Result<MemberResponse, IssuerError> {
    call_member(consensus, &consensus.leader().ok_or(IssuerError::NoLeader)?, request).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mangled::fuzz;

    fn requests() -> Vec<MemberRequest> {
        let grant = |scopes| TokenRequest {
            tenant: "acme".to_owned(),
            client: "web".to_owned(),
            secret_hash: [7; 32],
            scopes,
            audiences: vec!["orders".to_owned()],
        };
        let hows =
            [RotationReason::NewTenant, RotationReason::Regular, RotationReason::Compromised, RotationReason::Lost];
        let rotations = hows.map(|reason| MemberRequest::Rotate { tenant: "acme".to_owned(), reason });
        let issues = [None, Some(vec!["read".to_owned()])].map(|scopes| MemberRequest::Issue(grant(scopes)));
        rotations.into_iter().chain(issues).chain([MemberRequest::ReadClock]).collect()
    }

    fn responses() -> Vec<MemberResponse> {
        let text = || "why".to_owned();
        let issued = IssuedToken { token: "a.b.c".to_owned(), lifetime: Duration::from_secs(60), scopes: vec![text()] };
        let refusals = [
            GrantError::InvalidClient,
            GrantError::ScopeNotAllowed(text()),
            GrantError::AudienceNotAllowed(text()),
            GrantError::SignerBusy,
            GrantError::TooManyWrongSecrets,
            GrantError::Unavailable(text()),
        ];
        let others = [MemberResponse::Issued(issued), MemberResponse::Rotated, MemberResponse::Time { now_ms: 9 }];
        let refusals = refusals.into_iter().map(MemberResponse::NotIssued);
        refusals.chain(others).chain([MemberResponse::Failed { reason: text() }]).collect()
    }

    #[test]
    fn messages_round_trip_and_mangled_ones_are_refused() {
        for request in requests() {
            assert_eq!(MemberRequest::decode(&request.encode()), Ok(request));
        }
        for response in responses() {
            assert_eq!(MemberResponse::decode(&response.encode()), Ok(response));
        }
        let samples: Vec<Vec<u8>> = requests().iter().map(MemberRequest::encode).collect();
        fuzz(&samples, |bytes| drop(MemberRequest::decode(bytes)));
        let samples: Vec<Vec<u8>> = responses().iter().map(MemberResponse::encode).collect();
        fuzz(&samples, |bytes| drop(MemberResponse::decode(bytes)));
    }
}
