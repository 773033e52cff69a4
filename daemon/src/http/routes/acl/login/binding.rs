//! `binding-rule`: the policies, roles and identities that a client gets when it logs in.

use super::method;
use crate::go_format::object::{self, FieldVisitor, Object};
use crate::http::context::{ApiRequest, MemberContext};
use crate::http::filter::{Filter, LOGIN_CLAIM_FIELDS, MATCH_TIME_MAX, RegexTimeBudget};
use crate::http::protocol::error::{ApiError, ApiResult};
use crate::http::protocol::upload::Upload;
use crate::http::routes::acl::{
    WriteKind, current_view_if_enabled, delete_object, id_in_path, id_text, imported_id, list_response,
    not_found_error, parse_id, propose_change, read_body, read_response, view_after_blocking,
};
use konsul_api::acl::BindingRule;
use konsul_state::{AclBindType, AclBindingRule, AclWrite, Row, View};
use serde_json::Value;
use uuid::Uuid;

/// The kind in error messages.
const KIND: &str = "binding rule";
const BIND_TYPES_BY_NAME: [(&str, BindType); 4] =
    [("service", BindType::Service), ("role", BindType::Role), ("node", BindType::Node), ("policy", BindType::Policy)];
/// A rule for a policy is stored as one for a role whose name has this prefix, so that it needs no new cluster version. No role has such a
/// name.
const POLICY_PREFIX: &str = "policy:";

/// The kind of object that a binding rule grants.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum BindType {
    Service,
    Role,
    Node,
    Policy,
}

impl BindType {
    /// Returns the type and the bind name of a stored rule.
    fn from_stored<'r>(rule: &AclBindingRule<'r>) -> (Self, &'r str) {
        match (rule.bind_type, rule.name.strip_prefix(POLICY_PREFIX)) {
            (AclBindType::Role, Some(name)) => (Self::Policy, name),
            (AclBindType::Role, None) => (Self::Role, rule.name),
            (AclBindType::Service, _) => (Self::Service, rule.name),
            (AclBindType::Node, _) => (Self::Node, rule.name),
        }
    }

    fn to_stored(self, name: &str) -> (AclBindType, String) {
        match self {
            Self::Service => (AclBindType::Service, name.to_owned()),
            Self::Role => (AclBindType::Role, name.to_owned()),
            Self::Node => (AclBindType::Node, name.to_owned()),
            Self::Policy => (AclBindType::Role, format!("{POLICY_PREFIX}{name}")),
        }
    }

    /// Checks a name that was computed from `bind_name`. The slash of a policy has to be in the rule, and not in a claim.
    fn accepts_computed_name(self, bind_name: &str, computed: &str) -> bool {
        let may_have_slash = self == Self::Policy && bind_name.contains('/');
        if may_have_slash { is_valid_name(&computed.replacen('/', "-", 1)) } else { is_valid_name(computed) }
    }
}

impl Object<'_> for BindingRule {
    const GO_NAME: &'static str = "ACLBindingRule";

    fn visit_fields(&mut self, list: &mut FieldVisitor<'_>) {
        list.field("ID", &mut self.id, "The id of the rule that is updated.");
        list.field("Description", &mut self.description, "A description for operators.");
        list.field("AuthMethod", &mut self.auth_method, "The auth method that the rule belongs to.");
        list.field("Selector", &mut self.selector, "Which logins it is for: `value.team == \"web\"`. Default: all.");
        list.schema_only_enum_field(
            "BindType",
            &mut self.bind_type,
            &BIND_TYPES_BY_NAME.map(|(word, _)| word),
            "What the client becomes.",
        );
        list.field("BindName", &mut self.bind_name, "Its name. It may contain claims: `app-${value.team}`.");
        list.ignored_fields::<u64>(&["CreateIndex", "ModifyIndex"]);
        list.unsupported_fields(&["BindVars"]);
        list.enterprise_scope_fields();
        list.require(&["AuthMethod", "BindType", "BindName"]);
    }
}

fn to_api(row: &Row<AclBindingRule<'_>>) -> BindingRule {
    let AclBindingRule { id, description, method, selector, .. } = row.value;
    let (bind_type, name) = BindType::from_stored(&row.value);
    let kind = BIND_TYPES_BY_NAME.iter().find(|(_, kind)| *kind == bind_type).map(|(word, _)| (*word).to_owned());
    BindingRule {
        id: id_text(id),
        description: description.to_owned(),
        auth_method: method.to_owned(),
        selector: selector.to_owned(),
        bind_type: kind.unwrap_or_default(),
        bind_name: name.to_owned(),
        create_index: row.create_index.get(),
        modify_index: row.modify_index.get(),
    }
}

/// The result of one binding rule for a client that logs in.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Grant {
    pub(super) bind_type: BindType,
    pub(super) name: String,
}

