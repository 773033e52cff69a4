//! Access control of an archive. When a new cluster replaces a lost one, it restores the access control before the keys, so that data that
//! was protected is never readable without a token. The objects that the new cluster already has stay, unless the archive
//! has one with the same name or secret. No restore of that archive's cluster, the first or a later one, leaves a token whose secret
//! either cluster has revoked. A cluster that is in use keeps its own access control unchanged.

use super::restore::RestoreError;
use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use konsul_api::number::to_u64;
use konsul_replication::raft::{Consensus, ProposeError};
use konsul_replication::telemetry::chain;
use konsul_state::{
    ANONYMOUS_ACCESSOR, AclMode, AclPolicy, AclRole, AclToken, AclWrite, Command, EnableAcl, Encode, Identities,
    NotApplied, Outcome, Proposal, StateError, Store, View, WriteClusterRecord, Writer, is_host_accessor,
};
use std::collections::BTreeSet;

/// Rows written concurrently, so that their log entries share flushes.
const CONCURRENT_WRITES_MAX: usize = 64;
/// Followed by the id of a cluster whose access control was restored here. The record has no content.
const RESTORED_KEY_PREFIX: &[u8] = b"restored-acl/";
/// Konsul's own services write these keys as soon as a cluster is formed.
const OWN_KEYS_PREFIX: &[u8] = b"konsul/";

/// The decision of a restore about the access control of an archive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AclRestorePlan {
    /// Changes nothing: the archive has no access control, or an older state of what this cluster has.
    NothingToRestore,
    /// Changes nothing, because this cluster is in use. It lacks this many tokens of the archive.
    KeepOwn { tokens: u64 },
    /// Adds nothing, because all of these tokens of another cluster are valid here, as after an earlier restore.
    AlreadyRestored { tokens: u64 },
    /// Omits this many tokens of the archive, because they may have been revoked since an earlier restore.
    SkipArchivedTokens { tokens: u64 },
    /// Restores the whole access control of the archive.
    Restore { mode: AclMode, tokens: u64 },
}

impl AclRestorePlan {
    /// Decides what a restore does with the access control of an archive. It is restored only from the archive of another cluster
    /// (`is_of_other`), only into a cluster that is not in use, and only once, so that a second restore undoes no later change.
    pub fn decide(
        archive: &View,
        archive_ms: u64,
        here: &View,
        is_of_other: bool,
        now_ms: u64,
    ) -> Result<AclRestorePlan, StateError> {
        if !is_of_other || !has_access_control(archive)? {
            return Ok(AclRestorePlan::NothingToRestore);
        }
        let mut tokens = 0;
        let mut missing = 0;
        let mut revoked = 0;
        for token in archive.acl_tokens()?.into_iter().map(|row| row.value) {
            // The leader deletes expired tokens, so they are missing soon after a restore.
            if token.accessor == ANONYMOUS_ACCESSOR || has_expired(&token, now_ms) {
                continue;
            }
            tokens += 1;
            let is_valid_here =
                here.acl_token(&token.accessor)?.is_some_and(|row| row.value.secret_hash == token.secret_hash);
            if !is_valid_here {
                missing += 1;
            }
            if here.is_acl_secret_revoked(&token.secret_hash)? {
                revoked += 1;
            }
        }
        let was_restored = here.cluster_record(&restored_key(archive)?)?.is_some();
        if was_restored && missing == 0 {
            Ok(AclRestorePlan::AlreadyRestored { tokens })
        } else if was_restored {
            Ok(AclRestorePlan::SkipArchivedTokens { tokens: missing })
        } else if is_in_use(here, archive_ms)? {
            Ok(AclRestorePlan::KeepOwn { tokens: missing })
        } else {
            // This includes the tokens that an interrupted restore has written.
            Ok(AclRestorePlan::Restore { mode: stricter_mode(archive, here)?, tokens: tokens - revoked })
        }
    }

    /// Whether the cluster gets the access control of the archive's cluster, or got it earlier. That cluster's revocations then apply here.
    pub fn inherits(self) -> bool {
        match self {
            AclRestorePlan::NothingToRestore | AclRestorePlan::KeepOwn { .. } => false,
            AclRestorePlan::AlreadyRestored { .. }
            | AclRestorePlan::SkipArchivedTokens { .. }
            | AclRestorePlan::Restore { .. } => true,
        }
    }

