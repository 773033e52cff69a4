//! The largest number of rows of each kind that clients create.
//!
//! Each limit is many times the size of a usual cluster, and stops a client that keeps creating rows. A limit that is reached affects all
//! clients, so nodes report the use of every limit here. A limit never changes within a cluster version.

use crate::schema::{
    ACL_BINDINGS, ACL_METHODS, ACL_POLICIES, ACL_ROLES, ACL_TOKENS, CHECKS, JOIN_TOKENS, KV_UNKEPT, LINKS, NODES,
    PREPARED_QUERIES, SERVICES, SESSIONS,
};
use crate::table::TableId;
use crate::writes::Writes;
use crate::{StateError, View};

macro_rules! row_limits {
    ($($name:ident: $table:ident, $rows_max:literal, $label:literal, $noun:literal, $advice:literal;)+) => {
        /// A kind of row whose number is limited.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum RowLimit {
            $(#[doc = concat!("The limit of ", $noun, ".")] $name,)+
        }

        impl RowLimit {
            /// All limits.
            pub const ALL: [RowLimit; [$($label),+].len()] = [$(RowLimit::$name),+];

            /// Returns the largest number of rows.
            pub fn rows_max(self) -> u64 {
                match self { $(RowLimit::$name => $rows_max,)+ }
            }

            /// Returns the name in metrics.
            pub fn label(self) -> &'static str {
                match self { $(RowLimit::$name => $label,)+ }
            }

            /// Returns the name of the rows in messages.
            pub fn noun(self) -> &'static str {
                match self { $(RowLimit::$name => $noun,)+ }
            }

            /// Returns what an operator does to get below the limit.
            pub fn advice(self) -> &'static str {
                match self { $(RowLimit::$name => $advice,)+ }
            }

            pub(crate) fn table(self) -> TableId {
                match self { $(RowLimit::$name => $table,)+ }
            }
        }
    };
}

row_limits! {
    Hosts: NODES, 250_000, "hosts", "hosts", "deregister those that no longer exist";
    Instances: SERVICES, 1_000_000, "instances", "instances of services", "deregister those that no longer exist";
    Checks: CHECKS, 2_000_000, "checks", "checks", "deregister those that no longer exist";
    Sessions: SESSIONS, 250_000, "sessions", "sessions", "clients have to end their sessions, or use a TTL";
    PreparedQueries: PREPARED_QUERIES, 10_000, "prepared_queries", "prepared queries", "delete unused ones";
    Tokens: ACL_TOKENS, 100_000, "tokens", "tokens", "delete unused ones, and let new ones expire";
    Policies: ACL_POLICIES, 100_000, "policies", "policies", "delete unused ones";
    Roles: ACL_ROLES, 100_000, "roles", "roles", "delete unused ones";
    AuthMethods: ACL_METHODS, 10_000, "auth_methods", "auth methods", "delete unused ones";
    BindingRules: ACL_BINDINGS, 10_000, "binding_rules", "binding rules", "delete unused ones";
    JoinTokens: JOIN_TOKENS, 1_000, "join_tokens", "valid join tokens", "revoke some, or wait until they expire";
    HistoryExclusions: KV_UNKEPT, 100, "history_exclusions", "keys and prefixes without a history", "use a common prefix";
    Links: LINKS, 64, "links", "linked datacenters", "remove unused links";
}

impl RowLimit {
    /// Returns the reason why no row can be added; `None`: there is space.
    pub(crate) fn refusal(self, w: &Writes<'_>) -> Result<Option<String>, StateError> {
        let rows_max = self.rows_max().min(w.limit_ceiling);
        let is_full = w.tables.at(self.table()).len(&w.txn)? >= rows_max;
        Ok(is_full
            .then(|| format!("there are already {rows_max} {}, which is the limit: {}", self.noun(), self.advice())))
    }

    /// Like [`RowLimit::refusal`], but a row that has this key may be replaced.
    pub(crate) fn refusal_unless_stored(self, w: &Writes<'_>, key: &[u8]) -> Result<Option<String>, StateError> {
        let Some(why) = self.refusal(w)? else { return Ok(None) };
        Ok(w.tables.at(self.table()).get(&w.txn, key)?.is_none().then_some(why))
    }
}

impl View {
    /// Returns the number of rows that count towards a limit. `now_ms`: the time by which join tokens have expired.
    pub fn limited_row_count(&self, limit: RowLimit, now_ms: u64) -> Result<u64, StateError> {
        if limit == RowLimit::JoinTokens {
            // The others are deleted when their space is needed.
            return Ok(self.join_tokens()?.iter().map(|token| u64::from(!token.is_unusable(now_ms))).sum());
        }
        self.store.tables.at(limit.table()).len(&self.txn)
    }
}
