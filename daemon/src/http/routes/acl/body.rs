//! The bodies of requests about tokens, policies and roles.

use crate::go_format::json::Value;
use crate::go_format::object::{
    self, FieldContext, FieldVisitor, JsonError, JsonType as _, Nanos, Object, parse_nanos_or_empty,
};
use crate::http::protocol::error::ApiError;
use konsul_api::acl::{NodeIdentity, PolicyOrRoleLink, ServiceIdentity};
use konsul_api::time::{parse_rfc3339, utc_offset};

/// The fields of a token, a policy or a role.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct AclObjectBody {
    /// `AccessorID` of a token, `ID` of a policy or role.
    pub(super) id: String,
    pub(super) secret: String,
    pub(super) name: String,
    pub(super) description: String,
    pub(super) rules: String,
    pub(super) datacenters: Vec<String>,
    pub(super) policies: Vec<PolicyOrRoleLink>,
    pub(super) roles: Vec<PolicyOrRoleLink>,
    pub(super) services: Vec<ServiceIdentity>,
    pub(super) nodes: Vec<NodeIdentity>,
    pub(super) local: bool,
    pub(super) expiry: Option<Expiry>,
    /// The offset from UTC in `ExpirationTime`.
    pub(super) expiry_offset: String,
}

/// When a token expires.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Expiry {
    /// After this many nanoseconds.
    AfterNanos(i64),
    /// At this time, in milliseconds since 1970.
    AtUnixMs(u64),
}

#[derive(Debug, Default)]
pub(super) struct TokenBody {
    body: AclObjectBody,
    ttl: Nanos,
    /// `ExpirationTime` in milliseconds since 1970, and its offset from UTC.
    expires: Option<(u64, String)>,
}

/// The auth method of a token from another cluster.
#[derive(Debug, Default)]
pub(super) struct ImportedAuthMethod {
    pub(super) method: String,
}

#[derive(Debug, Default)]
pub(super) struct PolicyBody(pub(super) AclObjectBody);

#[derive(Debug, Default)]
pub(super) struct RoleBody(pub(super) AclObjectBody);

impl Object<'_> for TokenBody {
    const GO_NAME: &'static str = "ACLToken";

    fn visit_fields(&mut self, list: &mut FieldVisitor<'_>) {
        let TokenBody { body, ttl, expires } = self;
        list.field("AccessorID", &mut body.id, "A UUID. Default: a random one.");
        list.field("SecretID", &mut body.secret, "A UUID. Default: a random one.");
        list.field("Name", &mut body.name, "Stored as the beginning of the description.");
        list.field("Description", &mut body.description, "A description for operators.");
        list.field("Policies", &mut body.policies, "The policies whose rules apply to the token.");
        list.field("Roles", &mut body.roles, "The roles whose policies and identities apply as well.");
        body.visit_identity_fields(list);
        list.field("Local", &mut body.local, "Whether it counts as the anonymous token in other datacenters.");
        list.field_with_reader::<Nanos, _>("ExpirationTTL", ttl, parse_nanos_or_empty, "The lifetime, at least 1m.");
        list.field_with_reader::<String, _>("ExpirationTime", expires, parse_time, "Instead: its end, in RFC 3339.");
        list.ignored_fields::<()>(&["CreateTime", "AuthMethod", "Legacy"]);
        visit_response_only_fields(list);
    }
}

impl Object<'_> for ImportedAuthMethod {
    const GO_NAME: &'static str = "ACLToken";
    const IGNORES_UNKNOWN: bool = true;

    fn visit_fields(&mut self, list: &mut FieldVisitor<'_>) {
        list.field("AuthMethod", &mut self.method, "The auth method of the login.");
    }
}