/// Returns what the binding rules of this auth method grant to a client with these claims.
pub(super) fn evaluate_rules(view: &View, method: &str, identity: &Value) -> Result<Vec<Grant>, ApiError> {
    let element = identity.to_string();
    let mut budget = RegexTimeBudget::new(MATCH_TIME_MAX);
    let mut grants = Vec::new();
    for row in view.acl_binding_rules()?.iter().filter(|row| row.value.method == method) {
        let selector = row.value.selector;
        let (bind_type, bind_name) = BindType::from_stored(&row.value);
        if !selector.is_empty() && !parse_selector(selector)?.accepts(element.as_bytes(), &mut budget)? {
            continue;
        }
        let parts = parse_bind_name(bind_name)
            .map_err(|why| ApiError::refused_with_500(format!("cannot compute bind name: {why}")))?;
        let name: String = parts.iter().map(|part| part.interpolate(identity)).collect();
        if !bind_type.accepts_computed_name(bind_name, &name) {
            return Err(ApiError::refused_with_500(format!("computed bind name is invalid: {name:?}")));
        }
        grants.push(Grant { bind_type, name });
    }
    Ok(grants)
}

fn parse_selector(text: &str) -> Result<Filter, ApiError> {
    Filter::new(text, LOGIN_CLAIM_FIELDS)
        .map_err(|why| ApiError::refused_with_500(format!("invalid Binding Rule: invalid Selector: {why}")))
}

/// Checks a name that a rule has computed, by the rule for names of services and hosts. Role names have no other characters either.
fn is_valid_name(name: &str) -> bool {
    let is_valid = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    !name.is_empty() && name.len() <= 255 && name.chars().all(is_valid)
}

/// One part of a bind name, which may contain claims.
#[derive(Debug, PartialEq, Eq)]
enum BindNamePart<'n> {
    Text(&'n str),
    /// `${value.…}`.
    Claim(&'n str),
}

impl BindNamePart<'_> {
    fn interpolate(&self, identity: &Value) -> String {
        match self {
            BindNamePart::Text(text) => (*text).to_owned(),
            BindNamePart::Claim(name) => identity["value"][*name].as_str().unwrap_or_default().to_owned(),
        }
    }
}

/// Splits a bind name such as `app-${value.team}` into literal text and claims.
fn parse_bind_name(name: &str) -> Result<Vec<BindNamePart<'_>>, String> {
    let mut parts = Vec::new();
    let mut rest = name;
    while let Some((text, tail)) = rest.split_once("${") {
        let (inner, tail) = tail.split_once('}').ok_or_else(|| format!("{name:?} has a ${{ without its }}"))?;
        let claim = inner.trim().strip_prefix("value.").filter(|claim| !claim.is_empty());
        let claim = claim.ok_or_else(|| format!("${{{inner}}} is not supported; write ${{value.NAME}}"))?;
        parts.extend([BindNamePart::Text(text), BindNamePart::Claim(claim)]);
        rest = tail;
    }
    parts.push(BindNamePart::Text(rest));
    Ok(parts)
}

pub(super) async fn read(context: &MemberContext, request: &ApiRequest<'_>) -> ApiResult {
    let view = view_after_blocking(context, request).await?;
    let id = parse_id(request.path_suffix).ok_or_else(|| not_found_error(KIND))?;
    let found = view.acl_binding_rule(&id)?.ok_or_else(|| not_found_error(KIND))?;
    read_response(context, request, &view, &to_api(&found))
}

pub(super) async fn list(context: &MemberContext, request: &ApiRequest<'_>) -> ApiResult {
    let view = view_after_blocking(context, request).await?;
    let method = request.query.non_empty("authmethod").map(<[u8]>::to_vec);
    let list = move |view: &View| {
        let rows = view.acl_binding_rules()?;
        let wanted =
            rows.iter().filter(|row| method.as_deref().is_none_or(|method| method == row.value.method.as_bytes()));
        Ok(wanted.map(to_api).collect())
    };
    list_response(context, request, view, list).await
}

pub(super) async fn create(context: &MemberContext, request: &ApiRequest<'_>, body: Upload) -> ApiResult {
    let wanted: BindingRule = object::parse_body(&read_body(context, body).await?)?;
    if !wanted.id.is_empty() {
        return Err(ApiError::refused_with_500("Cannot specify the ID when creating a new Binding Rule"));
    }
    let imported = {
        let view = current_view_if_enabled(context).await?;
        imported_id(request, |id| Ok(view.acl_binding_rule(&id)?.is_some()))?
    };
    let id = imported.unwrap_or_else(|| Uuid::new_v4().into_bytes());
    store_rule(context, request, &wanted, id, WriteKind::Create).await
}

pub(super) async fn update(context: &MemberContext, request: &ApiRequest<'_>, body: Upload) -> ApiResult {
    let wanted: BindingRule = object::parse_body(&read_body(context, body).await?)?;
    let id = id_in_path(request, KIND)?;
    if !wanted.id.is_empty() && !wanted.id.eq_ignore_ascii_case(&id_text(id)) {
        return Err(ApiError::bad_request("Binding Rule ID in URL and payload do not match"));
    }
    if current_view_if_enabled(context).await?.acl_binding_rule(&id)?.is_none() {
        return Err(ApiError::refused_with_500(format!(
            "Invalid Binding Rule: cannot find binding rule {}",
            id_text(id)
        )));
    }
    store_rule(context, request, &wanted, id, WriteKind::Update).await
}

