//! Issues a signed token to a client that presents its secret.
//!
//! The node passes the consistency gate of a read first. A node that is cut off from the others therefore stops signing as soon as its
//! leader's lease is over.

use super::clients::Client;
use super::keys::StoredSigningKey;
use super::message::{GrantError, IssuedToken, MemberRequest, MemberResponse, TokenRequest, call_leader};
use super::signer::SigningError;
use super::tenants::Tenant;
use super::{Issuer, IssuerError};
use crate::acl::without_secrets;
use crate::audit::{Event, Outcome, event};
use crate::metrics::IssuerMetric;
use konsul_api::sync::lock;
use konsul_replication::telemetry::chain;
use serde::Serialize;
use std::net::IpAddr;
use std::time::Duration;
use uuid::Uuid;

/// How far `iat` is set back, so that a verifier whose clock is this much behind still accepts a new token.
const BACKDATE_MARGIN: Duration = Duration::from_secs(30);

/// Delay before a wrong secret is answered, after many others. Each connection waits for its response, and their number is bounded.
const WRONG_SECRET_DELAY: Duration = Duration::from_secs(1);

#[derive(Serialize)]
struct Claims<'c> {
    iss: &'c str,
    sub: &'c str,
    client_id: &'c str,
    aud: Audience<'c>,
    iat: u64,
    exp: u64,
    jti: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    scope: String,
    /// The scopes again as a list: some verifiers do not split the text.
    #[serde(skip_serializing_if = "<[String]>::is_empty")]
    scp: &'c [String],
}

