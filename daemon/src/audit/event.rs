//! Kinds of audit events. They never change, because log searches and alerts use them.

pub const JOIN: &str = "join";
pub const TOKEN_CREATE: &str = "token.create";
pub const TOKEN_REVOKE: &str = "token.revoke";
pub const TOKEN_USE: &str = "token.use";
pub const MEMBER_LEAVE: &str = "member.leave";
pub const MEMBER_REMOVE: &str = "member.remove";
pub const MEMBER_PROMOTE: &str = "member.promote";
pub const MEMBER_DEMOTE: &str = "member.demote";
/// Two processes ran with the identity of one member, and the second one was refused.
pub const MEMBER_DUPLICATE: &str = "member.duplicate";
/// An agent was removed.
pub const AGENT_REMOVE: &str = "agent.remove";
/// An agent was granted applications.
pub const AGENT_ALLOW: &str = "agent.allow";
/// Applications were withdrawn from an agent.
pub const AGENT_WITHDRAW: &str = "agent.withdraw";
/// A link to or from another datacenter was created.
pub const LINK_CREATE: &str = "link.create";
/// The policy of a link was changed.
pub const LINK_POLICY: &str = "link.policy";
pub const LINK_REMOVE: &str = "link.remove";
/// A cluster was formed. This is its first row.
pub const CLUSTER_INIT: &str = "cluster.init";
/// The cluster was recovered without its majority.
pub const CLUSTER_RECOVER: &str = "cluster.recover";
/// An operator moved the leadership.
pub const LEADER_TRANSFER: &str = "leader.transfer";
/// A host got the turn to reboot.
pub const REBOOT_BEGIN: &str = "reboot.begin";
/// The host with the turn works again.
pub const REBOOT_END: &str = "reboot.end";
/// The turn of a host was ended before that.
pub const REBOOT_CANCEL: &str = "reboot.cancel";
/// Autopilot was configured.
pub const AUTOPILOT_SET: &str = "autopilot.set";
/// The settings of backups, notifications or the web proxy were changed or imported.
pub const SETTINGS_CHANGE: &str = "settings.change";
/// Access control was switched off, to watch mode, or on.
pub const ACL_MODE: &str = "acl.mode";
/// A token, policy or role was created, changed or deleted.
pub const ACL_CHANGE: &str = "acl.change";
/// A client exchanged a signed token for a token of the cluster, or gave that back. Only logged.
pub const ACL_LOGIN: &str = "acl.login";
/// A tenant or one of its clients was created, changed or deleted, or signing keys were replaced.
pub const IDENTITY_CHANGE: &str = "identity.change";
/// A client requested signed tokens with wrong secrets.
pub const IDENTITY_REFUSED: &str = "identity.refused";
/// All keys under a prefix were deleted.
pub const KV_DELETE_PREFIX: &str = "kv.delete";
/// Old values were removed from the history of keys.
pub const KV_FORGET_HISTORY: &str = "kv.forget";
/// All keys were replaced with those of an archive.
pub const KV_RESTORE: &str = "kv.restore";
/// Services or prepared queries of an archive were registered again.
pub const CATALOG_RESTORE: &str = "catalog.restore";
/// The state of a node differs from that of the majority. The node is fenced.
pub const STATE_DIFFERS: &str = "state.differs";
/// The cluster version was raised.
pub const CLUSTER_UPGRADE: &str = "cluster.upgrade";
pub const PEER_REFUSED: &str = "peer.refused";
/// The number of events that have no row of their own.
pub const SUPPRESSED_SUMMARY: &str = "audit";