async fn store_rule(
    context: &MemberContext,
    request: &ApiRequest<'_>,
    wanted: &BindingRule,
    id: [u8; 16],
    write_kind: WriteKind,
) -> ApiResult {
    let Some(&(_, bind_type)) = BIND_TYPES_BY_NAME.iter().find(|(word, _)| *word == wanted.bind_type) else {
        return Err(invalid_rule_error("BindType is service, role, node or policy".to_owned()));
    };
    if !wanted.selector.is_empty() {
        parse_selector(&wanted.selector)?;
    }
    let parts = parse_bind_name(&wanted.bind_name).map_err(invalid_rule_error)?;
    check_claims_are_mapped(&current_view_if_enabled(context).await?, &wanted.auth_method, &parts)?;
    // The name is validated with a placeholder for each claim.
    let example: String =
        parts.iter().map(|part| if let BindNamePart::Text(text) = part { text } else { "x" }).collect();
    if !bind_type.accepts_computed_name(&wanted.bind_name, &example) {
        return Err(invalid_rule_error(format!(
            "BindName {:?} is not a valid name of a {}",
            wanted.bind_name, wanted.bind_type
        )));
    }
    let (bind_type, name) = bind_type.to_stored(&wanted.bind_name);
    let row = AclBindingRule {
        id,
        description: &wanted.description,
        method: &wanted.auth_method,
        selector: &wanted.selector,
        bind_type,
        name: &name,
    };
    let target_exists = |view: &View| Ok(write_kind == WriteKind::Create || view.acl_binding_rule(&id)?.is_some());
    let description = format!("binding rule {} {}", id_text(id), write_kind.audit_word());
    propose_change(context, request, &AclWrite::BindingRule(row), description, target_exists).await?;
    let view = current_view_if_enabled(context).await?;
    let found = view.acl_binding_rule(&id)?.ok_or_else(|| not_found_error(KIND))?;
    Ok(request.respond_json(&to_api(&found)))
}

/// Refuses a bind name with a claim that the auth method does not provide.
fn check_claims_are_mapped(view: &View, method_name: &str, parts: &[BindNamePart<'_>]) -> Result<(), ApiError> {
    let Some(loaded) = method::load(view, method_name)? else {
        return Err(invalid_rule_error(format!("the auth method {method_name:?} does not exist")));
    };
    let mapped_claims: Vec<&str> = loaded.method.mapped_claim_names().collect();
    for part in parts {
        if let BindNamePart::Claim(name) = part
            && !mapped_claims.contains(name)
        {
            return Err(invalid_rule_error(format!(
                "the auth method maps no claim to {name:?}; see its ClaimMappings"
            )));
        }
    }
    Ok(())
}

fn invalid_rule_error(reason: String) -> ApiError {
    ApiError::refused_with_500(format!("Invalid Binding Rule: {reason}"))
}

pub(super) async fn delete(context: &MemberContext, request: &ApiRequest<'_>) -> ApiResult {
    let find = |view: &View| {
        let id = id_in_path(request, KIND)?;
        if view.acl_binding_rule(&id)?.is_none() {
            return Ok(None);
        }
        Ok(Some((AclWrite::DeleteBindingRule(id), format!("binding rule {} deleted", id_text(id)))))
    };
    delete_object(context, request, find).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn claims_are_interpolated_into_bind_names() {
        let identity = json!({ "value": { "team": "web", "n": "7" }, "list": {} });
        let name =
            |text| parse_bind_name(text).unwrap().iter().map(|part| part.interpolate(&identity)).collect::<String>();
        assert_eq!(name("app-${value.team}-${ value.n }"), "app-web-7");
        assert_eq!(name("plain"), "plain");
        assert_eq!(name("${value.none}"), "");
        assert!(
            parse_bind_name("${value.team").is_err()
                && parse_bind_name("${list.x}").is_err()
                && parse_bind_name("${value.}").is_err()
        );
    }

    #[test]
    fn selectors_match_on_claims() {
        let identity = json!({ "value": { "team": "web" }, "list": { "groups": ["ops"] } }).to_string();
        let accepts = |text| {
            parse_selector(text)
                .unwrap()
                .accepts(identity.as_bytes(), &mut RegexTimeBudget::new(MATCH_TIME_MAX))
                .unwrap()
        };
        for text in ["value.team == web", "ops in list.groups", "\"team\" in value", "\"none\" not in value"] {
            assert!(accepts(text), "{text}");
        }
        assert!(!accepts("value.team == db") && !accepts("\"none\" in value"));
        assert!(parse_selector("team == web").is_err());
    }
}
