use super::*;
use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use ring::rand::SystemRandom;
use ring::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair};
use serde_json::json;

// A key pair that was made for these lines; its private half is gone. The tokens are good until 2100.
const MODULUS: &str = "pCxL-hLoSClxj_7Bg0poO-MYF8LvKfaEgJh0TD8gvyu7iDbBWQwxRT6rx6bwwZFvzLvMNv_0DiM26vrS6KIeCkSUrxw-8KXxmxYx\
    c9rqSFngYfwQi2BBv-wAdvEBVD5U01k19jHwDpPH4knp5NeqNsmihFCRo8cD4Ol3uDzgiaDPeibigm36fGsGUwxwzaaH-HxHwV6n\
    5d5WaOPzlOlNbuQ7voDaSSpGIXT4q6-Pnq9QH0G0X68RjqQhauvFEbUaNbNzR2NNb4EKnYWNMfBRxmdTQ2nxGwq8oTacM-i-0RI4\
    UhYiV7rZ1BFgDDtTj7SEPpOD4mktWqGI1Vk3fUdK5Q";
const RS256: &str = "eyJhbGciOiJSUzI1NiIsImtpZCI6InIxIiwidHlwIjoiSldUIn0.eyJpc3MiOiJodHRwczovL2lkLmV4YW1wbGUubmV0IiwiYXVk\
    Ijoia29uc3VsIiwiZXhwIjo0MTAyNDQ0ODAwLCJzdWIiOiJ3ZWIifQ.b2vM9_TALupklAEK7q9kXDsvmEHsIENLFm-1aBlyZSqIJ\
    lIMipzpBOQnkSMmab7VNhUa31HS7RLsPgX4tbUg7o-z1VHemnyZjpo9oHgiN9fHNOQkQNHvtjtzwZ-19Uenv0aS_b9ZInVQESFL5\
    sJapzSauzWTuM_VfQpG8pk1F2HnHKuxbEKN6kie_34nd2JEoJ-MhOMfqewNMiW-ndcRmOrsdz3AtZsHgIu29FSSnQ9mtPaQP4ne2\
    k8E5QB58Ypf-jSBKUx7lV6qjoCEWf59I-nydoySGPY1AfLKx4GpRa9_OK9XM29f2GwrZyB3QjOTJn6icYDkXlu_elIw209I5Q";
const PS256: &str = "eyJhbGciOiJQUzI1NiIsImtpZCI6InIxIiwidHlwIjoiSldUIn0.eyJpc3MiOiJodHRwczovL2lkLmV4YW1wbGUubmV0IiwiYXVk\
    Ijoia29uc3VsIiwiZXhwIjo0MTAyNDQ0ODAwLCJzdWIiOiJ3ZWIifQ.PYnZVrZDJXu0kPgecMfnEY1_zL0C-gsfbQIV-cbq6-jEE\
    QwMJk6U4vZsnNmufCUEWPMxoCH5lza6oJX3V-EZ2dGMmgJnpi603Y5t2AKIzEWtH-_zdI9lDVTkEdNyvgWJOJ3CkwF4tIprlNWA5\
    lLa43Nn9k_tV5srJTr3obBzg7FU-YWZHc0YCkze6zLGGjWcPzPSTnxtNNRqeItCrEWvpGGQQ9GyULjgwI_csNxZaasjMBdB66WG9\
    YRhvkvzQchcDS10j1Ep-NfSh38w5GzAJOiErQloQTUkXWYMYH8UXJx7RYiDi2hV3wFIGESjOSBPmIOKizR9fxlqLncUBe34Ew";
const PEM: &str = "-----BEGIN PUBLIC KEY-----\n\
    MIIBIjANBgkqhkiG9w0BAQEFAAOCAQ8AMIIBCgKCAQEApCxL+hLoSClxj/7Bg0po\n\
    O+MYF8LvKfaEgJh0TD8gvyu7iDbBWQwxRT6rx6bwwZFvzLvMNv/0DiM26vrS6KIe\n\
    CkSUrxw+8KXxmxYxc9rqSFngYfwQi2BBv+wAdvEBVD5U01k19jHwDpPH4knp5Neq\n\
    NsmihFCRo8cD4Ol3uDzgiaDPeibigm36fGsGUwxwzaaH+HxHwV6n5d5WaOPzlOlN\n\
    buQ7voDaSSpGIXT4q6+Pnq9QH0G0X68RjqQhauvFEbUaNbNzR2NNb4EKnYWNMfBR\n\
    xmdTQ2nxGwq8oTacM+i+0RI4UhYiV7rZ1BFgDDtTj7SEPpOD4mktWqGI1Vk3fUdK\n\
    5QIDAQAB\n\
    -----END PUBLIC KEY-----";
const ISSUER: &str = "https://id.example.net";

fn expected() -> JwtRequirements {
    JwtRequirements {
        issuers: vec![ISSUER.to_owned()],
        audiences: vec!["konsul".to_owned()],
        ..JwtRequirements::default()
    }
}

fn jwks(keys: &Value) -> PublicKeys {
    PublicKeys::from_jwks(json!({ "keys": keys }).to_string().as_bytes()).unwrap()
}

/// An issuer with a new key.
struct Issuer {
    key: EcdsaKeyPair,
    random: SystemRandom,
}

