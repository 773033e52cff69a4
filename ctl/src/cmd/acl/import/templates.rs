//! Turns the templated policies of Consul 1.17 and newer into plain policies, with the rules that Consul renders for them.

use crate::{
    checksum::short_hash,
    client::{ApiRequest, Client},
    json::{elements, essence, text},
};
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// The member of tokens and roles.
pub(super) const TEMPLATED: &str = "TemplatedPolicies";

/// One use of a template, with its variables and datacenters.
#[derive(Debug, Clone)]
pub(super) struct Template {
    /// As a token or a role has it.
    pub(super) link: Value,
    pub(super) policy: Value,
}

/// By the name of the policy.
pub(super) type Templates = BTreeMap<String, Template>;

pub(super) fn policy_name(link: &Value) -> String {
    let parts = ["TemplateName", "TemplateVariables", "Datacenters"].map(|member| essence(&link[member]));
    format!("templated-{}", short_hash(&json!(parts).to_string(), 16))
}

impl Template {
    pub(super) fn new(link: &Value, rules: &str) -> Self {
        let name = policy_name(link);
        let about = format!("Template {} {}", text(link, "TemplateName"), text(&link["TemplateVariables"], "Name"));
        let policy = json!({ "ID": name, "Name": name, "Description": about.trim_end(), "Rules": rules,
            "Datacenters": elements(link, "Datacenters") });
        Self { link: link.clone(), policy }
    }
}

/// Renders the templates of these tokens and roles. One that Consul does not render is missing, and the plan names its holders.
pub(super) async fn read(holders: &[&Value], source: &Client) -> anyhow::Result<Templates> {
    let links: BTreeMap<String, &Value> =
        holders.iter().flat_map(|holder| elements(holder, TEMPLATED)).map(|link| (policy_name(link), link)).collect();
    let mut templates = Templates::new();
    for (name, link) in links {
        let variables = essence(&link["TemplateVariables"]).unwrap_or_else(|| json!({}));
        let request = ApiRequest::post(format!("/v1/acl/templated-policy/preview/{}", text(link, "TemplateName")));
        match source.json::<Value>(&request.json(&variables)?).await {
            Ok(policy) => _ = templates.insert(name, Template::new(link, text(&policy, "Rules"))),
            Err(error) if matches!(error.status(), Some(400 | 404)) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(templates)
}

/// Replaces the templates of a token or a role by links to their policies.
pub(super) fn expand(holder: &mut Value, templates: &Templates) {
    let (known, others): (Vec<_>, Vec<_>) =
        elements(holder, TEMPLATED).iter().cloned().partition(|link| templates.contains_key(&policy_name(link)));
    if !known.is_empty() {
        let links = known.iter().map(policy_name).map(|name| json!({ "ID": name, "Name": name }));
        holder["Policies"] = elements(holder, "Policies").iter().cloned().chain(links).collect();
        holder[TEMPLATED] = others.into();
    }
}
