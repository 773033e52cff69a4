//! The header that names the person behind `sudo`, and with which an agent vouches for a client of its admin socket.
//!
//! It is `Proxy-Authorization`, which agents remove from the requests of their clients, so that no client can claim a name.

use super::client::{Client, ProcessCredentials};
use hyper::header::{HeaderMap, HeaderValue, PROXY_AUTHORIZATION};
use konsul_api::headers::ADMINISTRATOR_SCHEME;

const USER_BYTES_MAX: usize = 64;
/// A further value of the header: the request acts for the applications of the host. It differs from the mark of an administrator, because
/// agents of 1.1.0 send that one, too, and share the cached response with their other clients.
pub(crate) const HOST_MARK: HeaderValue = HeaderValue::from_static("Konsul-Host");

/// The value of the header in a request that an agent forwards.
#[derive(Debug, Clone)]
pub(crate) struct AdministratorMark(pub(crate) HeaderValue);

/// Returns the text after the scheme, if this client may send the header.
fn trusted_text<'h>(client: &Client, headers: &'h HeaderMap) -> Option<&'h str> {
    let (Client::AdminSocket(ProcessCredentials { uid: 0, .. }) | Client::Agent(_)) = client else { return None };
    str::from_utf8(headers.get(PROXY_AUTHORIZATION)?.as_bytes()).ok()?.strip_prefix(ADMINISTRATOR_SCHEME)
}

/// Returns the user who has run `sudo`.
pub(crate) fn sudo_user<'h>(client: &Client, headers: &'h HeaderMap) -> Option<&'h str> {
    let user = trusted_text(client, headers)?.strip_prefix(' ')?;
    ((1..=USER_BYTES_MAX).contains(&user.len()) && !user.contains(char::is_control)).then_some(user)
}

/// Returns whether an agent forwards the request of an administrator of its host.
pub(crate) fn is_from_agent_administrator(client: &Client, headers: &HeaderMap) -> bool {
    client.agent().is_some() && trusted_text(client, headers).is_some()
}

/// Returns whether a request of an agent acts for the applications of its host.
pub(crate) fn has_host_mark(headers: &HeaderMap) -> bool {
    headers.get_all(PROXY_AUTHORIZATION).iter().any(|value| *value == HOST_MARK)
}

impl AdministratorMark {
    /// Returns the mark that an agent adds to a request of this client.
    pub(crate) fn of(client: &Client, headers: &HeaderMap) -> Option<AdministratorMark> {
        let Client::AdminSocket(_) = client else { return None };
        let value = match sudo_user(client, headers) {
            Some(_) => headers.get(PROXY_AUTHORIZATION)?.clone(),
            None => HeaderValue::from_static(ADMINISTRATOR_SCHEME),
        };
        Some(AdministratorMark(value))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_root_on_the_admin_socket_can_claim_a_name() {
        let process = |uid| Client::AdminSocket(ProcessCredentials { uid, gid: 0, pid: None });
        let on_network = Client::PlainTcp(([127, 0, 0, 1], 1).into());
        let long = "a".repeat(USER_BYTES_MAX + 1);
        // Columns: the client, the name that it claims, the name that counts, the header that an agent forwards.
        for (client, claimed, user, forwarded) in [
            (process(0), "jörg", Some("jörg"), Some("Konsul-Administrator jörg")),
            (process(0), "a\tb", None, Some("Konsul-Administrator")),
            (process(0), &long, None, Some("Konsul-Administrator")),
            (process(1000), "anna", None, Some("Konsul-Administrator")),
            (on_network, "anna", None, None),
        ] {
            let value = HeaderValue::from_bytes(format!("{ADMINISTRATOR_SCHEME} {claimed}").as_bytes()).unwrap();
            let headers = HeaderMap::from_iter([(PROXY_AUTHORIZATION, value)]);
            assert_eq!(sudo_user(&client, &headers), user, "{client:?} {claimed}");
            let mark = AdministratorMark::of(&client, &headers);
            assert_eq!(
                mark.as_ref().map(|mark| mark.0.as_bytes()),
                forwarded.map(str::as_bytes),
                "{client:?} {claimed}"
            );
            assert!(!is_from_agent_administrator(&client, &headers));
        }
    }
}
