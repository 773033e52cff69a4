//! Turns the templated policies of Consul 1.17 and newer into plain policies, with the rules that Consul renders for them.

use crate::{
    client::{ApiRequest, Client},
    format::{
        checksum::short_hash,
        json::{array_field, str_field, unknown_fields, without_empty_fields},
    },
};
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// The field of tokens and roles.
pub(super) const TEMPLATES_FIELD: &str = "TemplatedPolicies";
pub(super) const TEMPLATE_LINK_FIELDS: [&str; 4] = ["TemplateID", "TemplateName", "TemplateVariables", "Datacenters"];
const TEMPLATE_BIND_TYPE: &str = "templated-policy";

/// The beginning of the name of a policy that stands for a template.
pub(super) const TEMPLATE_POLICY_PREFIX: &str = "templated-";

/// One use of a template, with its variables and datacenters.
#[derive(Debug, Clone)]
pub(super) struct RenderedTemplate {
    /// As a token or a role has it.
    pub(super) link: Value,
    pub(super) policy: Value,
}

/// By the name of the policy.
pub(super) type TemplatesByPolicy = BTreeMap<String, RenderedTemplate>;

pub(super) fn policy_name(link: &Value) -> String {
    let parts = ["TemplateName", "TemplateVariables", "Datacenters"].map(|field| without_empty_fields(&link[field]));
    format!("{TEMPLATE_POLICY_PREFIX}{}", short_hash(&json!(parts).to_string(), 16))
}

impl RenderedTemplate {
    pub(super) fn new(link: &Value, rules: &str) -> Self {
        let name = policy_name(link);
        let about =
            format!("Template {} {}", str_field(link, "TemplateName"), name_variable(&link["TemplateVariables"]));
        let policy = json!({ "ID": name, "Name": name, "Description": about.trim_end(), "Rules": rules,
            "Datacenters": array_field(link, "Datacenters") });
        Self { link: link.clone(), policy }
    }
}

/// Returns the only variable of Consul's templates. Its servers write the field in lower case, and its documents do not.
fn name_variable(variables: &Value) -> &str {
    variables["name"].as_str().unwrap_or_else(|| str_field(variables, "Name"))
}

/// Returns the type of binding rule whose identity has the same rules as the template of this rule.
fn identity_bind_type(rule: &Value) -> Option<&str> {
    let name = str_field(rule, "BindName").strip_prefix("builtin/")?;
    if rule["BindType"] == TEMPLATE_BIND_TYPE && ["service", "node"].contains(&name) { Some(name) } else { None }
}

/// Returns the template of a binding rule, if it needs a policy and is the same for all logins.
fn template_link_of_rule(rule: &Value) -> Option<Value> {
    let needs_policy = rule["BindType"] == TEMPLATE_BIND_TYPE && identity_bind_type(rule).is_none();
    let depends_on_login = rule["BindVars"].to_string().contains("${");
    if !needs_policy || depends_on_login {
        return None;
    }
    Some(json!({ "TemplateName": rule["BindName"], "TemplateVariables": rule["BindVars"] }))
}

/// Returns a binding rule that grants the same without a template, or the rule itself if there is none.
pub(super) fn rule_without_template(rule: &Value, templates: &TemplatesByPolicy) -> Value {
    if let Some(kind) = identity_bind_type(rule) {
        return with_binding(rule, kind, name_variable(&rule["BindVars"]), &Value::Null);
    }
    if let Some(name) = template_link_of_rule(rule).map(|link| policy_name(&link))
        && templates.contains_key(&name)
    {
        return with_binding(rule, "policy", &name, &Value::Null);
    }
    rule.clone()
}

/// Returns a binding rule that grants this template in place of its policy.
pub(super) fn templated_rule(rule: &Value, RenderedTemplate { link, .. }: &RenderedTemplate) -> Value {
    with_binding(rule, TEMPLATE_BIND_TYPE, str_field(link, "TemplateName"), &link["TemplateVariables"])
}

fn with_binding(rule: &Value, kind: &str, name: &str, variables: &Value) -> Value {
    let mut rule = rule.clone();
    rule["BindType"] = kind.into();
    rule["BindName"] = name.into();
    rule["BindVars"] = variables.clone();
    without_empty_fields(&rule).unwrap_or_default()
}

/// Lets Consul render the templates of these tokens, roles and binding rules. A template that Consul refuses is left out, and the plan then
/// reports its holders.
pub(super) async fn fetch_rendered(holders: &[&Value], source: &Client) -> anyhow::Result<TemplatesByPolicy> {
    let links = holders
        .iter()
        .flat_map(|holder| array_field(holder, TEMPLATES_FIELD).iter().cloned().chain(template_link_of_rule(holder)));
    let links: BTreeMap<String, Value> = links.map(|link| (policy_name(&link), link)).collect();
    let mut templates = TemplatesByPolicy::new();
    for (name, link) in &links {
        let variables = without_empty_fields(&link["TemplateVariables"]).unwrap_or_else(|| json!({}));
        let request = ApiRequest::post(format!("/v1/acl/templated-policy/preview/{}", str_field(link, "TemplateName")));
        match source.send_for_json::<Value>(&request.json(&variables)?).await {
            Ok(policy) => {
                templates.insert(name.clone(), RenderedTemplate::new(link, str_field(&policy, "Rules")));
            }
            Err(error) if matches!(error.status(), Some(400 | 404)) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(templates)
}

/// Replaces the templates of a token or a role by links to their policies.
pub(super) fn replace_with_policies(holder: &mut Value, templates: &TemplatesByPolicy) {
    let is_known = |link: &Value| {
        templates.contains_key(&policy_name(link))
            && unknown_fields(link, |name| TEMPLATE_LINK_FIELDS.contains(&name)).is_empty()
    };
    let (known, others): (Vec<_>, Vec<_>) = array_field(holder, TEMPLATES_FIELD).iter().cloned().partition(is_known);
    if !known.is_empty() {
        let links = known.iter().map(policy_name).map(|name| json!({ "ID": name, "Name": name }));
        holder["Policies"] = array_field(holder, "Policies").iter().cloned().chain(links).collect();
        holder[TEMPLATES_FIELD] = others.into();
    }
}
