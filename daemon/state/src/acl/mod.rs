//! Access control: the permissions of clients. The rules are pure functions; policies, roles and tokens are rows.
//!
//! To check a request, a node reads the token, its rules and the data in one [`crate::View`]. A write carries the index up to which its node
//! knew all revocations of permissions ([`AclChecked`]). If a later one has changed its [`PermissionBasis`], the write is not applied,
//! and the node checks it again.

mod compiled;
mod enable;
mod former_tokens;
mod host_token;
mod login;
mod permission_check;
mod permissions;
mod policy_parser;
mod row;
mod rule;
mod settings;
mod view;
mod write;

pub use compiled::{CompiledPolicy, PolicyCache};
pub use enable::EnableAcl;
pub use host_token::{HostTokenId, is_host_accessor};
pub use login::{AclAuthMethod, AclBindType, AclBindingRule, TokenLocality};
pub use permission_check::{AclChecked, PermissionBasis};
pub use permissions::Permissions;
pub use row::{AclPolicy, AclRole, AclToken, Identities, NodeIdentity, ServiceIdentity};
pub use rule::{Level, Resource, Rule};
pub use settings::AclMode;
pub use view::{
    ANONYMOUS_ACCESSOR, MANAGEMENT_POLICY_ID, MANAGEMENT_POLICY_NAME, MANAGEMENT_RULES, READ_ONLY_POLICY_ID,
    READ_ONLY_POLICY_NAME, ResolvedToken,
};
pub use write::AclWrite;

pub(crate) use host_token::{ROLLOUT_LOCK_PREFIX, host_token, key_rules};
pub(crate) use permission_check::{
    EncodedAclChecked, TAG_ACL_CHECKED, TAG_ACL_CHECKED_WITH_AUTHOR, TAG_ACL_CHECKED_WITH_BASIS, is_check_current,
    record_acl_change,
};
pub(crate) use write::{revoke_token, store_token};
