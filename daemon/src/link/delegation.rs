//! The permissions of a client, as they cross a link in place of its token.
//!
//! Only the rules that the request can need are sent. So the other cluster learns little, and the requests of clients with different
//! tokens are usually equal, and can be shared.

use crate::acl::{from_api_rules, to_api_rules};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use hyper::header::{HeaderMap, HeaderName, HeaderValue};
use konsul_api::acl::AgentEnforcedRule;
use konsul_state::{Level, Permissions, ResolvedToken, Resource, Rule};
use serde::{Deserialize, Serialize};

/// Has the permissions, as JSON in Base64.
pub const PERMISSIONS_HEADER: HeaderName = HeaderName::from_static("x-konsul-permissions");
/// About 1,000 rules. The rest of the largest head is for the path.
const HEADER_BYTES_MAX: usize = 112 << 10;

/// What a request does in the other datacenter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    ReadCatalog,
    ReadKeys,
    WriteKeys,
}

impl Access {
    /// Returns the most that such a request can need.
    fn permissions_max(self) -> Permissions {
        let all = |resource, level| Rule { resource, name: String::new(), is_prefix: true, level };
        match self {
            Access::ReadCatalog => {
                Permissions::from_rules(&[all(Resource::Node, Level::Read), all(Resource::Service, Level::Read)])
            }
            Access::ReadKeys => Permissions::from_rules(&[all(Resource::Key, Level::Read)]),
            Access::WriteKeys => Permissions::from_rules(&[all(Resource::Key, Level::Write)]),
        }
    }
}

#[derive(Serialize, Deserialize)]
struct DelegatedPermissions {
    needs_list_level: bool,
    rules: Vec<AgentEnforcedRule>,
}

/// Returns the header for a client with this token; without one, the client may do everything. `None`: the header would be too long.
pub(super) fn encode_permissions(token: Option<&ResolvedToken>, access: Access) -> Option<HeaderValue> {
    let needed = access.permissions_max();
    let permissions = match token {
        Some(token) => token.permissions.intersection(&needed),
        None => needed,
    };
    let delegated =
        DelegatedPermissions { needs_list_level: permissions.needs_list_level(), rules: to_api_rules(&permissions) };
    let text = STANDARD.encode(serde_json::to_vec(&delegated).expect("rules are JSON"));
    if text.len() > HEADER_BYTES_MAX {
        return None;
    }
    Some(text.try_into().expect("Base64 is a header value"))
}

/// Returns the permissions in a request of a linked cluster. Without a valid header, its client has none.
pub fn parse_permissions(headers: &HeaderMap) -> Permissions {
    headers.get(PERMISSIONS_HEADER).and_then(decode_permissions).unwrap_or_default()
}

fn decode_permissions(header: &HeaderValue) -> Option<Permissions> {
    let json = STANDARD.decode(header).ok()?;
    let DelegatedPermissions { needs_list_level, rules } = serde_json::from_slice(&json).ok()?;
    Some(from_api_rules(&rules).with_list_level(needs_list_level))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header(policy: &str, access: Access) -> Option<HeaderValue> {
        let permissions = Permissions::from_rules(&Rule::parse(policy).unwrap());
        let modify_index = konsul_state::Index::ZERO;
        encode_permissions(
            Some(&ResolvedToken { accessor: rand::random(), permissions, expires_ms: 0, modify_index }),
            access,
        )
    }

    #[test]
    fn tokens_that_read_the_same_have_the_same_header() {
        let of_host = |host: &str| {
            let own = format!(r#"node "{host}" {{ policy = "write" }} key_prefix "{host}/" {{ policy = "write" }}"#);
            header(&format!("{own} {}", konsul_api::link::DEFAULT_LINK_POLICY), Access::ReadCatalog)
        };
        assert_eq!(of_host("web1"), of_host("web2"));
        assert_eq!(of_host("web1"), encode_permissions(None, Access::ReadCatalog));
    }

    #[test]
    fn a_header_has_only_what_the_request_needs_and_an_invalid_one_nothing() {
        let parsed = |value| parse_permissions(&HeaderMap::from_iter([(PERMISSIONS_HEADER, value)]));
        let permissions = parsed(header(konsul_state::MANAGEMENT_RULES, Access::ReadKeys).unwrap());
        assert_eq!(permissions, Access::ReadKeys.permissions_max());
        assert_eq!(parsed(HeaderValue::from_static("e30=")), Permissions::default());
        assert_eq!(parse_permissions(&HeaderMap::new()), Permissions::default());
    }

    #[test]
    fn a_header_has_space_for_a_thousand_rules() {
        let policy =
            |rules| (0..rules).map(|n| format!(r#"key "app/{n:06}" {{ policy = "read" }} "#)).collect::<String>();
        assert!(header(&policy(1_000), Access::ReadKeys).is_some());
        assert!(header(&policy(2_000), Access::ReadKeys).is_none());
    }
}
