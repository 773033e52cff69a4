//! Login methods for signed tokens: which issuers are trusted and which claims are used. The names are those of Consul's `jwt` methods.

use crate::go_format::object::{self, FieldVisitor, Nanos, Object, parse_nanos_or_empty};
use crate::jwt::{self, JwtError, JwtRequirements, PublicKeys};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use serde_json::{Map, Value, json};
use std::collections::BTreeMap;
use std::time::Duration;

/// How far clocks may differ, unless the method sets another value.
const DEFAULT_CLOCK_SKEW: Duration = Duration::from_secs(60);

/// The source of an issuer's public keys.
#[derive(Debug, Clone)]
pub(super) enum KeySource {
    /// The method itself contains the keys.
    Inline(PublicKeys),
    /// A key set at this address. These CAs verify the server's certificate; those of the system if the list is empty.
    Jwks(String, Vec<CertificateDer<'static>>),
    /// The key set that the issuer's description (OpenID Connect discovery) at this address names.
    Discovery(String, Vec<CertificateDer<'static>>),
}

/// A login method.
#[derive(Debug, Clone)]
pub struct JwtLoginMethod {
    pub(super) key_source: KeySource,
    pub(super) requirements: JwtRequirements,
    /// Claims with one value, each with the name that binding rules use.
    claim_mappings: Vec<(String, String)>,
    /// Claims with several values, each with the name that binding rules use.
    list_mappings: Vec<(String, String)>,
}

impl JwtLoginMethod {
    /// Parses the field `Config` of a method.
    pub fn parse(config: &Value) -> Result<JwtLoginMethod, String> {
        let text = config.to_string();
        let config: MethodConfig = object::parse_body(text.as_bytes())
            .map_err(|wrong| format!("{}; see `konsulctl acl method write --help`", wrong.human_readable_message()))?;
        let key_source = config.key_source()?;
        let algorithm = |name: &String| name.parse().map_err(|_| format!("JWTSupportedAlgs: {name:?} is not known"));
        let requirements = JwtRequirements {
            algorithms: config.algorithms.iter().map(algorithm).collect::<Result<_, _>>()?,
            issuers: config.accepted_issuers(),
            audiences: config.audiences,
            // As in Consul, 0 means the default, and a negative value means no leeway.
            leeway: if config.leeway == Nanos(0) { DEFAULT_CLOCK_SKEW } else { config.leeway.into() },
        };
        Ok(JwtLoginMethod {
            key_source,
            requirements,
            claim_mappings: config.claim_mappings.into_iter().collect(),
            list_mappings: config.list_mappings.into_iter().collect(),
        })
    }

    /// Returns the name of the configuration field that sets the keys.
    pub fn source(&self) -> &'static str {
        match self.key_source {
            KeySource::Inline(_) => "JWTValidationPubKeys",
            KeySource::Jwks(..) => "JWKSURL",
            KeySource::Discovery(..) => "OIDCDiscoveryURL",
        }
    }

    /// Returns the address of the keys; `None` if the method contains them.
    pub fn keys_url(&self) -> Option<&str> {
        match &self.key_source {
            KeySource::Inline(_) => None,
            KeySource::Jwks(url, _) | KeySource::Discovery(url, _) => Some(url),
        }
    }

    /// Verifies the token with these keys and returns its claims, if this method accepts it.
    pub fn verified_claims(&self, token: &str, keys: &PublicKeys) -> Result<Map<String, Value>, JwtError> {
        jwt::verify(token, keys, &self.requirements)
    }

    /// Returns the names that bindings may use as `value.…`.
    pub fn mapped_claim_names(&self) -> impl Iterator<Item = &str> {
        self.claim_mappings.iter().map(|(_, name)| name.as_str())
    }

    /// Returns the values that binding rules can use, for a client with these claims.
    pub fn map_claims(&self, claims: &Map<String, Value>) -> Result<Value, String> {
        let claims = Value::Object(claims.clone());
        let mut values = Map::new();
        for (name, mapped_name) in &self.claim_mappings {
            let Some(claim) = find_claim(&claims, name) else { continue };
            let text = scalar_to_string(claim).ok_or_else(|| format!("claim {name:?} is neither text nor a number"))?;
            values.insert(mapped_name.clone(), text.into());
        }
        let mut lists = Map::new();
        for (name, mapped_name) in &self.list_mappings {
            let Some(claim) = find_claim(&claims, name) else { continue };
            let texts = list_to_strings(claim).ok_or_else(|| format!("claim {name:?} is not a list of texts"))?;
            lists.insert(mapped_name.clone(), texts.into());
        }
        Ok(json!({ "value": values, "list": lists }))
    }
}

/// As in Consul, the name of a nested claim begins with a slash.
fn find_claim<'c>(claims: &'c Value, name: &str) -> Option<&'c Value> {
    if name.starts_with('/') { claims.pointer(name) } else { claims.get(name) }
}

