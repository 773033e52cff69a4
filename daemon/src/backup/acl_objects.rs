//! Restores single policies, roles and tokens of an archive.
//!
//! The operator names each one, because restoring all of them would also undo revocations. They keep their ids, so the links of other tokens
//! and roles to them apply again.

use super::access::{EncodedCommand, has_expired, propose_concurrently};
use super::restore::RestoreError;
use konsul_api::archive::AclDifference;
use konsul_replication::raft::Consensus;
use konsul_state::{AclMode, AclToken, AclWrite, StateError, View};

/// The reason why the named objects cannot be restored.
#[derive(Debug, thiserror::Error)]
pub enum AclSelectionError {
    #[error("compare access control with that of the archive")]
    State(#[from] StateError),
    #[error("access control is off; begin with `sudo konsulctl acl enable --watch`")]
    AclDisabled,
    #[error(
        "the archive has no {object}; name policy:NAME, role:NAME, token:ACCESSOR, tenant:NAME, service:NAME or \
         query:NAME, and a time before its deletion. Expired tokens and those of logins are not restored"
    )]
    NotInArchive { object: String },
    #[error("the cluster has another {object}, which was created later; rename or delete that one first")]
    NameInUse { object: String },
    #[error("{object} was linked to the deleted {linked}, which may restrict it; add `--only {linked}`")]
    LinkedObjectMissing { object: String, linked: String },
}

/// An object of the archive, compared with the cluster.
struct ComparedAclObject<'a> {
    difference: AclDifference,
    is_same_in_cluster: bool,
    is_name_in_use: bool,
    restore_command: AclWrite<'a>,
}

/// Returns the objects of the archive. Tokens come last, after the policies and roles that may restrict them.
fn compare_with_cluster<'a>(
    archive: &'a View,
    here: &View,
    now_ms: u64,
) -> Result<Vec<ComparedAclObject<'a>>, StateError> {
    let difference =
        |object, description: &str, missing| AclDifference { object, description: description.to_owned(), missing };
    let mut objects = Vec::new();
    for policy in archive.acl_policies()?.into_iter().map(|row| row.value) {
        let current = here.acl_policy(&policy.id)?;
        objects.push(ComparedAclObject {
            difference: difference(format!("policy:{}", policy.name), policy.description, current.is_none()),
            is_same_in_cluster: current.is_some_and(|current| current.value == policy),
            is_name_in_use: here.acl_policy_id_by_name(policy.name)?.is_some_and(|id| id != policy.id),
            restore_command: AclWrite::Policy(policy),
        });
    }
    for role in archive.acl_roles()?.into_iter().map(|row| row.value) {
        let current = here.acl_role(&role.id)?;
        objects.push(ComparedAclObject {
            difference: difference(format!("role:{}", role.name), role.description, current.is_none()),
            is_same_in_cluster: current.is_some_and(|current| current.value == role),
            is_name_in_use: here.acl_role_id_by_name(role.name)?.is_some_and(|id| id != role.id),
            restore_command: AclWrite::Role(role),
        });
    }
    let is_of_other = archive.cluster_id()? != here.cluster_id()?;
    for token in archive.acl_tokens()?.into_iter().map(|row| row.value) {
        let is_from_login = !token.auth_method.is_empty();
        if is_from_login || has_expired(&token, now_ms) {
            continue;
        }
        let current = here.acl_token(&token.accessor)?;
        let accessor = uuid::Uuid::from_bytes(token.accessor);
        // Only the cluster that has sealed the copy of the secret can open it.
        let sealed_secret = if is_of_other { &[] } else { token.sealed_secret };
        objects.push(ComparedAclObject {
            difference: difference(format!("token:{accessor}"), token.description, current.is_none()),
            is_same_in_cluster: current
                .is_some_and(|current| token == AclToken { sealed_secret: token.sealed_secret, ..current.value }),
            is_name_in_use: false,
            restore_command: AclWrite::Token(AclToken { sealed_secret, ..token }),
        });
    }
    Ok(objects)
}

/// Returns the names of the roles and policies that this token or role refers to, and that exist only in the archive.
fn missing_links(write: &AclWrite<'_>, archive: &View, here: &View) -> Result<Vec<String>, StateError> {
    let mut policies = Vec::new();
    let mut missing = Vec::new();
    if let AclWrite::Role(role) = write {
        policies.clone_from(&role.policies);
    }
    if let AclWrite::Token(token) = write {
        policies.clone_from(&token.policies);
        for id in &token.roles {
            if here.acl_role(id)?.is_none() {
                missing.extend(archive.acl_role(id)?.map(|role| format!("role:{}", role.value.name)));
            }
        }
    }
    for id in &policies {
        if here.acl_policy(id)?.is_none() {
            missing.extend(archive.acl_policy(id)?.map(|policy| format!("policy:{}", policy.value.name)));
        }
    }
    Ok(missing)
}

/// Returns the objects of the archive that are missing or different here.
pub fn acl_differences(archive: &View, here: &View, now_ms: u64) -> Result<Vec<AclDifference>, StateError> {
    Ok(compare_with_cluster(archive, here, now_ms)?
        .into_iter()
        .filter(|compared| !compared.is_same_in_cluster)
        .map(|compared| compared.difference)
        .collect())
}

/// The objects to restore, after all of them were checked.
#[derive(Debug, Default)]
pub struct AclSelection {
    pub differences: Vec<AclDifference>,
    changes: Vec<EncodedCommand>,
}

impl AclSelection {
    /// Selects the objects with these names, as in [`AclDifference::object`]. Objects that are the same in the cluster are left out. An
    /// object that links to a missing one needs that one among the names.
    pub fn select_by_names(
        archive: &View,
        here: &View,
        names: &[String],
        now_ms: u64,
    ) -> Result<AclSelection, AclSelectionError> {
        let mut named = compare_with_cluster(archive, here, now_ms)?;
        named.retain(|compared| names.contains(&compared.difference.object));
        if let Some(name) = names.iter().find(|name| named.iter().all(|compared| compared.difference.object != **name))
        {
            return Err(AclSelectionError::NotInArchive { object: name.clone() });
        }
        if !named.is_empty() && here.acl_mode()? == AclMode::Off {
            return Err(AclSelectionError::AclDisabled);
        }
        let mut selection = AclSelection::default();
        for compared in named.into_iter().filter(|compared| !compared.is_same_in_cluster) {
            if compared.is_name_in_use {
                return Err(AclSelectionError::NameInUse { object: compared.difference.object });
            }
            let missing = missing_links(&compared.restore_command, archive, here)?;
            if let Some(linked) = missing.into_iter().find(|linked| !names.contains(linked)) {
                return Err(AclSelectionError::LinkedObjectMissing { object: compared.difference.object, linked });
            }
            selection.changes.push(EncodedCommand::of(&compared.restore_command));
            selection.differences.push(compared.difference);
        }
        Ok(selection)
    }

    /// Writes the objects in their order. After an interruption, the next selection contains the rest.
    pub async fn restore(self, consensus: &Consensus) -> Result<(), RestoreError> {
        for change in self.changes {
            propose_concurrently(consensus, vec![change]).await?;
        }
        Ok(())
    }
}
