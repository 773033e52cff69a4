//! Policies: named sets of rules.

use super::body::{AclObjectBody as Wanted, PolicyBody};
use super::named_object::{NamedObject, READ_ONLY_POLICY_ID};
use super::{check_name, content_hash, id_text};
use crate::go_format::object;
use crate::http::protocol::error::ApiError;
use konsul_api::acl::Policy;
use konsul_state::{
    AclPolicy, AclWrite, Index, MANAGEMENT_POLICY_ID, MANAGEMENT_POLICY_NAME, MANAGEMENT_RULES, Row, StateError, View,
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

/// The built-in policy, which always exists.
fn global_management_policy() -> Row<AclPolicy<'static>> {
    let value = AclPolicy {
        id: MANAGEMENT_POLICY_ID,
        name: MANAGEMENT_POLICY_NAME,
        description: "Builtin Policy that grants unlimited access",
        rules: MANAGEMENT_RULES,
        datacenters: Vec::new(),
    };
    Row { value, create_index: Index::new(1), modify_index: Index::new(1) }
}

impl NamedObject for Policy {
    const KIND: &'static str = "policy";
    const KIND_TITLE: &'static str = "Policy";
    const UNKNOWN_ID_ERROR: &'static str = "Invalid Policy: cannot find policy";
    const NOT_FOUND_ERROR: fn() -> ApiError = || ApiError::UnknownToken;
    const PARSE_BODY: fn(&[u8]) -> Result<Wanted, ApiError> = |text| Ok(object::parse_body::<PolicyBody>(text)?.0);
    const DELETE_COMMAND: fn([u8; 16]) -> AclWrite<'static> = AclWrite::DeletePolicy;

    /// Also accepts one slash after the first character.
    fn check_name(name: &str) -> Result<(), ApiError> {
        check_name(Self::KIND_TITLE, &name.replacen('/', "-", usize::from(!name.starts_with('/'))))
    }

    /// Clients link to the read-only policy by its well-known id.
    fn new_id(view: &View, name: &str) -> Result<[u8; 16], StateError> {
        let is_read_only = name == "builtin/global-read-only" && view.acl_policy(&READ_ONLY_POLICY_ID)?.is_none();
        Ok(if is_read_only { READ_ONLY_POLICY_ID } else { Uuid::new_v4().into_bytes() })
    }

    fn name_of(view: &View, id: [u8; 16]) -> Result<Option<String>, StateError> {
        let stored = || Ok(view.acl_policy(&id)?.map(|row| row.value.name.to_owned()));
        if id == MANAGEMENT_POLICY_ID { Ok(Some(MANAGEMENT_POLICY_NAME.to_owned())) } else { stored() }
    }

    fn id_of(view: &View, name: &str) -> Result<Option<[u8; 16]>, StateError> {
        if name == MANAGEMENT_POLICY_NAME { Ok(Some(MANAGEMENT_POLICY_ID)) } else { view.acl_policy_id_by_name(name) }
    }

    fn find(view: &View, id: [u8; 16]) -> Result<Option<Policy>, ApiError> {
        if id == MANAGEMENT_POLICY_ID {
            Ok(Some(to_api(&global_management_policy())))
        } else {
            Ok(view.acl_policy(&id)?.as_ref().map(to_api))
        }
    }

    fn all(view: &View) -> Result<Vec<Policy>, ApiError> {
        let rows = view.acl_policies()?;
        let without_rules = |policy: Policy| Policy { rules: String::new(), ..policy };
        Ok(std::iter::once(to_api(&global_management_policy()))
            .chain(rows.iter().map(to_api))
            .map(without_rules)
            .collect())
    }

    fn write_command<'w>(_: &View, id: [u8; 16], wanted: &'w Wanted) -> Result<AclWrite<'w>, ApiError> {
        let Wanted { name, description, rules, datacenters, .. } = wanted;
        let datacenters = datacenters.iter().map(String::as_str).collect();
        Ok(AclWrite::Policy(AclPolicy { id, name, description, rules, datacenters }))
    }
}
