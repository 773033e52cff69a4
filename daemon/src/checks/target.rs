//! Parses the addresses and URLs of checks as Go does, because definitions are written for Consul. This module does not open
//! connections or resolve names.

use hickory_proto::rr::Name;
use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, utf8_percent_encode};
use std::fmt;

/// A host with a port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Address {
    /// A name, or an IP address without brackets; empty: this host.
    pub(super) host: String,
    /// A number, or the name of a service in `/etc/services`.
    pub(super) port: String,
}

impl Address {
    /// Parses `host:port`, `:port` or `[address]:port`.
    pub(super) fn parse(text: &str) -> Result<Address, String> {
        let (host, port) = split_port(text);
        let is_enclosed = host.starts_with('[') && host.ends_with(']');
        if port.is_empty() {
            return Err(format!("{text:?} contains no port; write host:port"));
        }
        if !is_enclosed && host.contains([':', '[', ']']) {
            return Err(format!("{text:?} is not an address; write host:port, and an IPv6 address as [::1]:port"));
        }
        Address::of(host, port)
    }

    /// Validates a host and a port. The port is a number or the name of a service. The host loses the brackets of an IPv6 address, and an
    /// international name is converted to ASCII.
    fn of(host: &str, port: &str) -> Result<Address, String> {
        let looks_like_number = port.starts_with(|c: char| c.is_ascii_digit() || c == '+');
        let is_valid_number = port.parse::<u16>().is_ok_and(|port| port > 0);
        if looks_like_number && !is_valid_number {
            return Err(format!("{port:?} is not a port; use 1 to 65535"));
        }
        if port.contains(|c: char| !c.is_ascii_alphanumeric() && !matches!(c, '-' | '+' | '_' | '.')) {
            return Err(format!("{port:?} is not a port"));
        }
        let host = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host);
        if host.contains(|c: char| c.is_whitespace() || c.is_control() || c == '/') {
            return Err(format!("{host:?} is not a host name"));
        }
        let host = if !host.is_ascii()
            && let Ok(name) = Name::from_utf8(host)
        {
            name.to_ascii()
        } else {
            host.to_owned()
        };
        Ok(Address { host, port: port.to_owned() })
    }

    /// Returns the name that the certificate of this host must have.
    pub(super) fn name(&self) -> &str {
        let host = self.host.split('%').next().unwrap_or_default();
        if host.is_empty() { "localhost" } else { host }
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Address { host, port } = self;
        if host.contains(':') { write!(f, "[{host}]:{port}") } else { write!(f, "{host}:{port}") }
    }
}

/// An `http` or `https` URL.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Url {
    pub(super) is_tls: bool,
    pub(super) address: Address,
    /// Whether the URL contains the port.
    has_port: bool,
    /// The credentials as `user:password`.
    pub(super) credentials: Option<Vec<u8>>,
    /// The path and the query, in the form in which they are sent.
    pub(super) path: String,
}

/// Characters that must be escaped in a request.
const CHARS_TO_ESCAPE: &AsciiSet =
    &CONTROLS.add(b' ').add(b'"').add(b'<').add(b'>').add(b'\\').add(b'^').add(b'`').add(b'{').add(b'|').add(b'}');

impl Url {
    /// Parses a URL. The error explains what is wrong with it.
    pub(super) fn parse(text: &str) -> Result<Url, String> {
        // Any part of an invalid URL may belong to its password, so none is quoted.
        let unquoted =
            "the URL is not valid; write http://USER:PASSWORD@HOST:PORT/PATH, with / ? # in a password as %2F %3F %23";
        Url::parse_with_quoting_error(text).map_err(|why| if text.contains('@') { unquoted.to_owned() } else { why })
    }

    fn parse_with_quoting_error(text: &str) -> Result<Url, String> {
        let not_http_error = || format!("{text:?} is not an http or https URL");
        let (scheme, rest) = text.split_once("://").ok_or_else(not_http_error)?;
        let is_tls = match scheme.to_ascii_lowercase().as_str() {
            "http" => false,
            "https" => true,
            _other => return Err(not_http_error()),
        };
        if text.contains(|c: char| c.is_ascii_control()) {
            return Err(format!("{text:?} contains a control character"));
        }
        let rest = rest.split('#').next().unwrap_or_default();
        let (authority, path) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
        let (credentials, host) = match authority.rsplit_once('@') {
            Some((credentials, host)) => (Some(credentials), host),
            None => (None, authority),
        };
        if host.is_empty() {
            return Err(format!("{text:?} contains no host"));
        }
        let (name, port) = split_port(host);
        if !port.bytes().all(|byte| byte.is_ascii_digit()) {
            return Err(format!("{text:?} has the port {port:?}, which is not a number"));
        }
        let default_port = if is_tls { "443" } else { "80" };
        let name = name.replace("%25", "%");
        Ok(Url {
            is_tls,
            address: Address::of(&name, if port.is_empty() { default_port } else { port })?,
            has_port: !port.is_empty(),
            credentials: credentials.map(decode_credentials),
            path: percent_encode_path(path),
        })
    }

    /// Returns the value of the `Host` header.
    pub(super) fn host_header(&self) -> String {
        let name = self.address.name();
        let name = if name.contains(':') { format!("[{name}]") } else { name.to_owned() };
        if self.has_port { format!("{name}:{}", self.address.port) } else { name }
    }

