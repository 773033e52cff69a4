//! The tenants, which are the issuers of tokens. One record holds them all, so that no two have the same address.

use hyper::Uri;
use konsul_state::{Decode, DecodeError, Encode, Reader, Writer, decode_versioned, encode_versioned, fields};
use std::net::IpAddr;
use std::time::Duration;

const RECORD_VERSION: u8 = 1;
/// Number of tenants. It keeps the record small enough, even with the longest names and addresses.
pub(super) const TENANTS_MAX: usize = 500;
/// Number of tenants that can be deleted, because their names are remembered.
pub(super) const DELETED_TENANTS_MAX: usize = 1_000;
const NAME_BYTES_MAX: usize = 64;
const ISSUER_URL_BYTES_MAX: usize = 255;
pub(super) const TOKEN_TTL_DEFAULT: Duration = Duration::from_secs(15 * 60);
const TOKEN_TTL_MIN: Duration = Duration::from_secs(60);
const TOKEN_TTL_MAX: Duration = Duration::from_secs(24 * 3600);
/// Path prefix for tenants without a host name of their own.
const PATH_PREFIX: &str = "/t/";

/// A tenant: an issuer of tokens.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tenant {
    pub name: String,
    /// The address that tokens name as their issuer.
    pub issuer_url: String,
    /// How long its tokens are valid.
    pub token_lifetime: Duration,
    pub created_ms: u64,
}

/// All tenants, sorted by name.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Tenants {
    pub list: Vec<Tenant>,
    /// Names of deleted tenants. No new tenant gets one of them, because a verifier may still trust it.
    pub(super) deleted_names: Vec<String>,
}

impl Tenant {
    /// Validates the parameters of a new tenant. `api_hosts` are the names by which clients reach the API.
    pub(super) fn new(
        name: &str,
        issuer: &str,
        token_lifetime: Duration,
        created_ms: u64,
        api_hosts: &[String],
    ) -> Result<Tenant, String> {
        check_name("tenant", name)?;
        let issuer = issuer.trim_end_matches('/');
        check_lifetime(token_lifetime)?;
        let tenant = Tenant { name: name.to_owned(), issuer_url: issuer.to_owned(), token_lifetime, created_ms };
        let example = format!("it is https://HOST{PATH_PREFIX}{name}, or https://HOST for a host name of its own");
        let wrong = |why: &str| Err(format!("the issuer {issuer:?} {why}; {example}"));
        let Ok(uri) = issuer.parse::<Uri>() else { return wrong("is not an address") };
        let host = match uri.host() {
            Some(host) if issuer.is_ascii() && issuer.len() <= ISSUER_URL_BYTES_MAX => host,
            Some(_) | None => return wrong("is not an address of at most 255 characters"),
        };
        if host.bytes().any(|byte| byte.is_ascii_uppercase()) || issuer.contains(['@', '?', '#']) {
            return wrong("contains capital letters in its host name, a user, a query or a fragment");
        }
        let is_secure = uri.scheme_str() == Some("https") || (uri.scheme_str() == Some("http") && is_loopback(host));
        if !is_secure {
            return wrong("does not begin with https://, which verifiers need");
        }
        let has_own_host = tenant.reserved_domain().is_some();
        if !has_own_host && uri.path() != format!("{PATH_PREFIX}{name}") {
            return wrong("has another path");
        }
        if has_own_host && (!host.contains('.') || is_loopback(host) || host.parse::<IpAddr>().is_ok()) {
            return wrong("is not a full host name");
        }
        if has_own_host && api_hosts.iter().any(|api_host| api_host.eq_ignore_ascii_case(host)) {
            return wrong("is the address of the API, which clients could no longer reach");
        }
        Ok(tenant)
    }

    /// Returns the host name that is reserved for this tenant, if it has one.
    pub fn reserved_domain(&self) -> Option<&str> {
        let (_, host_and_path) = self.issuer_url.split_once("://")?;
        if host_and_path.contains('/') { None } else { Some(host_of(host_and_path)) }
    }

    /// Returns the host name of the issuer's address.
    pub fn issuer_host(&self) -> &str {
        let host_and_path = self.issuer_url.split_once("://").map_or("", |(_, host_and_path)| host_and_path);
        host_of(host_and_path.split('/').next().unwrap_or_default())
    }

    fn uses_reserved_domain_of(&self, other: &Tenant) -> bool {
        other.reserved_domain() == Some(self.issuer_host())
    }
}