/// A single value counts as a list of one.
fn list_to_strings(value: &Value) -> Option<Vec<String>> {
    match value.as_array() {
        Some(elements) => elements.iter().map(scalar_to_string).collect(),
        None => Some(vec![scalar_to_string(value)?]),
    }
}

fn scalar_to_string(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.clone()),
        Value::Number(number) => Some(number.to_string()),
        Value::Bool(flag) => Some(flag.to_string()),
        Value::Null | Value::Array(_) | Value::Object(_) => None,
    }
}

/// The field `Config` of a method.
#[derive(Debug, Default)]
pub(crate) struct MethodConfig {
    jwks_url: String,
    jwks_ca: String,
    discovery_url: String,
    discovery_ca: String,
    keys: Vec<String>,
    issuer: String,
    audiences: Vec<String>,
    algorithms: Vec<String>,
    claim_mappings: BTreeMap<String, String>,
    list_mappings: BTreeMap<String, String>,
    leeway: Nanos,
}

impl MethodConfig {
    fn key_source(&self) -> Result<KeySource, String> {
        let inline_keys = PublicKeys::from_pem(&self.keys).map_err(|error| format!("JWTValidationPubKeys: {error}"))?;
        let has_inline_keys = !inline_keys.is_empty();
        let has_jwks_url = !self.jwks_url.is_empty();
        let has_discovery_url = !self.discovery_url.is_empty();
        match (has_inline_keys, has_jwks_url, has_discovery_url) {
            (true, false, false) => Ok(KeySource::Inline(inline_keys)),
            (false, true, false) => {
                let url = validate_url("JWKSURL", self.jwks_url.clone())?;
                Ok(KeySource::Jwks(url, parse_certificates("JWKSCACert", &self.jwks_ca)?))
            }
            (false, false, true) => {
                let ca = parse_certificates("OIDCDiscoveryCACert", &self.discovery_ca)?;
                Ok(KeySource::Discovery(validate_url("OIDCDiscoveryURL", self.discovery_url.clone())?, ca))
            }
            _ => {
                let text = "exactly one of 'JWTValidationPubKeys', 'JWKSURL', or 'OIDCDiscoveryURL' must be set for type \"jwt\"";
                Err(text.to_owned())
            }
        }
    }

    /// Returns the values that the claim `iss` may have; empty: any.
    fn accepted_issuers(&self) -> Vec<String> {
        if !self.issuer.is_empty() {
            return vec![self.issuer.clone()];
        }
        if self.discovery_url.is_empty() {
            return Vec::new();
        }
        // An issuer may call itself https://a/ and publish its description at https://a, so both spellings are accepted.
        let address = self.discovery_url.trim_end_matches('/');
        vec![address.to_owned(), format!("{address}/")]
    }
}

impl Object<'_> for MethodConfig {
    const GO_NAME: &'static str = "Config";

    fn visit_fields(&mut self, list: &mut FieldVisitor<'_>) {
        list.field("JWKSURL", &mut self.jwks_url, "The address at which the issuer publishes its keys.");
        list.field("JWKSCACert", &mut self.jwks_ca, "The CAs for this address, in PEM.");
        list.field("OIDCDiscoveryURL", &mut self.discovery_url, "Instead: the address of the issuer's description.");
        list.field("OIDCDiscoveryCACert", &mut self.discovery_ca, "The CAs for this address, in PEM.");
        list.field("JWTValidationPubKeys", &mut self.keys, "Instead: the keys of the issuer, in PEM.");
        list.field("BoundIssuer", &mut self.issuer, "The required claim `iss`.");
        list.field("BoundAudiences", &mut self.audiences, "The claim `aud` must contain one of these.");
        list.field("JWTSupportedAlgs", &mut self.algorithms, "Algorithms such as `RS256`. Default: all safe ones.");
        list.field(
            "ClaimMappings",
            &mut self.claim_mappings,
            "Claims with one value, each with its name in binding rules.",
        );
        list.field(
            "ListClaimMappings",
            &mut self.list_mappings,
            "Claims with several values, each with its name in rules.",
        );
        list.field_with_reader::<Nanos, _>(
            "ClockSkewLeeway",
            &mut self.leeway,
            parse_nanos_or_empty,
            "How far clocks may differ.",
        );
        // These apply to tokens without a time, which are always refused here.
        list.ignored_fields::<()>(&["ExpirationLeeway", "NotBeforeLeeway"]);
    }
}

