//! What is kept of deleted and expired tokens: the description, with which the history of keys still names the holder, and the hash of a
//! revoked secret, which neither a restore nor provisioning may revive. They are kept since cluster version 8, as internal records.

use super::row::AclToken;
use crate::cluster_record;
use crate::codec::Reader;
use crate::fields::{Decode, encoded, fields};
use crate::schema::{ACL_SECRETS, RECORDS, Tables};
use crate::version::{self, VERSION_OF_SAFE_DEFAULTS};
use crate::writes::Writes;
use crate::{Index, StateError, View};
use heed::RoTxn;

/// As long as the history keeps changes.
const RETENTION_MS: u64 = 30 * 24 * 3_600_000;
/// Beyond this number, the oldest descriptions are dropped early.
const FORMER_TOKENS_MAX: u64 = 100_000;

/// The number of all descriptions that were ever kept.
const COUNT_KEY: &[u8] = b"former-token/count";
/// Followed by the accessor: a [`FormerToken`].
const NAME_KEY_PREFIX: &[u8] = b"former-token/name/";
/// Followed by the number of the deletion: a [`Deletion`].
const ORDER_KEY_PREFIX: &[u8] = b"former-token/order/";
/// Followed by the hash of a revoked secret that no token has had since: the number of its deletion.
const REVOKED_KEY_PREFIX: &[u8] = b"former-token/revoked/";

struct FormerToken<'a> {
    /// The number of its newest deletion. A restore may have brought it back in between.
    number: u64,
    description: &'a str,
}

/// Why a token is deleted.
#[derive(Clone, Copy)]
pub(super) enum TokenEnd {
    Revoked,
    Expired,
}

/// The parts of a token that outlast it.
pub(super) struct TokenRemains {
    accessor: [u8; 16],
    description: String,
    /// The hash of the secret; `None` if the token has expired, because its owner may then issue it again.
    revoked_secret: Option<[u8; 32]>,
}

#[derive(Clone, Copy)]
struct Deletion {
    number: u64,
    time_ms: u64,
    accessor: [u8; 16],
    revoked_secret: Option<[u8; 32]>,
}