/// Returns the host of an authority, without its port.
fn host_of(authority: &str) -> &str {
    match authority.rsplit_once(':') {
        Some((host, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => host,
        Some(_) | None => authority,
    }
}

fn is_loopback(host: &str) -> bool {
    let bare = host.trim_start_matches('[').trim_end_matches(']');
    bare == "localhost" || bare.parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
}

/// Checks the name of a tenant or client: names are part of addresses and tokens.
pub(super) fn check_name(what: &str, name: &str) -> Result<(), String> {
    let is_valid = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || matches!(c, '-' | '_' | '.');
    let is_word = name.starts_with(|c: char| c.is_ascii_lowercase() || c.is_ascii_digit());
    if is_word && name.len() <= NAME_BYTES_MAX && name.chars().all(is_valid) {
        return Ok(());
    }
    Err(format!(
        "{name:?} cannot be the name of a {what}: it has 1 to {NAME_BYTES_MAX} characters of a-z, 0-9, -, _ and ., and begins with a \
         letter or digit"
    ))
}

pub(super) fn check_lifetime(lifetime: Duration) -> Result<(), String> {
    if (TOKEN_TTL_MIN..=TOKEN_TTL_MAX).contains(&lifetime) && lifetime.subsec_nanos() == 0 {
        return Ok(());
    }
    Err("a token is valid for 1m to 24h, in whole seconds".to_owned())
}

impl Tenants {
    /// Returns the tenant with this name.
    pub fn find_by_name(&self, name: &str) -> Option<&Tenant> {
        self.list.iter().find(|tenant| tenant.name == name)
    }

    /// Returns the tenant that this host name is reserved for.
    pub fn find_by_domain(&self, host: &str) -> Option<&Tenant> {
        let host = host_of(host);
        let host = host.strip_suffix('.').unwrap_or(host);
        self.list.iter().find(|tenant| tenant.reserved_domain().is_some_and(|domain| domain.eq_ignore_ascii_case(host)))
    }

    pub(super) fn with_tenant(&self, tenant: Tenant) -> Result<Tenants, String> {
        let Tenant { name, issuer_url, .. } = &tenant;
        if self.find_by_name(name).is_some() {
            return Err(format!("the tenant {name:?} exists already"));
        }
        if self.deleted_names.contains(name) {
            return Err(format!(
                "a deleted tenant was called {name:?}, and verifiers may still trust this name; choose another one, \
                 or restore that tenant with `konsulctl snapshot restore WHERE --at TIME --only tenant:{name}`"
            ));
        }
        if let Some(other) = self.list.iter().find(|other| other.issuer_url == *issuer_url) {
            return Err(format!("the tenant {:?} already has the issuer {issuer_url:?}", other.name));
        }
        if let Some(other) = self
            .list
            .iter()
            .find(|other| other.uses_reserved_domain_of(&tenant) || tenant.uses_reserved_domain_of(other))
        {
            return Err(format!("the tenant {:?} already uses the host name {:?}", other.name, tenant.issuer_host()));
        }
        if self.list.len() >= TENANTS_MAX {
            return Err(format!("there are already {TENANTS_MAX} tenants, which is the limit"));
        }
        let mut all = self.clone();
        all.list.push(tenant);
        all.list.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(all)
    }

    /// Adds a tenant of an archive, even if it was deleted here.
    pub(super) fn with_restored_tenant(&self, tenant: Tenant) -> Result<Tenants, String> {
        let mut all = self.clone();
        all.deleted_names.retain(|name| *name != tenant.name);
        all.with_tenant(tenant)
    }

    pub(super) fn with_lifetime(&self, name: &str, lifetime: Duration) -> Result<Tenants, String> {
        check_lifetime(lifetime)?;
        let mut all = self.clone();
        for tenant in all.list.iter_mut().filter(|tenant| tenant.name == name) {
            tenant.token_lifetime = lifetime;
        }
        Ok(all)
    }

    pub(super) fn without_tenant(&self, name: &str) -> Result<Tenants, String> {
        if self.deleted_names.len() >= DELETED_TENANTS_MAX {
            return Err(format!(
                "{DELETED_TENANTS_MAX} tenants were already deleted, which is the limit; disable the clients of the tenant instead"
            ));
        }
        let mut all = self.clone();
        all.list.retain(|tenant| tenant.name != name);
        all.deleted_names.push(name.to_owned());
        Ok(all)
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        encode_versioned(RECORD_VERSION, self)
    }

    pub(super) fn decode(record: &[u8]) -> Result<Tenants, DecodeError> {
        decode_versioned(RECORD_VERSION, "record of the tenants", record)
    }
}

fields!(Tenants { list, deleted_names });

impl Encode for Tenant {
    fn put(&self, to: &mut Writer) {
        to.str(&self.name);
        to.str(&self.issuer_url);
        to.u64(self.token_lifetime.as_secs());
        to.u64(self.created_ms);
    }
}

impl Decode<'_> for Tenant {
    fn get(from: &mut Reader<'_>, _: &'static str) -> Result<Tenant, DecodeError> {
        Ok(Tenant {
            name: Decode::get(from, "name of a tenant")?,
            issuer_url: Decode::get(from, "issuer")?,
            token_lifetime: Duration::from_secs(from.u64("life of a token")?),
            created_ms: from.u64("time of a tenant")?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mangled::fuzz;
    use konsul_state::RECORD_BYTES_MAX;

    fn tenant(name: &str, issuer: &str) -> Result<Tenant, String> {
        Tenant::new(name, issuer, TOKEN_TTL_DEFAULT, 7, &["api.example.net".to_owned()])
    }

    #[test]
    fn an_issuer_url_that_verifiers_would_reject_is_refused() {
        for issuer in
            ["https://id.example.net/t/acme", "https://id.example.net:8443/t/acme/", "http://127.0.0.1:85/t/acme"]
        {
            assert_eq!(
                tenant("acme", issuer).map(|tenant| tenant.reserved_domain().map(str::to_owned)),
                Ok(None),
                "{issuer}"
            );
        }
        assert_eq!(tenant("acme", "https://login.acme.com/").unwrap().reserved_domain(), Some("login.acme.com"));
        for (issuer, why) in [
            ("http://id.example.net/t/acme", "https://"),
            ("id.example.net/t/acme", "not an address"),
            ("https://id.example.net/t/other", "another path"),
            ("https://id.example.net/v1/kv", "another path"),
            ("https://id.example.net/t/acme?x=1", "query"),
            ("https://ID.example.net/t/acme", "capital letters"),
            ("https://a@id.example.net/t/acme", "user"),
            ("https://localhost", "full host name"),
            ("https://10.0.0.1", "full host name"),
            ("https://API.example.net", "capital letters"),
            ("https://api.example.net", "the address of the API"),
            ("", "not an address"),
        ] {
            let refused = tenant("acme", issuer).unwrap_err();
            assert!(refused.contains(why) && refused.contains("/t/acme"), "{issuer}: {refused}");
        }
        for name in ["", "Acme", "a/b", "-a", ".", &"a".repeat(65)] {
            assert!(tenant(name, &format!("https://id.example.net/t/{name}")).is_err(), "{name:?}");
        }
    }

    #[test]
    fn the_addresses_of_tenants_are_unique_and_names_are_not_reused() {
        let one = Tenants::default().with_tenant(tenant("a", "https://id.example.net/t/a").unwrap()).unwrap();
        assert!(one.with_tenant(tenant("a", "https://id.example.net/t/a").unwrap()).is_err());
        assert!(one.with_tenant(tenant("b", "https://id.example.net").unwrap()).unwrap_err().contains("host name"));
        let two = one.with_tenant(tenant("b", "https://login.b.com").unwrap()).unwrap();
        assert!(two.with_tenant(tenant("c", "https://login.b.com/t/c").unwrap()).unwrap_err().contains("host name"));
        for host in ["login.b.com", "login.B.com:443", "login.b.com.:443"] {
            assert_eq!(two.find_by_domain(host).map(|tenant| tenant.name.as_str()), Some("b"), "{host}");
        }
        assert_eq!(two.find_by_domain("id.example.net"), None);
        let without = two.without_tenant("b").unwrap();
        assert!(without.with_tenant(tenant("b", "https://other.b.com").unwrap()).unwrap_err().contains("trust"));
        assert_eq!(Tenants::decode(&without.encode()), Ok(without.clone()));
        fuzz(&[without.encode()], |bytes| drop(Tenants::decode(bytes)));
    }

    #[test]
    fn the_maximum_number_of_tenants_fits_into_the_record() {
        let name = |n: usize| format!("{n:0>64}");
        let list = (0..TENANTS_MAX).map(|n| Tenant {
            name: name(n),
            issuer_url: "i".repeat(ISSUER_URL_BYTES_MAX),
            token_lifetime: TOKEN_TTL_MAX,
            created_ms: 1 << 45,
        });
        let all = Tenants { list: list.collect(), deleted_names: (0..DELETED_TENANTS_MAX).map(name).collect() };
        assert!(all.encode().len() < RECORD_BYTES_MAX, "{}", all.encode().len());
    }
}