fn validate_url(name: &str, text: String) -> Result<String, String> {
    let is_url = ["http://", "https://"].iter().any(|scheme| text.starts_with(scheme));
    if is_url { Ok(text) } else { Err(format!("{name} is an address that begins with http:// or https://")) }
}

fn parse_certificates(name: &str, pem: &str) -> Result<Vec<CertificateDer<'static>>, String> {
    if let Ok(certificates) = CertificateDer::pem_slice_iter(pem.as_bytes()).collect::<Result<Vec<_>, _>>()
        && (pem.trim().is_empty() || !certificates.is_empty())
    {
        return Ok(certificates);
    }
    Err(format!("{name} is PEM text that begins with -----BEGIN CERTIFICATE-----"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_error(config: &Value) -> String {
        JwtLoginMethod::parse(config).unwrap_err()
    }

    #[test]
    fn an_auth_method_requires_exactly_one_valid_source_of_keys() {
        let both = json!({ "JWKSURL": "http://a/keys", "OIDCDiscoveryURL": "https://a" });
        assert!(parse_error(&both).starts_with("exactly one of"));
        assert!(parse_error(&json!({})).starts_with("exactly one of"));
        assert!(parse_error(&json!({ "JWKSURL": "ftp://a" })).starts_with("JWKSURL is an address"));
        assert!(parse_error(&json!({ "JWKSURL": "http://a", "Bound": [] })).starts_with("unknown field `Bound`"));
        assert!(parse_error(&json!({ "JWKSURL": "http://a", "JWTSupportedAlgs": ["RS1"] })).contains("RS1"));
        for typed in ["https://a", "https://a/"] {
            let method =
                JwtLoginMethod::parse(&json!({ "OIDCDiscoveryURL": typed, "ClockSkewLeeway": "-1ns" })).unwrap();
            assert_eq!(method.requirements.issuers, ["https://a", "https://a/"]);
            assert_eq!(method.requirements.leeway, Duration::ZERO);
        }
        let bound =
            JwtLoginMethod::parse(&json!({ "OIDCDiscoveryURL": "https://a", "BoundIssuer": "https://b" })).unwrap();
        assert_eq!(bound.requirements.issuers, ["https://b"]);
        let usual = JwtLoginMethod::parse(&json!({ "JWKSURL": "http://a", "ClockSkewLeeway": 0 })).unwrap();
        assert_eq!(usual.requirements.leeway, DEFAULT_CLOCK_SKEW);
    }

    #[test]
    fn only_mapped_claims_are_available_to_binding_rules() {
        let method = JwtLoginMethod::parse(&json!({
            "JWKSURL": "http://a",
            "ClaimMappings": { "sub": "who", "/kubernetes.io/namespace": "namespace", "none": "none", "n": "n" },
            "ListClaimMappings": { "groups": "groups", "sub": "all" },
        }));
        let claims =
            json!({ "sub": "web", "n": 7, "kubernetes.io": { "namespace": "app" }, "groups": ["a", "b"], "x": 1 });
        let identity = method.unwrap().map_claims(claims.as_object().unwrap()).unwrap();
        let expected = json!({ "value": { "who": "web", "namespace": "app", "n": "7" },
            "list": { "groups": ["a", "b"], "all": ["web"] } });
        assert_eq!(identity, expected);
        let method =
            JwtLoginMethod::parse(&json!({ "JWKSURL": "http://a", "ClaimMappings": { "sub": "who" } })).unwrap();
        assert!(method.map_claims(json!({ "sub": {} }).as_object().unwrap()).unwrap_err().contains("sub"));
    }
}