fields!(FormerToken<'a> { number, description });
fields!(Deletion { number, time_ms, accessor, revoked_secret });

fn name_key(accessor: &[u8; 16]) -> Vec<u8> {
    [NAME_KEY_PREFIX, accessor].concat()
}

fn order_key(number: u64) -> Vec<u8> {
    [ORDER_KEY_PREFIX, &number.to_be_bytes()].concat()
}

fn revoked_key(secret_hash: &[u8; 32]) -> Vec<u8> {
    [REVOKED_KEY_PREFIX, secret_hash].concat()
}

fn decode<'t, T: Decode<'t>>(record: &'t [u8]) -> Result<T, StateError> {
    let value = cluster_record::decode(record).and_then(|(value, _)| T::get(&mut Reader::new(value), "former token"));
    value.map_err(|e| RECORDS.damaged(e))
}

fn read<'t, T: Decode<'t>>(tables: &Tables, txn: &'t RoTxn<'_>, key: &[u8]) -> Result<Option<T>, StateError> {
    tables.at(RECORDS).get(txn, key)?.map(decode).transpose()
}

/// Returns what to keep of a token. Logins are too many, their descriptions name no holder, and no client chooses their secrets.
pub(super) fn remains_of(token: &AclToken<'_>, end: TokenEnd, now_ms: u64) -> Option<TokenRemains> {
    let is_valid = token.expires_ms == 0 || now_ms < token.expires_ms;
    let revoked_secret = match end {
        TokenEnd::Revoked => is_valid.then_some(token.secret_hash),
        TokenEnd::Expired => None,
    };
    let description = token.short_description().to_owned();
    let has_remains = token.auth_method.is_empty() && !(description.is_empty() && revoked_secret.is_none());
    has_remains.then_some(TokenRemains { accessor: token.accessor, description, revoked_secret })
}

/// Keeps the remains of a token that the current command deletes.
pub(super) fn remember(w: &mut Writes<'_>, index: Index, remains: &TokenRemains) -> Result<(), StateError> {
    if version::current(w)? < VERSION_OF_SAFE_DEFAULTS {
        return Ok(());
    }
    let number: u64 = read(&w.tables, &w.txn, COUNT_KEY)?.unwrap_or(0);
    if let Some(oldest) = oldest_deletion(&w.tables, &w.txn)?
        && number - oldest.number >= FORMER_TOKENS_MAX.min(w.limit_ceiling)
    {
        forget(w, oldest)?;
    }
    let revoked_secret = remains.revoked_secret;
    let deletion = Deletion { number, time_ms: w.times.wall_ms, accessor: remains.accessor, revoked_secret };
    let token = FormerToken { number, description: &remains.description };
    if let Some(secret_hash) = &revoked_secret {
        cluster_record::put(w, index, &revoked_key(secret_hash), &encoded(&number))?;
    }
    cluster_record::put(w, index, COUNT_KEY, &encoded(&(number + 1)))?;
    cluster_record::put(w, index, &order_key(number), &encoded(&deletion))?;
    cluster_record::put(w, index, &name_key(&remains.accessor), &encoded(&token))
}

/// Records a secret as revoked that no token has here. Returns whether none has it.
pub(super) fn remember_foreign_revocation(
    w: &mut Writes<'_>,
    index: Index,
    secret_hash: &[u8; 32],
) -> Result<bool, StateError> {
    if w.tables.at(ACL_SECRETS).get(&w.txn, secret_hash)?.is_some() {
        return Ok(false);
    }
    let remains = TokenRemains { accessor: [0; 16], description: String::new(), revoked_secret: Some(*secret_hash) };
    remember(w, index, &remains).map(|()| true)
}

/// Forgets that a secret was revoked.
pub(super) fn forget_revocation(w: &mut Writes<'_>, secret_hash: &[u8; 32]) -> Result<(), StateError> {
    w.delete(RECORDS, &revoked_key(secret_hash)).map(drop)
}

/// Drops up to `max` descriptions whose time has passed. Returns their number.
pub(super) fn forget_outdated(w: &mut Writes<'_>, now_ms: u64, max: usize) -> Result<usize, StateError> {
    for count in 0..max {
        let Some(deletion) = outdated_deletion(&w.tables, &w.txn, now_ms)? else { return Ok(count) };
        forget(w, deletion)?;
    }
    Ok(max)
}

fn forget(w: &mut Writes<'_>, deletion: Deletion) -> Result<(), StateError> {
    let key = name_key(&deletion.accessor);
    let is_newest =
        read::<FormerToken<'_>>(&w.tables, &w.txn, &key)?.is_some_and(|token| token.number == deletion.number);
    if is_newest {
        w.delete(RECORDS, &key)?;
    }
    if let Some(secret_hash) = &deletion.revoked_secret
        && read::<u64>(&w.tables, &w.txn, &revoked_key(secret_hash))? == Some(deletion.number)
    {
        forget_revocation(w, secret_hash)?;
    }
    w.delete(RECORDS, &order_key(deletion.number)).map(drop)
}

fn oldest_deletion(tables: &Tables, txn: &RoTxn<'_>) -> Result<Option<Deletion>, StateError> {
    tables.at(RECORDS).scan_prefix(txn, ORDER_KEY_PREFIX)?.next().map(|record| decode(record?.1)).transpose()
}

fn outdated_deletion(tables: &Tables, txn: &RoTxn<'_>, now_ms: u64) -> Result<Option<Deletion>, StateError> {
    Ok(oldest_deletion(tables, txn)?.filter(|oldest| now_ms.saturating_sub(oldest.time_ms) >= RETENTION_MS))
}

impl View {
    /// Returns the description of a token that exists, or existed within the last 30 days.
    pub fn acl_token_description(&self, accessor: &[u8; 16]) -> Result<Option<&str>, StateError> {
        if let Some(token) = self.acl_token(accessor)? {
            return Ok(Some(token.value.description));
        }
        let former: Option<FormerToken<'_>> = read(&self.store.tables, &self.txn, &name_key(accessor))?;
        Ok(former.map(|token| token.description).filter(|description| !description.is_empty()))
    }

    /// Whether this secret was revoked within the last 30 days, and no token has had it since.
    pub fn is_acl_secret_revoked(&self, secret_hash: &[u8; 32]) -> Result<bool, StateError> {
        Ok(self.cluster_record(&revoked_key(secret_hash))?.is_some())
    }

    /// Returns the hashes of all secrets for which [`View::is_acl_secret_revoked`] holds.
    pub fn acl_revoked_secrets(&self) -> Result<Vec<[u8; 32]>, StateError> {
        let mut secrets: Vec<[u8; 32]> = Vec::new();
        for record in self.cluster_records_under(REVOKED_KEY_PREFIX)? {
            let (key, ..) = record?;
            secrets.extend(key.last_chunk::<32>().copied());
        }
        Ok(secrets)
    }

    /// Whether [`crate::AclWrite::DeleteExpiredTokens`] would drop the description of a former token.
    pub fn has_outdated_token_descriptions(&self, now_ms: u64) -> Result<bool, StateError> {
        Ok(outdated_deletion(&self.store.tables, &self.txn, now_ms)?.is_some())
    }
}
