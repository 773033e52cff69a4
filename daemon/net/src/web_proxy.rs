//! Connects to the host of a URL, directly or through a web proxy.
//!
//! This module never reads the environment. Many hosts have `HTTPS_PROXY` for other programs, with a proxy that cannot reach their own
//! network.

use crate::connect::connect;
use hyper::header::{HOST, HeaderMap, HeaderValue, PROXY_AUTHORIZATION};
use hyper::{Request, Uri};
use hyper_util::client::legacy::connect::proxy::Tunnel;
use hyper_util::client::proxy::matcher::{Intercept, Matcher};
use hyper_util::rt::TokioIo;
use std::future::{Ready, ready};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use std::{fmt, io};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tower_service::Service;

/// The time that a proxy gets to open a tunnel. It includes the proxy's own lookup.
const TUNNEL_TIMEOUT: Duration = Duration::from_secs(30);

/// The web proxies for `http` and `https` URLs, and the hosts that are reached without one. The default is no proxy.
#[derive(Clone, Default)]
pub struct WebProxy(Option<Arc<Matcher>>);

/// The message omits the URL, because it may contain a password.
#[derive(Debug, thiserror::Error)]
#[error(
    "a web proxy needs a URL such as http://proxy.example.net:3128 or http://user:password@proxy.example.net:3128, with percent-encoding \
     for special characters in the password, as %40 for @"
)]
pub struct InvalidProxy;

impl WebProxy {
    /// The arguments have the formats of `HTTP_PROXY`, `HTTPS_PROXY` and `NO_PROXY`, and may be empty.
    pub fn new(for_http: &str, for_https: &str, no_proxy: &str) -> Result<WebProxy, InvalidProxy> {
        for url in [for_http, for_https].into_iter().filter(|url| !url.is_empty()) {
            // The matcher also accepts SOCKS, and shows what it has parsed only for a request.
            let matcher = Matcher::builder().all(url).build_strict().map_err(|_| InvalidProxy)?;
            let parsed = matcher.intercept(&Uri::from_static("http://example.net"));
            if !parsed.is_some_and(|proxy| is_supported(proxy.uri())) {
                return Err(InvalidProxy);
            }
        }
        let matcher = Matcher::builder().http(for_http).https(for_https).no(no_proxy).build_strict();
        Ok(WebProxy(Some(Arc::new(matcher.map_err(|_| InvalidProxy)?))))
    }

    fn for_url(&self, url: &Uri) -> Option<Intercept> {
        self.0.as_ref()?.intercept(url)
    }
}

impl fmt::Debug for WebProxy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WebProxy").finish_non_exhaustive()
    }
}

fn is_supported(proxy: &Uri) -> bool {
    let has_valid_port =
        proxy.port().is_some() || proxy.authority().map(|authority| authority.as_str()) == proxy.host();
    proxy.scheme_str() == Some("http") && proxy.host().is_some_and(|host| !host.is_empty()) && has_valid_port
}

/// How requests have to name their target on a connection (RFC 9112, section 3.2).
#[derive(Debug)]
pub enum RequestForm {
    /// By its path, because the connection or its tunnel ends at the server.
    Origin,
    /// By its whole URL, for a proxy that forwards it.
    Absolute { proxy_credentials: Option<HeaderValue> },
}

impl RequestForm {
    /// Converts a request with a whole URL into this form, and sets its `Host` header from that URL.
    pub fn apply<B>(&self, request: Request<B>) -> Result<Request<B>, hyper::http::Error> {
        let (mut head, body) = request.into_parts();
        let authority = head.uri.authority().map_or("", |authority| authority.as_str());
        // The map is rebuilt, because RFC 9110 recommends `Host` as the first header.
        let mut headers = HeaderMap::from_iter([(HOST, HeaderValue::from_str(authority)?)]);
        head.headers.remove(HOST);
        headers.extend(head.headers);
        head.headers = headers;
        match self {
            RequestForm::Origin => head.uri = head.uri.path_and_query().map_or("/", |path| path.as_str()).parse()?,
            RequestForm::Absolute { proxy_credentials } => {
                if let Some(credentials) = proxy_credentials {
                    head.headers.append(PROXY_AUTHORIZATION, credentials.clone());
                }
            }
        }
        Ok(Request::from_parts(head, body))
    }
}

/// Opens a connection for requests to an `http` or `https` URL. The caller starts TLS. `limit` is that of [`connect`].
pub async fn connect_to_url(url: &Uri, proxy: &WebProxy, limit: Duration) -> io::Result<(TcpStream, RequestForm)> {
    let Some(proxy) = proxy.for_url(url) else {
        let (stream, _) = connect(&host_and_port(url), limit).await?;
        return Ok((stream, RequestForm::Origin));
    };
    let address = host_and_port(proxy.uri());
    let failed = |cause: &dyn fmt::Display| io::Error::other(format!("web proxy {address}: {cause}"));
    let (stream, _) = connect(&address, limit).await.map_err(|error| failed(&error))?;
    let proxy_credentials = proxy.basic_auth().cloned();
    // Proxies usually allow tunnels only to the port of HTTPS.
    if url.scheme_str() == Some("http") {
        return Ok((stream, RequestForm::Absolute { proxy_credentials }));
    }
    let mut tunnel = Tunnel::new(proxy.uri().clone(), OpenConnection(Some(stream)));
    if let Some(credentials) = proxy_credentials {
        tunnel = tunnel.with_auth(credentials);
    }
    let opened = timeout(TUNNEL_TIMEOUT, tunnel.call(url.clone())).await;
    let opened = opened.map_err(|_elapsed| failed(&format!("no tunnel within {TUNNEL_TIMEOUT:?}")))?;
    let stream = opened.map_err(|error| failed(&format!("CONNECT {}: {error}", host_and_port(url))))?;
    Ok((stream.into_inner(), RequestForm::Origin))
}

fn host_and_port(url: &Uri) -> String {
    let default_port = if url.scheme_str() == Some("https") { 443 } else { 80 };
    format!("{}:{}", url.host().unwrap_or_default(), url.port_u16().unwrap_or(default_port))
}

/// Gives a tunnel its connection to the proxy.
struct OpenConnection(Option<TcpStream>);

impl Service<Uri> for OpenConnection {
    type Response = TokioIo<TcpStream>;
    type Error = io::Error;
    type Future = Ready<io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _proxy: Uri) -> Self::Future {
        ready(self.0.take().map(TokioIo::new).ok_or_else(|| io::ErrorKind::NotConnected.into()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_proxy_that_cannot_be_used_is_refused() {
        for url in ["http://proxy:3128", "proxy:3128", "http://proxy/", "http://me:p%40ss@[::1]:3128", ""] {
            assert!(WebProxy::new(url, url, "").is_ok(), "{url}");
        }
        for url in
            ["socks5://proxy:1080", "https://proxy", "ftp://proxy", "http://", "http://a:b", "http://a:70000", "a b"]
        {
            assert!(WebProxy::new("", url, "").is_err(), "{url}");
        }
    }

    #[test]
    fn excepted_hosts_are_reached_directly() {
        let proxy = WebProxy::new("", "http://proxy:3128", "internal.example.net, 10.0.0.0/8").unwrap();
        for (url, is_proxied) in [
            ("https://s3.example.net/a", true),
            ("http://s3.example.net/a", false),
            ("https://s3.internal.example.net", false),
            ("https://10.1.2.3:9000", false),
        ] {
            assert_eq!(proxy.for_url(&url.parse().unwrap()).is_some(), is_proxied, "{url}");
        }
    }
}
