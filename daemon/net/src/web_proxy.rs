//! Connects to the host of a URL, directly or through a web proxy.
//!
//! This module never reads the environment. Many hosts have `HTTPS_PROXY` for other programs, with a proxy that cannot reach their own
//! network.

use crate::connect::connect;
use futures_util::future::try_join;
use hyper::client::conn::http1::handshake;
use hyper::header::{HOST, HeaderMap, HeaderValue, PROXY_AUTHORIZATION};
use hyper::{Request, StatusCode, Uri};
use hyper_util::client::proxy::matcher::{Intercept, Matcher};
use hyper_util::rt::TokioIo;
use std::time::Duration;
use std::{fmt, io};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// The time that a proxy gets to open a tunnel. It includes the proxy's own lookup.
const TUNNEL_TIMEOUT: Duration = Duration::from_secs(30);

/// The web proxies for `http` and `https` URLs, and the hosts that are reached without one. The default is no proxy.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct WebProxy {
    for_http: String,
    for_https: String,
    exceptions: Vec<Exception>,
}

/// An entry of `NO_PROXY`.
#[derive(Clone, PartialEq, Eq)]
struct Exception {
    /// A domain, an address, a network, or `*` for all hosts.
    hosts: String,
    /// `None` stands for every port.
    port: Option<u16>,
}

impl Exception {
    /// Also accepts the forms `*.example.net` and `host:port` of Go, which the matcher would ignore.
    fn parse(entry: &str) -> Exception {
        let mut hosts = entry;
        let mut port = None;
        if let Some((host, digits)) = entry.rsplit_once(':')
            && (!host.contains(':') || host.ends_with(']'))
            && let Ok(number) = digits.parse()
        {
            hosts = host;
            port = Some(number);
        }
        let hosts = hosts.strip_prefix("*.").unwrap_or(hosts).trim_matches(['[', ']']);
        Exception { hosts: hosts.to_owned(), port }
    }
}

/// A proxy does not forward a request, or opens no tunnel.
#[derive(Debug, thiserror::Error)]
#[error("the web proxy answers {0}{advice}", advice = self.advice())]
pub struct ProxyRefusal(pub StatusCode);

impl ProxyRefusal {
    /// Returns whether the same request may succeed later.
    pub fn is_temporary(&self) -> bool {
        self.0.is_server_error() || [StatusCode::REQUEST_TIMEOUT, StatusCode::TOO_MANY_REQUESTS].contains(&self.0)
    }

    fn advice(&self) -> &'static str {
        if self.is_temporary() { "; it may not reach that host" } else { "; check its password and its rules" }
    }
}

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
        let entries = no_proxy.split([',', ' ']).filter(|entry| !entry.is_empty());
        let exceptions = entries.map(Exception::parse).collect();
        Ok(WebProxy { for_http: for_http.to_owned(), for_https: for_https.to_owned(), exceptions })
    }

    fn for_url(&self, url: &Uri) -> Option<Intercept> {
        let of_port = self.exceptions.iter().filter(|exception| exception.port.is_none_or(|port| port == port_of(url)));
        let excepted: Vec<&str> = of_port.map(|exception| exception.hosts.as_str()).collect();
        // The matcher applies `*` only to names.
        if excepted.contains(&"*") {
            return None;
        }
        let matcher = Matcher::builder().http(&self.for_http).https(&self.for_https).no(excepted.join(","));
        matcher.build_strict().expect("`new` has checked both URLs").intercept(url)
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

/// Opens a connection for requests to an `http` or `https` URL. The caller starts TLS. `limit` is that of [`connect`]. If a proxy
/// refuses the tunnel, the error contains a [`ProxyRefusal`].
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
    let opened = timeout(TUNNEL_TIMEOUT, open_tunnel(stream, &host_and_port(url), proxy_credentials)).await;
    match opened.map_err(|_elapsed| failed(&format!("no tunnel within {TUNNEL_TIMEOUT:?}")))? {
        Ok(stream) => Ok((stream, RequestForm::Origin)),
        Err(TunnelError::Refused(refusal)) => Err(io::Error::other(refusal)),
        Err(error) => Err(failed(&format!("CONNECT {}: {error}", host_and_port(url)))),
    }
}

