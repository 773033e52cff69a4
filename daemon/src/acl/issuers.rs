//! Fetches the public keys of token issuers at a login, and caches them.

use super::method::{JwtLoginMethod, KeySource};
use crate::fetch::{self, FetchError, Request};
use crate::jwt::{self, JwtError, PublicKeys};
use konsul_api::sync::lock;
use konsul_net::WebProxy;
use konsul_replication::clock::{Clock, Timestamp};
use konsul_replication::telemetry::chain;
use konsul_replication::tls::ServerTrust;
use rustls::pki_types::CertificateDer;
use serde::Deserialize;
use serde_json::{Map, Value};
use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// Age at which cached keys are fetched again.
const KEYS_TTL: Duration = Duration::from_secs(600);
/// How long cached keys are still used while their issuer does not answer.
const STALE_KEYS_AGE_MAX: Duration = Duration::from_secs(3600);
/// Shortest time between two fetches while there are cached keys. It limits the fetches because of unknown key ids.
const FETCH_INTERVAL_MIN: Duration = Duration::from_secs(30);
/// How long a failed fetch is reported to other logins that waited for it.
const FAILURE_TTL: Duration = Duration::from_secs(2);
/// Time limit for one response of an issuer.
const FETCH_TIMEOUT: Duration = Duration::from_secs(5);
const RESPONSE_BYTES_MAX: usize = 1 << 20;
/// Number of issuers whose keys are cached. When it is reached, the cache is emptied; keys in use are soon fetched again.
const CACHED_ISSUERS_MAX: usize = 1_000;

