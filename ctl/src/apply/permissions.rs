//! Compares the policies and roles of a directory with those of the cluster, and writes them.

use super::{
    directory::{AclFile, ConfigDirectory},
    plan::{ApplyStep, DesiredAclObject, StoredAclObject},
    validate::validate,
};
use crate::{acl::check_rule_names, client::ApiRequest, context::Context, exit::usage_error};
use konsul_api::acl::{Policy, PolicyOrRoleLink, Role};
use serde_json::{Value, json};
use std::collections::{HashMap, HashSet};

/// Returns the steps for policies, and then those for roles, so that a role never lacks its policies. Fails if a file is invalid.
pub(crate) async fn plan(directory: &ConfigDirectory, context: &Context) -> anyhow::Result<Vec<ApplyStep>> {
    if directory.acl_files.is_empty() {
        return Ok(Vec::new());
    }
    let policies: Vec<Policy> = context.client.get("/v1/acl/policies").await?;
    let policy_ids: HashMap<String, String> = policies.into_iter().map(|policy| (policy.name, policy.id)).collect();
    let roles: Vec<Role> = context.client.get("/v1/acl/roles").await?;
    let roles_by_name: HashMap<&String, &Role> = roles.iter().map(|role| (&role.name, role)).collect();
    let mut steps = Vec::new();
    for (subject @ (kind, name), file) in &directory.acl_files {
        let (stored, wanted) = if *kind == "policy" {
            let cluster_policy = match policy_ids.get(name) {
                // Lists omit the rules.
                Some(id) => Some(context.client.get(format!("/v1/acl/policy/{id}")).await?),
                None => None,
            };
            (cluster_policy.as_ref().map(stored_policy), wanted_policy(name, file, cluster_policy))
        } else {
            let file_error = |why: String| usage_error(format!("{}: {why}", file.path.display()));
            let request = ApiRequest::post("/v1/internal/validate/role").bytes(file.text.clone());
            let role = validate(&request, file.path.display(), context).await?;
            let stored = roles_by_name.get(name).copied().map(stored_role);
            (stored, wanted_role(name, role, directory, &policy_ids).map_err(file_error)?)
        };
        if stored.as_ref().is_some_and(|stored| stored.text == wanted.text) {
            continue;
        }
        // A role was validated when it was parsed. A policy is validated only if it has changed.
        if *kind == "policy" {
            let request = ApiRequest::post("/v1/internal/validate/policy").json(&wanted.request_body)?;
            validate::<bool>(&request, file.path.display(), context).await?;
            check_rule_names(&file.path.display().to_string(), &file.text, context)?;
        }
        steps.push(ApplyStep::WriteAcl { subject: subject.clone(), stored, wanted });
    }
    Ok(steps)
}

fn stored_policy(policy: &Policy) -> StoredAclObject {
    StoredAclObject {
        id: policy.id.clone(),
        modify_index: policy.modify_index,
        text: policy.rules.trim_end().to_owned(),
    }
}

/// The file of a policy has only its rules, so everything else stays as it is.
fn wanted_policy(name: &str, file: &AclFile, known: Option<Policy>) -> DesiredAclObject {
    let Policy { description, datacenters, .. } = known.unwrap_or_default();
    let request_body =
        json!({ "Name": name, "Rules": file.text, "Description": description, "Datacenters": datacenters });
    DesiredAclObject { text: file.text.trim_end().to_owned(), request_body }
}

fn stored_role(role: &Role) -> StoredAclObject {
    StoredAclObject {
        id: role.id.clone(),
        modify_index: role.modify_index,
        text: format!("{:#}", without_generated_fields(role.clone())),
    }
}

/// Returns the role as the cluster will store it, with one link by name for each policy. `policy_ids`: the cluster's policies, by name.
fn wanted_role(
    name: &str,
    mut role: Role,
    directory: &ConfigDirectory,
    policy_ids: &HashMap<String, String>,
) -> Result<DesiredAclObject, String> {
    if role.name != name {
        return Err(format!("the member Name is {:?}, not {name:?}", role.name));
    }
    for link in &mut role.policies {
        // The name counts if a link has both, because the policies of another cluster have other ids.
        if link.name.is_empty() {
            let Some((policy_name, _)) = policy_ids.iter().find(|(_, id)| id.eq_ignore_ascii_case(&link.id)) else {
                return Err(format!("no policy has the ID {:?}", link.id));
            };
            link.name.clone_from(policy_name);
            continue;
        }
        let policy_exists =
            policy_ids.contains_key(&link.name) || directory.acl_files.contains_key(&("policy", link.name.clone()));
        if !policy_exists {
            return Err(format!("neither the directory nor the cluster has the policy {:?}", link.name));
        }
    }
    let mut seen = HashSet::new();
    role.policies.retain(|link| seen.insert(link.name.clone()));
    let request_body = without_generated_fields(role);
    Ok(DesiredAclObject { text: format!("{request_body:#}"), request_body })
}

/// Returns a role without what the cluster adds to it.
fn without_generated_fields(mut role: Role) -> Value {
    for PolicyOrRoleLink { id, .. } in &mut role.policies {
        id.clear();
    }
    let mut content = json!(role);
    if let Some(fields) = content.as_object_mut() {
        fields.retain(|name, _| !["ID", "Hash", "CreateIndex", "ModifyIndex"].contains(&name.as_str()));
    }
    content
}

/// Writes a policy or a role. Returns `false` if it was changed since it was read.
pub(crate) async fn write_if_unchanged(
    kind: &str,
    before: Option<StoredAclObject>,
    body: &Value,
    context: &Context,
) -> anyhow::Result<bool> {
    let mut path = format!("/v1/acl/{kind}");
    if let Some(StoredAclObject { id, modify_index, .. }) = before {
        path = format!("{path}/{id}");
        let now: Value = context.client.get(&path).await?;
        if now["ModifyIndex"] != modify_index {
            return Ok(false);
        }
    }
    let _written: Value = context.client.send_for_json(&ApiRequest::put(path).json(body)?).await?;
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn normalized_role_text(text: &str) -> Result<String, String> {
        let ids = [("web".to_owned(), "7a".to_owned())].into();
        Ok(wanted_role("r", serde_json::from_str(text).expect("a role"), &ConfigDirectory::default(), &ids)?.text)
    }

    #[test]
    fn a_role_compares_equal_whether_it_links_its_policies_by_name_or_by_id() {
        let link = PolicyOrRoleLink { id: "7a".to_owned(), name: "web".to_owned() };
        let known = Role { id: "1".to_owned(), name: "r".to_owned(), policies: vec![link], ..Role::default() };
        for links in [r#"{"Name":"web"}"#, r#"{"ID":"7A"}"#, r#"{"ID":"other","Name":"web"},{"ID":"7a"}"#] {
            let file = format!(r#"{{"ID":"2","Name":"r","ModifyIndex":9,"Policies":[{links}]}}"#);
            assert_eq!(normalized_role_text(&file), Ok(stored_role(&known).text), "{links}");
        }
    }

    #[test]
    fn a_role_file_with_an_unknown_policy_or_another_name_is_refused() {
        for (file, why) in [
            (r#"{"Name":"r","Policies":[{"Name":"wbe"}]}"#, "has the policy \"wbe\""),
            (r#"{"Name":"r","Policies":[{"ID":"8"}]}"#, "no policy has the ID"),
            (r#"{"Name":"other"}"#, "the member Name"),
        ] {
            assert!(normalized_role_text(file).is_err_and(|error| error.contains(why)), "{file}");
        }
    }
}
