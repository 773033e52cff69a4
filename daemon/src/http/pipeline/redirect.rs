//! Redirects and refusals of paths that are not in their normal form, as Go's mux sends them.

use crate::http::protocol::body::Body;
use crate::http::protocol::error::{ApiError, status};
use crate::http::protocol::headers::{self, value};
use crate::http::protocol::path;
use crate::http::protocol::query::QueryString;
use crate::http::router::{self, PathParamKind};
use hyper::header::{CONTENT_TYPE, LOCATION};
use hyper::http::request::Parts;
use hyper::{Method, Response};
use konsul_api::kv::LITERAL_KEY_PARAMETER;

/// Returns Consul's response to an unclean path: an error for non-printable characters if `strict` is set, or a redirect if the path
/// contains `//`, `.` or `..`. Returns `None` if the path is clean, or if it contains a key literally.
pub(super) fn unclean_path_response(strict: bool, parts: &Parts, decoded: &[u8]) -> Option<Response<Body>> {
    let is_refused = strict && !path::is_printable(decoded);
    let cleaned_path = path::clean_if_needed(decoded);
    let is_unclean = is_refused || cleaned_path.is_some();
    if !is_unclean || skips_path_cleaning(parts, decoded) {
        return None;
    }
    if is_refused {
        return Some(ApiError::BadPath.to_response(false));
    }
    // With an empty variable in `tenants/$id/`, a client that follows the redirect would delete all tenants.
    if is_recursive_delete(parts) {
        let text = "a prefix with `//`, `.` or `..` is deleted only with `?literal`; nothing was deleted";
        return Some(ApiError::bad_request(text.to_owned()).to_response(false));
    }
    cleaned_path.map(|path| permanent_redirect(parts, &path))
}

fn is_recursive_delete(parts: &Parts) -> bool {
    let recurses = || QueryString::parse(parts.uri.query()).and_then(|query| query.boolean("recurse"));
    parts.method == Method::DELETE && matches!(recurses(), Ok(Some(true)))
}

/// Returns whether the path is used unchanged. Keys from a transaction or an import may contain any characters, and so may ids and
/// names of the catalog, which are set in bodies. Consul redirects an escaped slash in a key, so keys need a parameter for this.
fn skips_path_cleaning(parts: &Parts, decoded: &[u8]) -> bool {
    match router::path_param_kind(decoded) {
        PathParamKind::None => false,
        PathParamKind::Keys => {
            let literal = QueryString::parse(parts.uri.query()).and_then(|query| query.boolean(LITERAL_KEY_PARAMETER));
            matches!(literal, Ok(Some(true)))
        }
        PathParamKind::IdOrName => path::clean_if_needed(parts.uri.path().as_bytes()).is_none(),
    }
}

/// Adds the final slash to a path. That of the web page becomes relative, because a proxy may add a path.
pub(super) fn with_trailing_slash(path: &[u8]) -> Vec<u8> {
    let path = if path == b"/ui" { &path[1..] } else { path };
    [path, &b"/"[..]].concat()
}

/// Returns a 301 to the cleaned path, with the short HTML page that Go's mux sends with it.
pub(super) fn permanent_redirect(parts: &Parts, path: &[u8]) -> Response<Body> {
    let mut location = path::escape_path(path);
    if let Some(query) = parts.uri.query() {
        location = format!("{location}?{query}");
    }
    let is_get = parts.method == Method::GET;
    let page = || format!("<a href=\"{}\">Moved Permanently</a>.\n\n", escape_html(&location));
    let body = if is_get { Body::from(page().into_bytes()) } else { Body::EMPTY };
    let mut response = headers::response(status::REDIRECT_TO_CLEAN_PATH, body);
    if is_get || parts.method == Method::HEAD {
        response.headers_mut().insert(CONTENT_TYPE, value::MIME_HTML);
    }
    response.headers_mut().insert(LOCATION, headers::text_value(&location));
    response
}

fn escape_html(text: &str) -> String {
    let pairs = [("&", "&amp;"), ("<", "&lt;"), (">", "&gt;"), ("\"", "&#34;"), ("'", "&#39;")];
    pairs.into_iter().fold(text.to_owned(), |text, (raw, escaped)| text.replace(raw, escaped))
}