impl Issuer {
    fn new() -> Issuer {
        let (random, kind) = (SystemRandom::new(), &ECDSA_P256_SHA256_FIXED_SIGNING);
        let document = EcdsaKeyPair::generate_pkcs8(kind, &random).unwrap();
        Issuer { key: EcdsaKeyPair::from_pkcs8(kind, document.as_ref(), &random).unwrap(), random }
    }

    fn jwk(&self, id: &str) -> Value {
        let (x, y) = self.key.public_key().as_ref()[1..].split_at(32);
        let text = |bytes| URL_SAFE_NO_PAD.encode(bytes);
        json!({ "kty": "EC", "crv": "P-256", "use": "sig", "kid": id, "x": text(x), "y": text(y) })
    }

    fn sign(&self, header: &Value, claims: &Value) -> String {
        let text = |part: &Value| URL_SAFE_NO_PAD.encode(part.to_string());
        let message = format!("{}.{}", text(header), text(claims));
        let signature = self.key.sign(&self.random, message.as_bytes()).unwrap();
        format!("{message}.{}", URL_SAFE_NO_PAD.encode(signature))
    }

    fn token(&self, claims: &Value) -> String {
        self.sign(&json!({ "alg": "ES256", "kid": "e1" }), claims)
    }
}

#[test]
fn tokens_signed_with_rsa_keys_are_accepted() {
    let rsa = json!({ "kty": "RSA", "kid": "r1", "use": "sig", "alg": "RS256", "n": MODULUS, "e": "AQAB" });
    let unknown = json!({ "kty": "OKP", "crv": "Ed448", "kid": "x", "x": "AAAA" });
    // RFC 7517, section 5: a key that cannot be understood is ignored, and the others count.
    let odd = [
        json!({ "kty": "RSA", "kid": 7, "n": MODULUS, "e": "AQAB" }),
        json!({ "kty": "RSA", "x5c": "text" }),
        json!(1),
    ];
    let [number, certificate, none] = odd;
    for keys in
        [jwks(&json!([unknown, number, certificate, none, rsa])), PublicKeys::from_pem(&[PEM.to_owned()]).unwrap()]
    {
        for token in [RS256, PS256] {
            assert_eq!(verify(token, &keys, &expected()).unwrap()["sub"], "web");
            let changed = token.replacen("eyJpc3Mi", "eyJpc3Nj", 1);
            assert!(verify(&changed, &keys, &expected()).is_err());
        }
        let only_one = JwtRequirements { algorithms: vec![Algorithm::RS256], ..expected() };
        assert_eq!(verify(PS256, &keys, &only_one), Err(JwtError::AlgorithmNotAllowed("PS256".to_owned())));
    }
    assert_eq!(PublicKeys::from_pem(&["x".to_owned()]).unwrap_err(), JwtError::InvalidPem);
    let for_encryption = json!({ "kty": "RSA", "kid": "r1", "use": "enc", "n": MODULUS, "e": "AQAB" });
    assert!(verify(RS256, &jwks(&json!([for_encryption])), &expected()).is_err(), "it proves no signature");
}

#[test]
fn the_error_explains_why_a_token_is_invalid() {
    let (issuer, other) = (Issuer::new(), Issuer::new());
    let now = jsonwebtoken::get_current_timestamp();
    let keys = jwks(&json!([issuer.jwk("e1"), other.jwk("e2")]));
    let good = json!({ "iss": ISSUER, "aud": ["x", "konsul"], "exp": now + 60 });
    let refused = |token: &str| verify(token, &keys, &expected()).unwrap_err();
    let with = |name: &str, value: Value| {
        let mut claims = good.clone();
        claims[name] = value;
        refused(&issuer.token(&claims))
    };
    assert!(verify(&issuer.token(&good), &keys, &expected()).is_ok());
    assert_eq!(with("exp", json!(now - 5)), JwtError::Expired);
    assert_eq!(with("exp", Value::Null), JwtError::InvalidClaim("exp".to_owned()));
    assert_eq!(with("nbf", json!(now + 300)), JwtError::NotYetValid);
    assert_eq!(with("iss", json!("https://other")), JwtError::WrongIssuer);
    assert_eq!(with("iss", Value::Null), JwtError::InvalidClaim("iss".to_owned()));
    assert_eq!(with("aud", json!("other")), JwtError::WrongAudience);
    assert_eq!(refused(&other.token(&good)), JwtError::InvalidSignature, "the key that it names is another one");
    for (alg, found) in [("HS256", "HS256"), ("RS256", "")] {
        let token = issuer.sign(&json!({ "alg": alg }), &good);
        let expected =
            if found.is_empty() { JwtError::InvalidSignature } else { JwtError::AlgorithmNotAllowed(found.to_owned()) };
        assert_eq!(refused(&token), expected, "{alg}");
    }
    assert_eq!(refused(&issuer.sign(&json!({ "alg": "none" }), &good)), JwtError::Malformed);
    assert_eq!(refused("abc"), JwtError::Malformed);
    let without_audience = JwtRequirements { audiences: Vec::new(), ..expected() };
    assert_eq!(verify(&issuer.token(&good), &keys, &without_audience), Err(JwtError::WrongAudience));
    let patient = JwtRequirements { leeway: Duration::from_secs(30), ..expected() };
    let late = issuer.token(&json!({ "iss": ISSUER, "aud": "konsul", "exp": now - 5 }));
    assert!(verify(&late, &keys, &patient).is_ok(), "clocks differ");
}