    /// Describes what the cluster does not get, apart from policies, roles and tokens, which can be restored one by one.
    pub fn left_behind(self, archive: &View, here: &View) -> Result<Vec<String>, StateError> {
        let mut left = Vec::new();
        if archive.acl_mode()? != AclMode::On && here.acl_mode()? == AclMode::On {
            let closed = "the open access of the archive's cluster, so clients need tokens unless you run `konsulctl acl disable`";
            left.push(closed.to_owned());
        }
        if matches!(self, AclRestorePlan::KeepOwn { .. }) {
            let kept = "the archive's access control, because this cluster holds keys, and is older than the archive (if it \
                        replaces the archive's, run `konsulctl kv delete --all` and restore again)";
            left.push(kept.to_owned());
        }
        let revived = if self.inherits() { revived_tokens(archive, here)?.len() } else { 0 };
        if revived > 0 {
            left.push(format!("tokens that the archive's cluster has revoked ({revived}), which the restore deletes"));
        }
        if let AclRestorePlan::Restore { tokens, .. } = self {
            if tokens > 0 {
                left.push("the readable copies of token secrets (the tokens stay valid)".to_owned());
            }
            for token in archive.acl_tokens()?.into_iter().map(|row| row.value) {
                if here.is_acl_secret_revoked(&token.secret_hash)? {
                    let accessor = uuid::Uuid::from_bytes(token.accessor);
                    left.push(format!("token:{accessor}, whose secret this cluster has revoked"));
                }
            }
            return Ok(left);
        }
        if archive.acl_mode()? == AclMode::On && here.acl_mode()? != AclMode::On {
            let open =
                "the enforcement of access control, so every client can read the keys until `konsulctl acl enable`";
            left.push(open.to_owned());
        }
        let mut methods = 0;
        let mut rules = 0;
        for row in archive.acl_auth_methods()? {
            methods += usize::from(here.acl_auth_method(row.value.name)?.is_none());
        }
        for row in archive.acl_binding_rules()? {
            rules += usize::from(here.acl_binding_rule(&row.value.id)?.is_none());
        }
        if methods + rules > 0 {
            left.push(format!("missing auth methods ({methods}) and binding rules ({rules}), which logins need"));
        }
        Ok(left)
    }
}

pub(super) fn has_expired(token: &AclToken<'_>, now_ms: u64) -> bool {
    token.expires_ms != 0 && token.expires_ms <= now_ms
}

/// Returns the accessors of the tokens here whose secrets the cluster of the archive has revoked. Automation, or the restore of an older
/// archive, may have created them again.
fn revived_tokens(archive: &View, here: &View) -> Result<BTreeSet<[u8; 16]>, StateError> {
    let mut accessors = BTreeSet::new();
    for secret_hash in archive.acl_revoked_secrets()? {
        // No restore changes the grants of hosts.
        accessors.extend(here.acl_accessor_of_secret(&secret_hash)?.filter(|accessor| !is_host_accessor(accessor)));
    }
    Ok(accessors)
}

fn has_access_control(view: &View) -> Result<bool, StateError> {
    Ok(view.acl_mode()? != AclMode::Off || view.acl_bootstrap_index()?.is_some())
}

/// Whether a cluster already ran when the archive was made, and has keys of users with access control for them. A cluster that replaces a
/// lost one is younger than its archives, whatever automation has written to it.
fn is_in_use(view: &View, archive_ms: u64) -> Result<bool, StateError> {
    let times = view.last_command_times()?;
    let started_ms = times.wall_ms.saturating_sub(times.cluster_ms);
    let has_keys = view.key_count()? > to_u64(view.kv_count(OWN_KEYS_PREFIX, usize::MAX)?);
    Ok(started_ms < archive_ms && has_keys && has_access_control(view)?)
}

fn restored_key(archive: &View) -> Result<Vec<u8>, StateError> {
    Ok([RESTORED_KEY_PREFIX, &archive.cluster_id()?.unwrap_or_default()].concat())
}

/// Returns the mode after a restore, which never opens a cluster.
fn stricter_mode(archive: &View, here: &View) -> Result<AclMode, StateError> {
    Ok(match (archive.acl_mode()?, here.acl_mode()?) {
        (AclMode::On, _) | (_, AclMode::On) => AclMode::On,
        (AclMode::Watch, _) | (_, AclMode::Watch) => AclMode::Watch,
        (AclMode::Off, AclMode::Off) => AclMode::Off,
    })
}