#[cfg(test)]
mod tests {
    use super::*;
    use hyper::Request;

    fn request_parts(method: &str, uri: &str) -> Parts {
        Request::builder().method(method).uri(uri).body(()).unwrap().into_parts().0
    }

    fn body_text(response: Response<Body>) -> String {
        let (Body::Full(bytes) | Body::FullUnbudgeted(bytes)) = response.into_body() else { panic!("a stream") };
        String::from_utf8(bytes.to_vec()).unwrap()
    }

    #[test]
    fn a_non_canonical_path_is_redirected_like_in_go() {
        let response = permanent_redirect(&request_parts("GET", "/v1/kv/ckv/../ckv/a?x=1&y='"), b"/v1/kv/ckv/a");
        assert_eq!(response.status(), status::REDIRECT_TO_CLEAN_PATH);
        assert_eq!(response.headers()[LOCATION], "/v1/kv/ckv/a?x=1&y='");
        assert_eq!(response.headers()[CONTENT_TYPE], "text/html; charset=utf-8");
        let page = "<a href=\"/v1/kv/ckv/a?x=1&amp;y=&#39;\">Moved Permanently</a>.\n\n";
        assert_eq!(body_text(response), page);
        let response = permanent_redirect(&request_parts("PUT", "/v1/kv/ckv//dbl"), b"/v1/kv/ckv/dbl");
        assert!(!response.headers().contains_key(CONTENT_TYPE));
        assert_eq!(body_text(response), "");
        assert_eq!(with_trailing_slash(b"/v1/kv"), b"/v1/kv/");
        let response = permanent_redirect(&request_parts("GET", "/ui"), &with_trailing_slash(b"/ui"));
        assert_eq!(response.headers()[LOCATION], "ui/", "relative, for proxies that add a path");
    }

    #[test]
    fn a_recursive_delete_is_not_redirected_to_another_prefix() {
        for (uri, expected) in
            [("/v1/kv/tenants//?recurse", 400), ("/v1/kv/a/../?recurse=1", 400), ("/v1/kv/a//b?recurse=false", 301)]
        {
            let parts = request_parts("DELETE", uri);
            let response = unclean_path_response(true, &parts, parts.uri.path().as_bytes()).unwrap();
            assert_eq!(response.status().as_u16(), expected, "{uri}");
        }
    }

    #[test]
    fn paths_with_escaped_ids_or_the_literal_parameter_are_not_normalized() {
        let status = |strict, uri| {
            let parts = request_parts("GET", uri);
            let decoded = path::unescape(parts.uri.path().as_bytes(), false).unwrap();
            unclean_path_response(strict, &parts, &decoded).map(|response| response.status().as_u16())
        };
        let table = [
            ("/v1/kv/a/b", None),
            ("/v1/kv/a//b", Some(301)),
            ("/v1/kv/%2Fetc%2Fmotd", Some(301)),
            ("/v1/kv/a%C2%A0b", Some(400)),
            ("/v1/kv/a%C2%A0b//", Some(400)),
            ("/v1/kv/a//b?literal", None),
            ("/v1/kv/%2Fetc%2Fmotd?raw&literal", None),
            ("/v1/kv/up%2F..%2Fdown?literal=", None),
            ("/v1/kv/a%C2%A0b?literal", None),
            ("/v1/kv/a//b?literal&%zz", Some(301)),
            ("/v1//kv/a?literal", Some(301)),
            ("/v1/cluster/../kv/a?literal", Some(301)),
            ("/v1/agent/service/deregister/a%2F%2Fb", None),
            ("/v1/agent/service/deregister/%2F..%2Fb%E2%80%A8", None),
            ("/v1/agent/service/deregister//b", Some(301)),
            ("/v1/agent//services", Some(301)),
        ];
        for (uri, expected) in table {
            assert_eq!(status(true, uri), expected, "{uri}");
        }
        assert_eq!(status(false, "/v1/kv/a%C2%A0b"), None);
    }
}
