//! Access control: the permissions of clients. The rules are pure functions; policies, roles and tokens are rows.
//!
//! To check a request, a node reads the token, its rules and the data in one [`View`]. A write carries the index up to which its node
//! knew all revocations of permissions ([`AclChecked`]). If there was a later one, the write is not applied, and the node checks it
//! again.

mod enable;
mod login;
mod permission_check;
mod permissions;
mod row;
mod rule;
mod text;
mod view;
mod write;

pub use enable::EnableAcl;
pub use login::{ACL_LOGINS_MAX, AclBindTo, AclBinding, AclMethod};
pub use permission_check::AclChecked;
pub use permissions::Permissions;
pub use row::{AclPolicy, AclRole, AclToken, Identities, NodeIdentity, ServiceIdentity};
pub use rule::{Level, Resource, Rule};
pub use view::{ANONYMOUS, AclMode, MANAGEMENT, MANAGEMENT_NAME, MANAGEMENT_RULES, ResolvedToken};
pub use write::{ACL_ROWS_MAX, AclWrite};

pub(crate) use permission_check::{ACL_CHECKED, ACL_CHECKED_BY, EncodedCheck, is_check_current};