/// Returns whether a policy or an identity applies only in certain datacenters.
pub fn names_datacenter(view: &View) -> Result<bool, StateError> {
    let is_limited = |identities: &Identities<'_>| {
        !identities.nodes.is_empty() || identities.services.iter().any(|service| !service.datacenters.is_empty())
    };
    Ok(view.acl_policies()?.iter().any(|row| !row.value.datacenters.is_empty())
        || view.acl_roles()?.iter().any(|row| is_limited(&row.value.identities))
        || view.acl_tokens()?.iter().any(|row| is_limited(&row.value.identities)))
}

/// An encoded change, which no longer borrows from a view.
#[derive(Debug)]
pub(super) struct EncodedCommand {
    bytes: Vec<u8>,
    cluster_version_min: u32,
}

impl EncodedCommand {
    pub(super) fn of(proposal: &impl Proposal) -> EncodedCommand {
        let mut bytes = Vec::new();
        proposal.encode(&mut bytes);
        EncodedCommand { bytes, cluster_version_min: proposal.cluster_version_min() }
    }

    /// Returns one log entry that makes this change and then the next one.
    fn followed_by(&self, next: &EncodedCommand) -> EncodedCommand {
        let mut bytes = Vec::new();
        Command::Group(vec![self.bytes.as_slice(), next.bytes.as_slice()]).encode(&mut bytes);
        EncodedCommand { bytes, cluster_version_min: self.cluster_version_min.max(next.cluster_version_min) }
    }
}

impl Encode for EncodedCommand {
    fn put(&self, to: &mut Writer) {
        to.raw(&self.bytes);
    }
}

impl Proposal for EncodedCommand {
    type Outcome = ();
    const COMMAND_TAG: Option<u8> = None;
    const METRIC_LABELS: &'static [&'static str] = AclWrite::METRIC_LABELS;

    fn cluster_version_min(&self) -> u32 {
        self.cluster_version_min
    }

    /// The version of the format is already in front of the bytes.
    fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.bytes);
    }

    fn convert_outcome(response: Outcome) -> Result<(), NotApplied> {
        match response {
            Outcome::Written(_) => Ok(()),
            Outcome::Group(members) => members.into_iter().try_for_each(Self::convert_outcome),
            other => Err(other.into()),
        }
    }
}

/// Translates the ids of an archive's policies and roles. An object whose name is in use here takes the id of that one, so that the tokens
/// of both clusters refer to it.
struct IdTranslation<'v> {
    archive: &'v View,
    here: &'v View,
}

impl IdTranslation<'_> {
    fn policy(&self, id: [u8; 16]) -> Result<[u8; 16], StateError> {
        let Some(row) = self.archive.acl_policy(&id)? else { return Ok(id) };
        Ok(self.here.acl_policy_id_by_name(row.value.name)?.unwrap_or(id))
    }

    fn policies(&self, ids: &[[u8; 16]]) -> Result<Vec<[u8; 16]>, StateError> {
        ids.iter().map(|id| self.policy(*id)).collect()
    }

    fn role(&self, id: [u8; 16]) -> Result<[u8; 16], StateError> {
        let Some(row) = self.archive.acl_role(&id)? else { return Ok(id) };
        Ok(self.here.acl_role_id_by_name(row.value.name)?.unwrap_or(id))
    }

    fn token<'t>(&self, token: AclToken<'t>) -> Result<AclToken<'t>, StateError> {
        let policies = self.policies(&token.policies)?;
        let roles = token.roles.iter().map(|id| self.role(*id)).collect::<Result<_, _>>()?;
        // The key that could open the sealed copy of the secret is lost with the old cluster's CA.
        Ok(AclToken { policies, roles, sealed_secret: &[], ..token })
    }
}