#[derive(Debug, thiserror::Error)]
enum TunnelError {
    #[error(transparent)]
    InvalidTarget(#[from] hyper::http::Error),
    #[error(transparent)]
    Broken(#[from] hyper::Error),
    #[error(transparent)]
    Refused(ProxyRefusal),
}

/// Asks the proxy at the other end of `stream` to connect it with `target`. The client speaks first in TLS, so no byte of the tunnel is
/// read together with the response.
async fn open_tunnel(
    stream: TcpStream,
    target: &str,
    credentials: Option<HeaderValue>,
) -> Result<TcpStream, TunnelError> {
    let mut request = Request::connect(target).header(HOST, target);
    if let Some(credentials) = credentials {
        request = request.header(PROXY_AUTHORIZATION, credentials);
    }
    let request = request.body(String::new())?;
    let (mut sender, connection) = handshake(TokioIo::new(stream)).await?;
    let accepted = async {
        let status = sender.send_request(request).await?.status();
        if status.is_success() { Ok(()) } else { Err(TunnelError::Refused(ProxyRefusal(status))) }
    };
    let released = async { Ok(connection.without_shutdown().await?) };
    let ((), parts) = try_join(accepted, released).await?;
    Ok(parts.io.into_inner())
}

fn port_of(url: &Uri) -> u16 {
    url.port_u16().unwrap_or_else(|| if url.scheme_str() == Some("https") { 443 } else { 80 })
}

fn host_and_port(url: &Uri) -> String {
    format!("{}:{}", url.host().unwrap_or_default(), port_of(url))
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
    fn exceptions_may_have_the_forms_of_curl_and_go() {
        for (no_proxy, url, is_proxied) in [
            ("*", "https://10.1.2.3", false),
            ("*.example.net", "https://s3.example.net", false),
            ("*.example.net", "https://s3.example.org", true),
            ("s3.example.net:9000", "https://s3.example.net:9000", false),
            ("s3.example.net:9000", "https://s3.example.net", true),
            ("a.example.org 10.1.2.3:443", "https://10.1.2.3", false),
            ("[fd00::1]:9000", "https://[fd00::1]:9000", false),
            ("fd00::1", "https://[fd00::1]", false),
        ] {
            let proxy = WebProxy::new("", "http://proxy:3128", no_proxy).unwrap();
            assert_eq!(proxy.for_url(&url.parse().unwrap()).is_some(), is_proxied, "{no_proxy}: {url}");
        }
    }

    #[tokio::test]
    async fn a_tunnel_carries_bytes_and_a_refusal_has_its_status() {
        use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let proxy = WebProxy::new("", &format!("http://me:secret@{}", listener.local_addr().unwrap()), "").unwrap();
        let url = Uri::from_static("https://s3.example.net/backups");
        for (status, is_temporary) in [(200, None), (407, Some(false)), (403, Some(false)), (502, Some(true))] {
            let serve = async {
                let (mut stream, _) = listener.accept().await.unwrap();
                let mut head = String::new();
                while !head.ends_with("\r\n\r\n") {
                    head.push(stream.read_u8().await.unwrap().into());
                }
                assert!(
                    head.starts_with("CONNECT s3.example.net:443 ") && head.contains("Basic bWU6c2VjcmV0"),
                    "{head}"
                );
                stream.write_all(format!("HTTP/1.1 {status} Reason\r\n\r\n").as_bytes()).await.unwrap();
                stream
            };
            let (mut at_proxy, opened) = tokio::join!(serve, connect_to_url(&url, &proxy, TUNNEL_TIMEOUT));
            if is_temporary.is_none() {
                opened.unwrap().0.write_u8(7).await.unwrap();
                assert_eq!(at_proxy.read_u8().await.unwrap(), 7);
            } else {
                let refusal: ProxyRefusal = opened.unwrap_err().downcast().unwrap();
                assert_eq!((refusal.0.as_u16(), Some(refusal.is_temporary())), (status, is_temporary));
            }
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
