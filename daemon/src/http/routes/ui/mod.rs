//! `/ui/`: the web page. Its files are parts of this binary and contain no data. The page reads and writes through the API, with the
//! permissions of its visitor's token.
//!
//! The page itself is requested each time. It names its files below a hash of all of them, so browsers keep them for a year, and a new
//! version of the binary never mixes with the files of an old one.
//!
//! Opening a view never writes. If `ui/live.js` cannot refresh a view in time, the view stops showing anything as healthy.

/// Embeds files of a directory of the repository, each with its name.
macro_rules! files {
    ($dir:literal: $($name:literal)*) => { &[$(($name, include_str!(concat!("../../../../../", $dir, "/", $name)))),*] };
}

mod bookmarks;
mod runbooks;

use crate::http::config::HostContext;
use crate::http::context::ApiRequest;
use crate::http::protocol::body::Body;
use crate::http::protocol::error::{ApiError, ApiResult, status};
use crate::http::protocol::gzip;
use crate::http::protocol::headers::{self, value};
use crate::http::route::{Handler, Param, Route, RouteBuilder};
use bytes::Bytes;
use flate2::Compression;
use hyper::Response;
use hyper::header::{
    ACCEPT, CACHE_CONTROL, CONTENT_ENCODING, CONTENT_SECURITY_POLICY, HeaderValue, LOCATION, REFERRER_POLICY,
    X_CONTENT_TYPE_OPTIONS,
};
use konsul_api::text::hex;
use sha2::{Digest as _, Sha256};
use std::sync::{LazyLock, OnceLock};

pub(crate) const ROUTES: &[Route] = &[
    RouteBuilder::get("/ui/{path}", "Read the web UI, or one of its files")
        .params(&[PATH])
        .handler(Handler::AboutProcess(|node, request| serve_file(node.host(), request))),
    RouteBuilder::get("/", "A greeting; browsers are redirected to the web UI")
        .handler(Handler::AboutProcess(|node, request| Ok(root_response(node.host(), request)))),
];

const PATH: Param = Param::new(
    "path",
    "Empty for the page; its files are below a hash, and the runbooks below `runbooks/`. An address of \
     Consul's UI, such as `dc1/services`, is redirected to its view.",
);

const ROOT_RESPONSE_BODY: &[u8] = b"Consul Agent";

/// The page may only use its own files and the API of this node, and no script can turn text into markup.
const CSP_HEADER_VALUE: HeaderValue = HeaderValue::from_static(
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; base-uri 'none'; \
     form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'",
);
const CACHE_IMMUTABLE: HeaderValue = HeaderValue::from_static("public, max-age=31536000, immutable");
const NO_REFERRER: HeaderValue = HeaderValue::from_static("no-referrer");
const CSS_CONTENT_TYPE: HeaderValue = HeaderValue::from_static("text/css; charset=utf-8");
const JS_CONTENT_TYPE: HeaderValue = HeaderValue::from_static("text/javascript; charset=utf-8");
const SVG_CONTENT_TYPE: HeaderValue = HeaderValue::from_static("image/svg+xml");

const INDEX_HTML: &str = include_str!("../../../../ui/index.html");
/// Stands for the hash in the addresses of [`INDEX_HTML`].
const HASH_PLACEHOLDER: &str = "HASH/";
/// Stands for the domain of the names of services.
const DOMAIN_PLACEHOLDER: &str = "DOMAIN";

/// The files that pages load, by name.
const FILES: &[(&str, &str)] = files!["daemon/ui":
    "access.js" "api.js" "app.js" "backups.js" "changes.js" "datacenter.js" "delete.js" "denied.js" "diff.js"
    "dom.js" "edit.js" "freshness.js" "host.js" "hosts.js" "icon.svg" "instance.js" "key.js" "live.js" "menu.js"
    "name.js" "narrow.css" "outage.js" "overview.js" "parts.css" "prefix.js" "restore.js" "runbook.js"
    "secret.js" "servers.js" "service.js" "services.js" "sessions.js" "settings.js" "sign_in.js" "style.css"
    "time.js" "token.js" "tokens.js" "value.js" "write.js"
];