/// Returns the changes that build the access control of an archive, in four steps: policies, roles and auth methods; then binding rules,
/// tokens and settings; then the mode; then the record that all this is done. Each step depends on the one before it.
fn acl_restore_steps(archive: &View, here: &View) -> Result<[Vec<EncodedCommand>; 4], StateError> {
    let ids = IdTranslation { archive, here };
    let mut definitions = Vec::new();
    let mut dependents = Vec::new();
    let mut tokens = Vec::new();
    for policy in archive.acl_policies()?.into_iter().map(|row| row.value) {
        definitions.push(AclWrite::Policy(AclPolicy { id: ids.policy(policy.id)?, ..policy }));
    }
    for role in archive.acl_roles()?.into_iter().map(|row| row.value) {
        let policies = ids.policies(&role.policies)?;
        definitions.push(AclWrite::Role(AclRole { id: ids.role(role.id)?, policies, ..role }));
    }
    definitions.extend(archive.acl_auth_methods()?.into_iter().map(|row| AclWrite::AuthMethod(row.value)));
    dependents.extend(archive.acl_binding_rules()?.into_iter().map(|row| AclWrite::BindingRule(row.value)));
    let mut anonymous = AclToken::anonymous();
    for token in archive.acl_tokens()?.into_iter().map(|row| row.value) {
        if token.accessor == ANONYMOUS_ACCESSOR {
            anonymous = ids.token(token)?;
            continue;
        }
        if here.is_acl_secret_revoked(&token.secret_hash)? {
            continue;
        }
        // Automation may have created a token with the same secret again. One entry replaces it, because after an interruption its
        // deletion alone would count as a revocation.
        let twin = here.acl_accessor_of_secret(&token.secret_hash)?.filter(|twin| *twin != token.accessor);
        let write = EncodedCommand::of(&AclWrite::Token(ids.token(token)?));
        tokens.push(match twin {
            Some(twin) => EncodedCommand::of(&AclWrite::DeleteToken(twin)).followed_by(&write),
            None => write,
        });
    }
    // If the archive's cluster has enforced nothing, it says nothing about what clients without a token need.
    let mode = stricter_mode(archive, here)?;
    if archive.acl_mode()? == mode {
        dependents.push(AclWrite::Token(anonymous.clone()));
        if archive.acl_allows_local_lookup()? != here.acl_allows_local_lookup()? {
            dependents.push(AclWrite::LocalLookup(archive.acl_allows_local_lookup()?));
        }
    }
    if archive.acl_needs_list_level()? {
        dependents.push(AclWrite::RequireListLevel(true));
    }
    let definitions = definitions.iter().map(EncodedCommand::of).collect();
    let dependents = dependents.iter().map(EncodedCommand::of).chain(tokens).collect();
    let enable = EncodedCommand::of(&EnableAcl { mode, token: anonymous });
    let done = EncodedCommand::of(&WriteClusterRecord { key: &restored_key(archive)?, value: &[], index: 0 });
    Ok([definitions, dependents, vec![enable], vec![done]])
}

/// Returns the steps of a plan that [inherits](AclRestorePlan::inherits). The first one repeats the revocations of the archive's
/// cluster, so that provisioning cannot create those tokens afterwards either.
fn steps_of_plan(plan: AclRestorePlan, archive: &View, here: &View) -> Result<Vec<Vec<EncodedCommand>>, StateError> {
    let mut revocations: Vec<_> = revived_tokens(archive, here)?.into_iter().map(AclWrite::DeleteToken).collect();
    for secret_hash in archive.acl_revoked_secrets()? {
        if !here.is_acl_secret_revoked(&secret_hash)? {
            revocations.push(AclWrite::RevokedSecret(secret_hash));
        }
    }
    let mut steps: Vec<Vec<EncodedCommand>> = vec![revocations.iter().map(EncodedCommand::of).collect()];
    if matches!(plan, AclRestorePlan::Restore { .. }) {
        steps.extend(acl_restore_steps(archive, here)?);
    }
    Ok(steps)
}

/// Carries out a plan that [inherits](AclRestorePlan::inherits). Returns whether it has changed anything.
pub async fn restore_acl(consensus: &Consensus, archive: &Store, plan: AclRestorePlan) -> Result<bool, RestoreError> {
    let steps = archive.view().and_then(|archive| steps_of_plan(plan, &archive, &consensus.state().view()?));
    let steps = steps.map_err(|error| RestoreError::ReadArchive { why: chain(&error) })?;
    if steps.iter().all(Vec::is_empty) {
        return Ok(false);
    }
    for changes in steps {
        propose_concurrently(consensus, changes).await?;
    }
    tracing::info!("the access control of the archive was restored");
    Ok(true)
}

/// Makes changes that do not depend on each other.
pub(super) async fn propose_concurrently(
    consensus: &Consensus,
    changes: Vec<EncodedCommand>,
) -> Result<(), RestoreError> {
    let written = stream::iter(changes).map(|change| async move { consensus.propose(&change).await.map(drop) });
    let written: Result<(), ProposeError> = written.buffer_unordered(CONCURRENT_WRITES_MAX).try_collect().await;
    written.map_err(|error| match error {
        ProposeError::NotApplied(NotApplied::Refused(why)) => {
            RestoreError::Refused { why: format!("restore the access control of the archive: {why}") }
        }
        source => RestoreError::Propose { source },
    })
}
