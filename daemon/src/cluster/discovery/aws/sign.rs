//! Signs requests to EC2 with AWS Signature Version 4. Does no I/O.

use super::credentials::Credentials;
use crate::fetch::Request;
use hyper::Uri;
use konsul_api::text::hex;
use konsul_api::time::rfc3339;
use ring::digest::{SHA256, digest};
use ring::hmac;

const ALGORITHM: &str = "AWS4-HMAC-SHA256";
const CONTENT_TYPE: &str = "application/x-www-form-urlencoded; charset=utf-8";

/// Returns a signed `POST` request with this form. `now_ms` is the wall-clock time.
pub(super) fn signed_request(
    endpoint: &str,
    region: &str,
    credentials: &Credentials,
    form: String,
    now_ms: u64,
) -> Request {
    let url = format!("{}/", endpoint.trim_end_matches('/'));
    // The error of an invalid URL is reported when the request is sent.
    let uri: Uri = url.parse().unwrap_or_default();
    // `2023-11-14T22:13:20.123Z` becomes `20231114T221320Z`.
    let time = rfc3339(now_ms)[..19].replace(['-', ':'], "") + "Z";
    let scope = [&time[..8], region, "ec2", "aws4_request"];
    // The signature covers all headers, in the order of their names.
    let mut headers = vec![
        ("content-type", CONTENT_TYPE),
        ("host", uri.authority().map_or("", |authority| authority.as_str())),
        ("x-amz-date", time.as_str()),
    ];
    headers.extend(credentials.session_token.as_deref().map(|token| ("x-amz-security-token", token)));
    let header_names = headers.iter().map(|(name, _)| *name).collect::<Vec<_>>().join(";");
    let header_lines: String = headers.iter().map(|(name, value)| format!("{name}:{value}\n")).collect();
    let canonical_request = format!("POST\n{}\n\n{header_lines}\n{header_names}\n{}", uri.path(), sha256(&form));
    let string_to_sign = format!("{ALGORITHM}\n{time}\n{}\n{}", scope.join("/"), sha256(&canonical_request));
    let secret = format!("AWS4{}", credentials.secret_access_key).into_bytes();
    let signing_key = scope.iter().fold(secret, |key, part| hmac_sha256(&key, part));
    let signature = hex(&hmac_sha256(&signing_key, &string_to_sign));
    let credential = format!("{}/{}", credentials.access_key_id, scope.join("/"));
    let authorization =
        format!("{ALGORITHM} Credential={credential}, SignedHeaders={header_names}, Signature={signature}");
    // The client adds the `Host` header itself.
    headers.retain(|(name, _)| *name != "host");
    headers.push(("authorization", &authorization));
    let headers = headers.into_iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
    Request { method: "POST", url, headers, body: form.into() }
}

fn sha256(text: &str) -> String {
    hex(digest(&SHA256, text.as_bytes()).as_ref())
}

fn hmac_sha256(key: &[u8], text: &str) -> Vec<u8> {
    hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), text.as_bytes()).as_ref().to_vec()
}

#[cfg(test)]
mod tests {
    use super::super::describe_instances;
    use super::*;

    /// Computed with botocore 1.44.5 for the same request, keys and time.
    const EXPECTED_AUTHORIZATION: &str = "AWS4-HMAC-SHA256 Credential=AKIDEXAMPLE/20231114/eu-west-1/ec2/aws4_request, \
                             SignedHeaders=content-type;host;x-amz-date, \
                             Signature=810e94d488745a650ae2461f07fdadbbb0577b8d523a600c3e98f364be36fea6";

    fn credentials(session_token: Option<&str>) -> Credentials {
        Credentials {
            access_key_id: "AKIDEXAMPLE".into(),
            secret_access_key: "wJalrXUtnFEMI/K7MDENG+bPxRfiCYEXAMPLEKEY".into(),
            session_token: session_token.map(Into::into),
        }
    }

    fn header<'a>(request: &'a Request, wanted: &str) -> &'a str {
        let found = request.headers.iter().find(|(name, _)| name == wanted);
        found.map(|(_, value)| value.as_str()).unwrap_or_default()
    }

    #[test]
    fn a_signature_matches_the_one_computed_by_the_aws_client() {
        let form = describe_instances::request_form("konsul", Some("prod"), None);
        for endpoint in ["https://ec2.eu-west-1.amazonaws.com", "https://ec2.eu-west-1.amazonaws.com/"] {
            let request = signed_request(endpoint, "eu-west-1", &credentials(None), form.clone(), 1_700_000_000_999);
            assert_eq!(request.url, "https://ec2.eu-west-1.amazonaws.com/");
            assert_eq!(header(&request, "x-amz-date"), "20231114T221320Z");
            assert_eq!(header(&request, "authorization"), EXPECTED_AUTHORIZATION);
        }
    }

    #[test]
    fn a_session_token_is_sent_and_signed() {
        let request = signed_request("http://127.0.0.1:1", "r", &credentials(Some("session")), String::new(), 0);
        assert_eq!(header(&request, "x-amz-security-token"), "session");
        assert!(header(&request, "authorization").contains("host;x-amz-date;x-amz-security-token,"));
    }
}