static UI_ASSETS: LazyLock<UiAssets> = LazyLock::new(UiAssets::new);

/// The files as they are sent.
struct UiAssets {
    hash: String,
    index: String,
    /// In the order of [`FILES`].
    files: Vec<Asset>,
    /// In the order of [`runbooks::MARKDOWN_BY_FILE`]. Each is converted for its first reader.
    runbooks: Vec<OnceLock<Asset>>,
}

/// A file in both forms.
struct Asset {
    plain: Bytes,
    gzipped: Bytes,
}

impl Asset {
    fn new(plain: impl Into<Bytes>) -> Asset {
        let plain = plain.into();
        // The text is sent many times, so the effort is worth it.
        Asset { gzipped: gzip::compress(&plain, Compression::best()).into(), plain }
    }
}

impl UiAssets {
    fn new() -> UiAssets {
        let mut digest = Sha256::new();
        for text in FILES.iter().map(|(_, text)| *text).chain([INDEX_HTML]) {
            digest.update(text);
        }
        let hash = hex(&digest.finalize()[..8]);
        let index = INDEX_HTML.replace(HASH_PLACEHOLDER, &format!("{hash}/"));
        let files = FILES.iter().map(|(_, text)| Asset::new(*text)).collect();
        let runbooks = runbooks::MARKDOWN_BY_FILE.iter().map(|_| OnceLock::new()).collect();
        UiAssets { hash, index, files, runbooks }
    }

    /// Returns the runbook with this file name. An empty name stands for the list of all.
    fn runbook(&self, name: &str) -> Option<&Asset> {
        let name = if name.is_empty() { runbooks::INDEX_FILE } else { name };
        let position = runbooks::MARKDOWN_BY_FILE.iter().position(|(file_name, _)| *file_name == name)?;
        let (_, markdown) = runbooks::MARKDOWN_BY_FILE[position];
        Some(self.runbooks[position].get_or_init(|| Asset::new(runbooks::render_page(markdown, &self.hash))))
    }

    /// Returns the text of a file, and its type.
    fn find(&self, path: &str) -> Option<(&Asset, HeaderValue)> {
        let name = path.strip_prefix(self.hash.as_str())?.strip_prefix('/')?;
        let position = FILES.iter().position(|(file_name, _)| *file_name == name)?;
        let content_type = match name.rsplit('.').next() {
            Some("css") => CSS_CONTENT_TYPE,
            Some("svg") => SVG_CONTENT_TYPE,
            Some(_) | None => JS_CONTENT_TYPE,
        };
        Some((&self.files[position], content_type))
    }
}

fn serve_file(host: &HostContext, request: &ApiRequest<'_>) -> ApiResult {
    if !host.config.ui {
        return Err(ApiError::not_found("the web UI is disabled: http.ui = false"));
    }
    let path = std::str::from_utf8(request.path_suffix).unwrap_or_default();
    if request.path_suffix.is_empty() {
        let domain = host.dns_domain.as_deref().unwrap_or_default().trim_end_matches('.');
        let index = Asset::new(UI_ASSETS.index.replace(DOMAIN_PLACEHOLDER, domain));
        return Ok(asset_response(request, &index, value::MIME_HTML, value::NO_CACHE));
    }
    if let Some(name) = path.strip_prefix("runbooks/") {
        let Some(runbook) = UI_ASSETS.runbook(name) else {
            return Err(ApiError::not_found("this version has no such runbook; /ui/runbooks/ lists all"));
        };
        return Ok(asset_response(request, runbook, value::MIME_HTML, value::NO_CACHE));
    }
    if path == "runbooks" {
        return Ok(redirect(HeaderValue::from_static("runbooks/")));
    }
    let query = request.uri.query().unwrap_or_default();
    if let Some(view) = bookmarks::view_address(request.uri.path(), query, request.datacenter) {
        return Ok(redirect(headers::text_value(&view)));
    }
    let Some((file, content_type)) = UI_ASSETS.find(path) else {
        return Err(ApiError::not_found("this version of the web UI has no such file; load /ui/ again"));
    };
    Ok(asset_response(request, file, content_type, CACHE_IMMUTABLE))
}