impl Object<'_> for PolicyBody {
    const GO_NAME: &'static str = "ACLPolicy";

    fn visit_fields(&mut self, list: &mut FieldVisitor<'_>) {
        self.0.visit_id_name_description(list);
        list.field("Rules", &mut self.0.rules, "HCL or JSON, such as `key_prefix \"app/\" { policy = \"write\" }`.");
        list.field("Datacenters", &mut self.0.datacenters, "Where it applies. Default: everywhere.");
        visit_response_only_fields(list);
    }
}

impl Object<'_> for RoleBody {
    const GO_NAME: &'static str = "ACLRole";

    fn visit_fields(&mut self, list: &mut FieldVisitor<'_>) {
        self.0.visit_id_name_description(list);
        list.field("Policies", &mut self.0.policies, "The policies of the role.");
        self.0.visit_identity_fields(list);
        visit_response_only_fields(list);
    }
}

impl AclObjectBody {
    fn visit_id_name_description(&mut self, list: &mut FieldVisitor<'_>) {
        list.field("ID", &mut self.id, "The id of the object that is updated.");
        list.field("Name", &mut self.name, "A unique name: letters, digits, - and _. A policy may have one slash.");
        list.field("Description", &mut self.description, "A description for operators.");
        list.require(&["Name"]);
    }

    fn visit_identity_fields(&mut self, list: &mut FieldVisitor<'_>) {
        list.field("ServiceIdentities", &mut self.services, "Services that the token may register.");
        list.field("NodeIdentities", &mut self.nodes, "Hosts that the token may register.");
        list.unsupported_fields(&["TemplatedPolicies"]);
    }

    pub(super) fn parse_token(text: &[u8]) -> Result<AclObjectBody, ApiError> {
        let TokenBody { mut body, ttl, expires } = object::parse_body(text)?;

        // A stored token has no name, so the name becomes the start of its description.
        let name = std::mem::take(&mut body.name);
        body.description = match body.description {
            description if description.starts_with(&name) => description,
            description if description.is_empty() => name,
            description => format!("{name}: {description}"),
        };
        match (expires, ttl) {
            (None, Nanos(0)) => {}
            (None, Nanos(nanos)) => body.expiry = Some(Expiry::AfterNanos(nanos)),
            (Some((expires_ms, offset)), Nanos(0)) => {
                body.expiry = Some(Expiry::AtUnixMs(expires_ms));
                body.expiry_offset = offset;
            }
            (Some(_), Nanos(_)) => {
                let text = "Request decode failed: Expiration TTL and Expiration Time cannot both be set";
                return Err(ApiError::bad_request(text));
            }
        }
        Ok(body)
    }
}

/// Fields that every response has. Clients send back what they have read.
fn visit_response_only_fields(list: &mut FieldVisitor<'_>) {
    list.ignored_fields::<()>(&["Hash", "CreateIndex", "ModifyIndex"]);
    list.enterprise_scope_fields();
}

impl Object<'_> for PolicyOrRoleLink {
    const GO_NAME: &'static str = "ACLLink";

    fn visit_fields(&mut self, list: &mut FieldVisitor<'_>) {
        list.field("ID", &mut self.id, "The id of the policy or role.");
        list.field("Name", &mut self.name, "The name, if there is no id.");
    }
}

impl Object<'_> for ServiceIdentity {
    const GO_NAME: &'static str = "ACLServiceIdentity";

    fn visit_fields(&mut self, list: &mut FieldVisitor<'_>) {
        list.field("ServiceName", &mut self.service_name, "The name of the service.");
        list.field("Datacenters", &mut self.datacenters, "Where it applies. Default: everywhere.");
        list.require(&["ServiceName"]);
    }
}

impl Object<'_> for NodeIdentity {
    const GO_NAME: &'static str = "ACLNodeIdentity";

    fn visit_fields(&mut self, list: &mut FieldVisitor<'_>) {
        list.field("NodeName", &mut self.node_name, "The name of the host.");
        list.field("Datacenter", &mut self.datacenter, "The datacenter of the host.");
        list.require(&["NodeName", "Datacenter"]);
    }
}

