//! Access control: the permissions of clients. The rules are pure functions; policies, roles and tokens are rows.
//!
//! To check a request, a node reads the token, its rules and the data in one [`View`]. A write carries the index up to which its node
//! knew all revocations of permissions ([`AclChecked`]). If there was a later one, the write is not applied, and the node checks it
//! again.

mod enable;
mod login;
mod permission_check;
mod permissions;
mod policy_parser;
mod row;
mod rule;
mod view;
mod write;

pub use enable::EnableAcl;
pub use login::{AUTH_METHODS_OR_RULES_MAX, AclAuthMethod, AclBindType, AclBindingRule};
pub use permission_check::AclChecked;
pub use permissions::Permissions;
pub use row::{AclPolicy, AclRole, AclToken, Identities, NodeIdentity, ServiceIdentity};
pub use rule::{Level, Resource, Rule};
pub use view::{
    ANONYMOUS_ACCESSOR, AclMode, MANAGEMENT_POLICY_ID, MANAGEMENT_POLICY_NAME, MANAGEMENT_RULES, ResolvedToken,
};
pub use write::{ACL_ROWS_MAX, AclWrite};

pub(crate) use permission_check::{
    EncodedAclChecked, TAG_ACL_CHECKED, TAG_ACL_CHECKED_WITH_AUTHOR, no_revocation_since,
};