/// The reason why a client could not log in.
#[derive(Debug, thiserror::Error)]
pub enum LoginError {
    /// The token is invalid, or the method does not accept it.
    #[error("the signed token is not accepted: {0}")]
    TokenRejected(#[from] JwtError),
    /// The keys of the issuer could not be fetched.
    #[error("get the keys of the issuer")]
    KeysUnavailable(#[source] KeyFetchError),
}

/// The reason why the keys of an issuer could not be fetched.
#[derive(Debug, thiserror::Error)]
pub enum KeyFetchError {
    #[error("ask {url}")]
    RequestFailed { url: String, source: FetchError },
    #[error("{url} answered with status {status}")]
    HttpStatus { url: String, status: u16 },
    #[error("the response from {url} cannot be used: {why}")]
    BadResponse { url: String, why: String },
    /// Another login failed to fetch the keys a moment ago; this is its error.
    #[error("{0}")]
    CachedFailure(String),
}

/// Caches keys by the address that they were fetched from. Cheap to clone.
#[derive(Debug, Clone)]
pub struct IssuerKeyCache {
    clock: Clock,
    issuer_by_url: Arc<Mutex<HashMap<String, SharedCacheEntry>>>,
}

/// The cached keys of one issuer. Logins that need them at the same time share one fetch.
type SharedCacheEntry = Arc<tokio::sync::Mutex<CachedIssuer>>;

#[derive(Debug, Default)]
struct CachedIssuer {
    fetched_keys: Option<FetchedKeys>,
    /// Time and error of the last fetch, if it failed and there were no cached keys to use.
    last_failure: Option<(Timestamp, String)>,
}

#[derive(Debug, Clone)]
struct FetchedKeys {
    keys: Arc<PublicKeys>,
    fetched_at: Timestamp,
    /// Time of the last fetch, including failed ones.
    last_attempt: Timestamp,
}

/// The fields of an issuer's description (OpenID Connect discovery) that are needed here.
#[derive(Deserialize)]
struct DiscoveryDocument {
    issuer: String,
    jwks_uri: String,
}

impl IssuerKeyCache {
    pub(super) fn new(clock: Clock) -> IssuerKeyCache {
        IssuerKeyCache { clock, issuer_by_url: Arc::default() }
    }

    /// Returns the claims of the token, if this method accepts it.
    pub async fn verified_claims(
        &self,
        method: &JwtLoginMethod,
        token: &str,
        proxy: &WebProxy,
    ) -> Result<Map<String, Value>, LoginError> {
        let id = jwt::key_id(token)?;
        let keys = self
            .get_or_fetch_keys(&method.key_source, id.as_deref(), proxy)
            .await
            .map_err(LoginError::KeysUnavailable)?;
        Ok(method.verified_claims(token, &keys)?)
    }

    /// Checks whether the keys can be fetched. Called when a method is written.
    pub async fn check_keys_available(&self, method: &JwtLoginMethod, proxy: &WebProxy) -> Result<(), KeyFetchError> {
        self.get_or_fetch_keys(&method.key_source, None, proxy).await.map(drop)
    }

    /// Returns the keys of an issuer. Cached keys are fetched again if they are old or lack the key `id`, but at most once per
    /// [`FETCH_INTERVAL_MIN`]. If the fetch fails, they stay in use up to the age [`STALE_KEYS_AGE_MAX`].
    async fn get_or_fetch_keys(
        &self,
        source: &KeySource,
        id: Option<&str>,
        proxy: &WebProxy,
    ) -> Result<Arc<PublicKeys>, KeyFetchError> {
        let url = match source {
            KeySource::Inline(keys) => return Ok(Arc::new(keys.clone())),
            KeySource::Jwks(url, _) | KeySource::Discovery(url, _) => url,
        };
        let entry = self.entry_for(url);
        // The lock is held during the fetch, so that other logins wait instead of fetching the same keys.
        let mut cached = entry.lock().await;
        let now = self.clock.now();
        if let Some(fetched) = &cached.fetched_keys {
            let is_sufficient =
                now.since(fetched.fetched_at) < KEYS_TTL && id.is_none_or(|id| fetched.keys.has_key_id(id));
            if is_sufficient || now.since(fetched.last_attempt) < FETCH_INTERVAL_MIN {
                return Ok(Arc::clone(&fetched.keys));
            }
        }
        if let Some((at, why)) = &cached.last_failure
            && now.since(*at) < FAILURE_TTL
        {
            return Err(KeyFetchError::CachedFailure(why.clone()));
        }
        match fetch_keys(source, proxy).await {
            Ok(keys) => {
                let keys = Arc::new(keys);
                cached.fetched_keys = Some(FetchedKeys { keys: Arc::clone(&keys), fetched_at: now, last_attempt: now });
                Ok(keys)
            }
            Err(error) => {
                if let Some(fetched) = &mut cached.fetched_keys
                    && now.since(fetched.fetched_at) < STALE_KEYS_AGE_MAX
                {
                    tracing::warn!(
                        error = chain(&error),
                        "the keys of an issuer cannot be fetched: the cached ones are used"
                    );
                    fetched.last_attempt = now;
                    return Ok(Arc::clone(&fetched.keys));
                }
                cached.last_failure = Some((self.clock.now(), chain(&error)));
                Err(error)
            }
        }
    }

    fn entry_for(&self, url: &str) -> SharedCacheEntry {
        let mut cached = lock(&self.issuer_by_url);
        if cached.len() >= CACHED_ISSUERS_MAX && !cached.contains_key(url) {
            cached.clear();
        }
        Arc::clone(cached.entry(url.to_owned()).or_default())
    }
}

async fn fetch_keys(source: &KeySource, proxy: &WebProxy) -> Result<PublicKeys, KeyFetchError> {
    match source {
        KeySource::Inline(keys) => Ok(keys.clone()),
        KeySource::Jwks(url, authorities) => fetch_jwks(url, authorities, proxy).await,
        KeySource::Discovery(url, authorities) => {
            let document_url = format!("{}/.well-known/openid-configuration", url.trim_end_matches('/'));
            let text = http_get(&document_url, authorities, proxy).await?;
            let document: DiscoveryDocument =
                serde_json::from_slice(&text).map_err(|error| bad_response(&document_url, error.to_string()))?;
            if document.issuer.trim_end_matches('/') != url.trim_end_matches('/') {
                return Err(bad_response(&document_url, format!("it describes another issuer, {:?}", document.issuer)));
            }
            fetch_jwks(&document.jwks_uri, authorities, proxy).await
        }
    }
}

async fn fetch_jwks(
    url: &str,
    authorities: &[CertificateDer<'static>],
    proxy: &WebProxy,
) -> Result<PublicKeys, KeyFetchError> {
    let text = http_get(url, authorities, proxy).await?;
    let keys = PublicKeys::from_jwks(&text).map_err(|error| bad_response(url, error.to_string()))?;
    if keys.is_empty() {
        return Err(bad_response(url, "it has no key for signatures".to_owned()));
    }
    Ok(keys)
}

fn bad_response(url: &str, why: String) -> KeyFetchError {
    KeyFetchError::BadResponse { url: url.to_owned(), why }
}

async fn http_get(
    url: &str,
    authorities: &[CertificateDer<'static>],
    proxy: &WebProxy,
) -> Result<Vec<u8>, KeyFetchError> {
    let trust = if authorities.is_empty() { ServerTrust::System } else { ServerTrust::GivenCas(authorities.to_vec()) };
    let reply = fetch::send_via(proxy, Request::get(url), trust, RESPONSE_BYTES_MAX, FETCH_TIMEOUT).await;
    let reply = reply.map_err(|source| KeyFetchError::RequestFailed { url: url.to_owned(), source })?;
    if reply.status != 200 {
        return Err(KeyFetchError::HttpStatus { url: url.to_owned(), status: reply.status });
    }
    Ok(reply.body.to_vec())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use tokio::net::TcpListener;

    #[tokio::test]
    async fn logins_that_wait_for_the_same_issuer_share_its_failure() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let source = KeySource::Jwks(format!("http://{}/keys", listener.local_addr().unwrap()), Vec::new());
        let (requested, issuers) = (Arc::new(AtomicUsize::new(0)), IssuerKeyCache::new(Clock::start()));
        let proxy = WebProxy::default();
        let counter = Arc::clone(&requested);
        let server = tokio::spawn(async move {
            // The issuer closes every connection.
            while let Ok((connection, _)) = listener.accept().await {
                counter.fetch_add(1, Ordering::Relaxed);
                drop(connection);
            }
        });
        let found =
            futures_util::future::join_all((0..10).map(|_| issuers.get_or_fetch_keys(&source, None, &proxy))).await;
        assert!(found.iter().all(Result::is_err), "{found:?}");
        assert_eq!(requested.load(Ordering::Relaxed), 1);
        server.abort();
    }
}
