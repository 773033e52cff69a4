//! Policies: named sets of rules.

use super::body::{AclObjectBody as Wanted, PolicyBody};
use super::named_object::NamedObject;
use super::{check_name, content_hash, id_text, invalid_id_error};
use crate::go_format::object;
use crate::http::protocol::error::ApiError;
use konsul_api::acl::Policy;
use konsul_state::{
    AclPolicy, AclWrite, Index, MANAGEMENT_POLICY_ID, MANAGEMENT_POLICY_NAME, MANAGEMENT_RULES, READ_ONLY_POLICY_ID,
    READ_ONLY_POLICY_NAME, Row, StateError, View,
};
use uuid::Uuid;

fn to_api(row: &Row<AclPolicy<'_>>) -> Policy {
    let AclPolicy { id, name, description, rules, datacenters } = &row.value;
    let policy = Policy {
        id: id_text(*id),
        name: (*name).to_owned(),
        description: (*description).to_owned(),
        rules: (*rules).to_owned(),
        datacenters: datacenters.iter().map(|name| (*name).to_owned()).collect(),
        ..Policy::default()
    };
    let hash = content_hash(&policy);
    Policy { hash, create_index: row.create_index.get(), modify_index: row.modify_index.get(), ..policy }
}

/// Returns the policies that have no row.
fn built_in_policies(view: &View) -> Result<impl Iterator<Item = Row<AclPolicy<'static>>>, StateError> {
    let management = AclPolicy {
        id: MANAGEMENT_POLICY_ID,
        name: MANAGEMENT_POLICY_NAME,
        description: "Builtin Policy that grants unlimited access",
        rules: MANAGEMENT_RULES,
        datacenters: Vec::new(),
    };
    let policies = std::iter::once(management).chain(view.built_in_read_only_policy()?);
    Ok(policies.map(|value| Row { value, create_index: Index::new(1), modify_index: Index::new(1) }))
}

fn find_row(view: &View, id: [u8; 16]) -> Result<Option<Row<AclPolicy<'_>>>, StateError> {
    match view.acl_policy(&id)? {
        None => Ok(built_in_policies(view)?.find(|row| row.value.id == id)),
        stored => Ok(stored),
    }
}

impl NamedObject for Policy {
    const KIND: &'static str = "policy";
    const KIND_TITLE: &'static str = "Policy";
    const UNKNOWN_ID_ERROR: &'static str = "Invalid Policy: cannot find policy";
    const INVALID_ID_ERROR: fn(&str) -> ApiError = invalid_id_error;
    const PARSE_BODY: fn(&[u8]) -> Result<Wanted, ApiError> = |text| Ok(object::parse_body::<PolicyBody>(text)?.0);
    const DELETE_COMMAND: fn([u8; 16]) -> AclWrite<'static> = AclWrite::DeletePolicy;

    /// Also accepts one slash after the first character.
    fn check_name(name: &str) -> Result<(), ApiError> {
        if name.starts_with('/') {
            return check_name(Self::KIND_TITLE, name);
        }
        check_name(Self::KIND_TITLE, &name.replacen('/', "-", 1))
    }

    /// A client may create the read-only policy itself, as it had to before cluster version 5. That one replaces the built-in one.
    fn new_id(view: &View, name: &str) -> Result<[u8; 16], StateError> {
        let is_read_only = name == READ_ONLY_POLICY_NAME && view.acl_policy(&READ_ONLY_POLICY_ID)?.is_none();
        Ok(if is_read_only { READ_ONLY_POLICY_ID } else { Uuid::new_v4().into_bytes() })
    }

    fn name_of(view: &View, id: [u8; 16]) -> Result<Option<String>, StateError> {
        Ok(find_row(view, id)?.map(|row| row.value.name.to_owned()))
    }

    fn id_of(view: &View, name: &str) -> Result<Option<[u8; 16]>, StateError> {
        match view.acl_policy_id_by_name(name)? {
            None => Ok(built_in_policies(view)?.find(|row| row.value.name == name).map(|row| row.value.id)),
            stored => Ok(stored),
        }
    }

    fn find(view: &View, id: [u8; 16]) -> Result<Option<Policy>, ApiError> {
        Ok(find_row(view, id)?.as_ref().map(to_api))
    }

    fn all(view: &View) -> Result<Vec<Policy>, ApiError> {
        let rows = built_in_policies(view)?
            .map(|row| to_api(&row))
            .chain(view.acl_policies()?.into_iter().map(|row| to_api(&row)));
        Ok(rows.map(|policy| Policy { rules: String::new(), ..policy }).collect())
    }

    fn write_command<'w>(_: &View, id: [u8; 16], wanted: &'w Wanted) -> Result<AclWrite<'w>, ApiError> {
        let Wanted { name, description, rules, datacenters, .. } = wanted;
        let datacenters = datacenters.iter().map(String::as_str).collect();
        Ok(AclWrite::Policy(AclPolicy { id, name, description, rules, datacenters }))
    }
}