fn asset_response(
    request: &ApiRequest<'_>,
    asset: &Asset,
    content_type: HeaderValue,
    caching: HeaderValue,
) -> Response<Body> {
    let is_packed = gzip::is_accepted_by(request.headers);
    let body = if is_packed { &asset.gzipped } else { &asset.plain };
    let mut response = headers::ok_response(content_type, Body::Full(body.clone()));
    let headers = response.headers_mut();
    if is_packed {
        headers.insert(CONTENT_ENCODING, value::ENCODING_GZIP);
    }
    headers.insert(CACHE_CONTROL, caching);
    headers.insert(CONTENT_SECURITY_POLICY, CSP_HEADER_VALUE);
    headers.insert(X_CONTENT_TYPE_OPTIONS, value::NOSNIFF);
    headers.insert(REFERRER_POLICY, NO_REFERRER);
    response
}

/// Answers `/` as Consul does. A browser is redirected to the page, by a relative address, because a proxy may add a path.
fn root_response(host: &HostContext, request: &ApiRequest<'_>) -> Response<Body> {
    let accepted = request.headers.get(ACCEPT).and_then(|accepted| accepted.to_str().ok()).unwrap_or_default();
    if !host.config.ui || !accepted.contains("text/html") {
        return headers::ok_response(value::MIME_TEXT, Body::Full(ROOT_RESPONSE_BODY.into()));
    }
    redirect(HeaderValue::from_static("ui/"))
}

fn redirect(location: HeaderValue) -> Response<Body> {
    let mut response = headers::response(status::REDIRECT_TO_UI, Body::EMPTY);
    response.headers_mut().insert(LOCATION, location);
    response
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;
    use std::path::Path;

    /// The limit of the compressed first view, which loads the files of all views, but no runbook.
    const GZIPPED_BYTES_MAX: usize = 80 * 1024;

    #[test]
    fn every_ui_file_is_served_and_their_total_size_is_within_the_limit() {
        let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("ui");
        let names = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
        let not_served = ["index.html", "runbook.html", "types.d.ts", "tsconfig.json"];
        let expected: BTreeSet<String> = names.filter(|name| !not_served.contains(&name.as_str())).collect();
        assert_eq!(FILES.iter().map(|(name, _)| (*name).to_owned()).collect::<BTreeSet<_>>(), expected);
        let index = Asset::new(UI_ASSETS.index.as_str());
        let packed_bytes: usize = UI_ASSETS.files.iter().chain([&index]).map(|text| text.gzipped.len()).sum();
        assert!(packed_bytes <= GZIPPED_BYTES_MAX, "{packed_bytes} bytes");
    }

    #[test]
    fn ui_assets_are_linked_and_served_only_under_the_current_hash() {
        let index = UI_ASSETS.index.as_str();
        let named: Vec<&str> =
            index.split('"').filter(|part| part.starts_with(&UI_ASSETS.hash) && part.contains('.')).collect();
        assert!(named.iter().any(|path| path.ends_with("/app.js")), "{index}");
        for path in &named {
            assert!(UI_ASSETS.find(path).is_some(), "{path}");
        }
        assert!(!index.contains(HASH_PLACEHOLDER));
        let (_, content_type) = UI_ASSETS.find(&format!("{}/style.css", UI_ASSETS.hash)).unwrap();
        assert_eq!(content_type, CSS_CONTENT_TYPE);
        for path in ["app.js", "0123456789abcdef/app.js", format!("{}/types.d.ts", UI_ASSETS.hash).as_str()] {
            assert!(UI_ASSETS.find(path).is_none(), "{path}");
        }
    }
}
