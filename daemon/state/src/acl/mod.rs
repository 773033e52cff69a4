//! Access control: the permissions of clients. The rules are pure functions; policies, roles and tokens are rows.
//!
//! To check a request, a node reads the token, its rules and the data in one [`View`]. A write carries the index up to which its node
//! knew all revocations of permissions ([`RightsChecked`]). If there was a later one, the write is not applied, and the node checks it
//! again.

mod enable;
mod login;
mod rights;
mod rights_check;
mod row;
mod rule;
mod text;
mod view;
mod write;

pub use enable::EnableAcl;
pub use login::{ACL_LOGINS_MAX, AclBindTo, AclBinding, AclMethod};
pub use rights::Rights;
pub use rights_check::RightsChecked;
pub use row::{AclPolicy, AclRole, AclToken, Identities, NodeIdentity, ServiceIdentity};
pub use rule::{Level, Resource, Rule};
pub use view::{ANONYMOUS, AclMode, Holder, MANAGEMENT, MANAGEMENT_NAME, MANAGEMENT_RULES};
pub use write::{ACL_ROWS_MAX, AclWrite};

pub(crate) use rights_check::{EncodedCheck, RIGHTS_CHECKED, RIGHTS_CHECKED_BY, is_still_so};