/// Reads a time in milliseconds since 1970, and its offset from UTC.
fn parse_time(value: Value<'_>, place: FieldContext) -> Result<Option<(u64, String)>, JsonError> {
    let text = String::read(value, place)?;
    // Go encodes an unset time as the beginning of year 1.
    if text.is_empty() || text.starts_with("0001-") {
        return Ok(None);
    }
    let Some(time_ms) = parse_rfc3339(&text) else {
        return Err(JsonError::invalid(value, format!("{text:?} is not a time; write it like 2030-01-31T12:00:00Z")));
    };
    Ok(Some((time_ms, utc_offset(&text))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_from_a_response_is_accepted_as_a_request_body() {
        let token = konsul_api::acl::Token {
            accessor_id: "a".into(),
            secret_id: "<hidden>".into(),
            policies: vec![PolicyOrRoleLink { id: "p".into(), name: "n".into() }],
            service_identities: vec![ServiceIdentity { service_name: "web".into(), datacenters: vec!["dc1".into()] }],
            node_identities: vec![NodeIdentity { node_name: "n1".into(), datacenter: "dc1".into() }],
            expiration_time: Some("2030-01-01T00:00:00Z".into()),
            ..konsul_api::acl::Token::default()
        };
        let body = AclObjectBody::parse_token(&serde_json::to_vec(&token).unwrap()).unwrap();
        assert_eq!((body.id.as_str(), body.secret.as_str()), ("a", "<hidden>"));
        assert_eq!((body.policies, body.services, body.nodes.len()), (token.policies, token.service_identities, 1));
    }

    #[test]
    fn an_acl_body_accepts_only_the_fields_of_its_object_type() {
        let name = br#"{"Name":"x"}"#;
        assert_eq!(object::parse_body::<PolicyBody>(name).unwrap().0, object::parse_body::<RoleBody>(name).unwrap().0);
        let unknown = "Request decode failed: json: unknown field \"Rules\"";
        assert_eq!(AclObjectBody::parse_token(br#"{"Rules":"x"}"#).unwrap_err().to_string(), unknown);
    }

    #[test]
    fn the_name_of_a_token_is_the_beginning_of_its_description() {
        let described = |text: &str| AclObjectBody::parse_token(text.as_bytes()).unwrap().description;
        assert_eq!(described(r#"{"Name":"ci"}"#), "ci");
        assert_eq!(described(r#"{"Name":"ci","Description":"deploys"}"#), "ci: deploys");
        assert_eq!(described(r#"{"Name":"ci","Description":"ci: deploys"}"#), "ci: deploys", "sent back");
        assert_eq!(described(r#"{"Description":"deploys"}"#), "deploys");
    }

    #[test]
    fn a_token_expires_by_ttl_or_by_timestamp() {
        let expiry =
            |members: &str| AclObjectBody::parse_token(format!("{{{members}}}").as_bytes()).map(|body| body.expiry);
        let at = Expiry::AtUnixMs(1_700_000_000_000);
        for (members, expected) in [
            (r#""ExpirationTTL":"1h""#, Some(Expiry::AfterNanos(3_600_000_000_000))),
            (r#""ExpirationTTL":60000000000"#, Some(Expiry::AfterNanos(60_000_000_000))),
            (r#""ExpirationTTL":null"#, None),
            (r#""ExpirationTime":"2023-11-14T17:13:20-05:00""#, Some(at)),
            (r#""ExpirationTime":"2023-11-14T22:13:20Z","ExpirationTTL":"0s""#, Some(at)),
            (r#""ExpirationTime":"0001-01-01T00:00:00Z""#, None),
            (r#""ExpirationTime":null"#, None),
        ] {
            assert_eq!(expiry(members).unwrap(), expected, "{members}");
        }
        assert!(expiry(r#""ExpirationTime":"tomorrow""#).unwrap_err().to_string().contains("is not a time"));
        assert!(expiry(r#""ExpirationTime":"2030-01-01T00:00:00Z","ExpirationTTL":"1h""#).is_err());
    }
}