    /// Resolves the target of a redirect against this URL.
    pub(super) fn join(&self, location: &str) -> Result<Url, String> {
        if location.starts_with("//") {
            return Url::parse(&format!("{}:{location}", if self.is_tls { "https" } else { "http" }));
        }
        // A path or a query may contain another URL, so the text before `://` must be a scheme.
        if let Some((scheme, _)) = location.split_once("://")
            && scheme.bytes().all(|byte| byte.is_ascii_alphanumeric())
        {
            return Url::parse(location);
        }
        let location = location.split('#').next().unwrap_or_default();
        let own_path = self.path.split('?').next().unwrap_or_default();
        let own_dir = own_path.rsplit_once('/').map_or("", |(dir, _)| dir);
        let path = match location.as_bytes().first() {
            Some(b'/') => location.to_owned(),
            Some(b'?') | None => format!("{own_path}{location}"),
            Some(_) => format!("{own_dir}/{location}"),
        };
        Ok(Url { path: percent_encode_path(&remove_dot_segments(&path)), credentials: None, ..self.clone() })
    }
}

/// Splits `host:port`. The port is empty if there is none; a colon in `[::1]` does not begin one.
fn split_port(text: &str) -> (&str, &str) {
    match text.rsplit_once(':') {
        Some((host, port)) if !port.ends_with(']') => (host, port),
        Some(_) | None => (text, ""),
    }
}

/// Decodes the part of a URL before the `@` to `user:password`.
fn decode_credentials(text: &str) -> Vec<u8> {
    let (user, password) = text.split_once(':').unwrap_or((text, ""));
    let mut credentials: Vec<u8> = percent_decode_str(user).collect();
    credentials.push(b':');
    credentials.extend(percent_decode_str(password));
    credentials
}

fn percent_encode_path(path: &str) -> String {
    let root = if path.starts_with('/') { "" } else { "/" };
    format!("{root}{}", utf8_percent_encode(path, CHARS_TO_ESCAPE))
}

/// Removes the segments `.` and `..` from a path.
fn remove_dot_segments(path: &str) -> String {
    let (path, query) = path.split_at(path.find('?').unwrap_or(path.len()));
    let mut segments: Vec<&str> = Vec::new();
    for segment in path.split('/') {
        match segment {
            // The first segment stays, because it stands for the root.
            ".." if segments.len() > 1 => _ = segments.pop(),
            "." | ".." => {}
            name => segments.push(name),
        }
    }
    // A path that ends with a dot segment names a directory, so the result ends with a slash.
    if matches!(path.rsplit('/').next(), Some("." | "..")) {
        segments.push("");
    }
    format!("{}{query}", segments.join("/"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_parsed_like_consul() {
        let table = [
            (":5432", Some(("", "5432"))),
            ("localhost:http", Some(("localhost", "http"))),
            ("[::1]:80", Some(("::1", "80"))),
            ("[fe80::1%eth0]:80", Some(("fe80::1%eth0", "80"))),
            ("[]:80", Some(("", "80"))),
            ("müller:80", Some(("xn--mller-kva", "80"))),
            ("::1:80", None),
            ("[::1]", None),
            ("127.0.0.1", None),
            ("127.0.0.1:", None),
            ("127.0.0.1:99999", None),
            ("127.0.0.1:80/", None),
            (" 127.0.0.1:80", None),
            ("http://127.0.0.1:80", None),
        ];
        for (text, expected) in table {
            let address = Address::parse(text).ok().map(|address| (address.host, address.port));
            assert_eq!(address, expected.map(|(host, port)| (host.to_owned(), port.to_owned())), "{text}");
        }
    }

    #[test]
    fn urls_are_parsed_like_consul() {
        let table = [
            ("http://h?x=1", Some("h:80 h /?x=1")),
            ("http://h:81", Some("h:81 h:81 /")),
            ("HTTPS://h/a b", Some("h:443 h /a%20b")),
            ("http://h/{a}?b=c d|ä#e", Some("h:80 h /%7Ba%7D?b=c%20d%7C%C3%A4")),
            ("http://:81/%2F", Some(":81 localhost:81 /%2F")),
            ("http://[::1%25lo]:81/", Some("[::1%lo]:81 [::1]:81 /")),
            ("http://u:p@h/[x]//../y", Some("h:80 h /[x]//../y")),
            ("http://h:/", Some("h:80 h /")),
            ("gopher://h", None),
            ("127.0.0.1:8080", None),
            ("http:///x", None),
            ("http://a b/", None),
            ("http://h/a\nb", None),
            ("http://h:http/", None),
            ("http://h:99999/", None),
        ];
        for (text, expected) in table {
            let url = Url::parse(text).ok().map(|url| format!("{} {} {}", url.address, url.host_header(), url.path));
            assert_eq!(url.as_deref(), expected, "{text}");
        }
    }

    #[test]
    fn the_error_for_an_invalid_url_contains_no_password() {
        let base = Url::parse("http://h/").unwrap();
        for text in
            ["ftp://u:secret@h", "u:secret@h", "http://u:secret@", "http://u:secret/1@h", "http://u:secret@h/\n"]
        {
            assert!(!Url::parse(text).unwrap_err().contains("secret"), "{text}");
        }
        assert!(!base.join("//u:secret@h:port/").unwrap_err().contains("secret"));
    }

    #[test]
    fn a_redirect_is_resolved_against_the_request_url() {
        let base = Url::parse("http://u:p@h:81/a/b?x=1").unwrap();
        let table = [
            ("https://other/", "other:443 /"),
            ("//other/x", "other:80 /x"),
            ("/c", "h:81 /c"),
            ("/login?next=https://h/", "h:81 /login?next=https://h/"),
            ("c?y=http://z/", "h:81 /a/c?y=http://z/"),
            ("?y=2", "h:81 /a/b?y=2"),
            ("../c/./d/..", "h:81 /c/"),
            ("/a b/ä", "h:81 /a%20b/%C3%A4"),
        ];
        for (location, expected) in table {
            let url = base.join(location).unwrap();
            assert_eq!(format!("{} {}", url.address, url.path), expected);
        }
    }
}