#[derive(Serialize)]
#[serde(untagged)]
enum Audience<'c> {
    One(&'c str),
    Several(&'c [String]),
}

/// The checked request: the tenant, its signing key, and the scopes and audiences that the client may have.
#[derive(Debug)]
struct CheckedTokenRequest {
    tenant: Tenant,
    key: StoredSigningKey,
    scopes: Vec<String>,
    audiences: Vec<String>,
}

/// Checks the client's secret, and returns the scopes and the audiences of the token. By default, a token has all scopes of the client, and
/// its first audience.
fn authorize_request(client: Option<Client>, grant: &TokenRequest) -> Result<(Vec<String>, Vec<String>), GrantError> {
    let client = client.ok_or(GrantError::InvalidClient)?;
    let is_authenticated = client.is_enabled && client.secrets.iter().any(|secret| secret.hash == grant.secret_hash);
    if !is_authenticated {
        return Err(GrantError::InvalidClient);
    }
    let scopes = grant.scopes.clone().unwrap_or_else(|| client.scopes.clone());
    if let Some(scope) = scopes.iter().find(|scope| !client.scopes.contains(scope)) {
        return Err(GrantError::ScopeNotAllowed(scope.clone()));
    }
    if let Some(audience) = grant.audiences.iter().find(|audience| !client.audiences.contains(audience)) {
        return Err(GrantError::AudienceNotAllowed(audience.clone()));
    }
    let audiences = if grant.audiences.is_empty() {
        Vec::from_iter(client.audiences.first().cloned())
    } else {
        grant.audiences.clone()
    };
    Ok((scopes, audiences))
}

fn unavailable_error(error: &(dyn std::error::Error + 'static)) -> GrantError {
    GrantError::Unavailable(chain(error))
}

impl Issuer {
    /// Checks the client's secret and signs a token. After many wrong secrets, the responses to further ones are delayed. The right secret
    /// always works: programs that share an address, for example behind a proxy, do not suffer from one that has an old secret.
    pub async fn issue(&self, from: Option<IpAddr>, grant: &TokenRequest) -> Result<IssuedToken, GrantError> {
        let origin = (from, format!("{}/{}", grant.tenant, grant.client));
        let now = self.inner.clock.now();
        let mut issued = self.issue_or_forward(grant).await;
        if issued == Err(GrantError::InvalidClient) {
            let may_try = lock(&self.inner.failed_attempts).may_try(&origin, now);
            if may_try {
                let (_, client_name) = &origin;
                let target = without_secrets(self.inner.consensus.state().view(), client_name);
                let is_slowed = lock(&self.inner.failed_attempts).record_failure(origin, now);
                self.record_refusal(from, target, is_slowed);
            } else {
                tokio::time::sleep(WRONG_SECRET_DELAY).await;
                issued = Err(GrantError::TooManyWrongSecrets);
            }
        }
        self.inner.metrics.count_token_request(match &issued {
            Ok(_) => IssuerMetric::Issued,
            Err(GrantError::InvalidClient) => IssuerMetric::Client,
            Err(GrantError::ScopeNotAllowed(_)) => IssuerMetric::Scope,
            Err(GrantError::AudienceNotAllowed(_)) => IssuerMetric::Audience,
            Err(GrantError::TooManyWrongSecrets) => IssuerMetric::TooMany,
            Err(GrantError::SignerBusy) => IssuerMetric::Busy,
            Err(GrantError::Unavailable(_)) => IssuerMetric::Unavailable,
        });
        issued
    }

    /// Writes a line to the log for each of the first refusals, and an audit event once answers are delayed.
    fn record_refusal(&self, client_address: Option<IpAddr>, target: String, is_slowed: bool) {
        let client_address = client_address.map(|client_address| client_address.to_string()).unwrap_or_default();
        if is_slowed {
            let outcome = Outcome::Refused(
                "many requests with a wrong secret for a client: further requests are delayed".to_owned(),
            );
            let kind = event::IDENTITY_REFUSED;
            self.inner.audit.record(Event { kind, actor: String::new(), client_address, target, outcome });
        } else {
            self.inner.audit.login_failed(
                event::IDENTITY_REFUSED,
                &client_address,
                &target,
                &GrantError::InvalidClient.to_string(),
            );
        }
    }

    /// Issues a token on this node. A follower that cannot unseal the signing key asks the leader instead.
    async fn issue_or_forward(&self, grant: &TokenRequest) -> Result<IssuedToken, GrantError> {
        match self.issue_locally(grant).await {
            Ok(issued) => issued,
            Err(IssuerError::Sealing(_)) if !self.inner.consensus.leader_contact().is_leader => {
                match call_leader(&self.inner.consensus, &MemberRequest::Issue(grant.clone())).await {
                    Ok(MemberResponse::Issued(issued)) => Ok(issued),
                    Ok(MemberResponse::NotIssued(why)) => Err(why),
                    Ok(response) => Err(GrantError::Unavailable(response.into_error_text())),
                    Err(error) => Err(unavailable_error(&error)),
                }
            }
            Err(error) => Err(unavailable_error(&error)),
        }
    }

    /// Issues a token on this node. The outer error means that this node could not check the client, or cannot sign.
    pub(super) async fn issue_locally(
        &self,
        grant: &TokenRequest,
    ) -> Result<Result<IssuedToken, GrantError>, IssuerError> {
        let CheckedTokenRequest { tenant, key, scopes, audiences } = {
            let view = self.inner.tenant_store.consistent_view().await?;
            let tenant = match self.inner.tenant_store.tenant_in(&view, &grant.tenant) {
                Err(IssuerError::NotFound(_)) => return Ok(Err(GrantError::InvalidClient)),
                found => found?,
            };
            let client = self.inner.tenant_store.client_in(&view, &tenant.name, &grant.client)?;
            let (scopes, audiences) = match authorize_request(client, grant) {
                Ok(allowed) => allowed,
                Err(why) => return Ok(Err(why)),
            };
            let keys = self.inner.tenant_store.keys_in(&view, &tenant.name)?;
            let Some(key) = keys.active().cloned() else {
                return Ok(Err(unavailable_error(&SigningError::NoKey)));
            };
            CheckedTokenRequest { tenant, key, scopes, audiences }
        };
        let signing = match self.inner.signer.unseal_key(&tenant.name, &key) {
            Ok(signing) => signing,
            Err(SigningError::Unseal(error)) => return Err(IssuerError::Sealing(error)),
            Err(error) => return Ok(Err(unavailable_error(&error))),
        };
        let now_s = self.now_ms() / 1000;
        let client = grant.client.clone();
        let lifetime = tenant.token_lifetime;
        let signed = self.inner.signer.threads.run(move || {
            let claims = Claims {
                iss: &tenant.issuer_url,
                sub: &client,
                client_id: &client,
                aud: if let [one] = audiences.as_slice() { Audience::One(one) } else { Audience::Several(&audiences) },
                iat: now_s.saturating_sub(BACKDATE_MARGIN.as_secs()),
                exp: now_s + lifetime.as_secs(),
                jti: Uuid::new_v4().to_string(),
                scope: scopes.join(" "),
                scp: &scopes,
            };
            signing.sign(&key.id(), &claims).map(|token| IssuedToken { token, lifetime, scopes: scopes.clone() })
        });
        match signed.await {
            Some(Ok(issued)) => Ok(Ok(issued)),
            Some(Err(error)) => Ok(Err(unavailable_error(&error))),
            None => Ok(Err(GrantError::SignerBusy)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::clients::HashedSecret;
    use super::super::key_pair;
    use super::super::keys::{KeySet, NewKey};
    use super::*;

    fn texts(all: &[&str]) -> Vec<String> {
        all.iter().map(|text| (*text).to_owned()).collect()
    }

    fn token_request(secret: u8, scopes: Option<&[&str]>, audiences: &[&str]) -> TokenRequest {
        let (tenant, client) = ("acme".to_owned(), "web".to_owned());
        TokenRequest {
            tenant,
            client,
            secret_hash: [secret; 32],
            scopes: scopes.map(texts),
            audiences: texts(audiences),
        }
    }

    #[test]
    fn a_client_is_granted_only_its_allowed_scopes_and_audiences() {
        let client = Client {
            audiences: texts(&["orders", "stock"]),
            scopes: texts(&["read", "write"]),
            secrets: [1, 2].map(|byte| HashedSecret { hash: [byte; 32], created_ms: 0 }).to_vec(),
            is_enabled: true,
            created_ms: 0,
        };
        let ask = |grant: &TokenRequest| authorize_request(Some(client.clone()), grant);
        assert_eq!(ask(&token_request(1, None, &[])), Ok((texts(&["read", "write"]), texts(&["orders"]))));
        assert_eq!(ask(&token_request(2, Some(&["read"]), &["stock"])), Ok((texts(&["read"]), texts(&["stock"]))));
        assert_eq!(ask(&token_request(2, Some(&["admin"]), &[])), Err(GrantError::ScopeNotAllowed("admin".to_owned())));
        assert_eq!(ask(&token_request(2, None, &["other"])), Err(GrantError::AudienceNotAllowed("other".to_owned())));
        assert_eq!(ask(&token_request(3, None, &[])), Err(GrantError::InvalidClient));
        let disabled = Client { is_enabled: false, ..client.clone() };
        assert_eq!(authorize_request(Some(disabled), &token_request(1, None, &[])), Err(GrantError::InvalidClient));
        assert_eq!(authorize_request(None, &token_request(1, None, &[])), Err(GrantError::InvalidClient));
    }

    #[test]
    fn signatures_of_a_generated_key_are_verified_by_its_public_key() {
        use crate::jwt::{self, JwtRequirements, PublicKeys};
        let pair = key_pair::generate().unwrap();
        let fresh = NewKey { modulus_and_exponent: pair.modulus_and_exponent, sealed_private_key: Vec::new() };
        let keys = KeySet::new(1, [fresh.clone(), fresh], 0);
        let signing = key_pair::parse_private_key(&pair.private_key).unwrap();
        let claims = serde_json::json!({ "iss": "https://i", "aud": "orders", "exp": 4_000_000_000_u64 });
        let token = signing.sign(&keys.active().unwrap().id(), &claims).unwrap();
        let public = PublicKeys::from_jwks(keys.to_jwks().as_bytes()).unwrap();
        let expected = JwtRequirements { audiences: texts(&["orders"]), ..JwtRequirements::default() };
        assert_eq!(jwt::verify(&token, &public, &expected).unwrap()["iss"], "https://i");
    }
}
