//! Decides for each table what a restore into a running cluster does with it, and restores the settings of the cluster.
//!
//! A cluster takes settings only from the archive of another one. Its own archive has earlier settings, which an operator has changed since.

use super::restore::RestoreError;
use crate::cluster_settings::StoredSettings;
use konsul_api::archive::RestoreCoverage;
use konsul_api::number::to_u64;
use konsul_replication::raft::{AutopilotConfig, Consensus, ProposeError};
use konsul_replication::telemetry::chain;
use konsul_state::{ForgetHistory, NotApplied, RowLimit, StateError, TableName as Table, View};

const AUTOPILOT_LABEL: &str = "the settings of autopilot";

/// The way in which a restore handles the records of a table.
enum Treatment {
    /// The module `restore` replaces them.
    Replaced,
    /// The module `registrations` adds the missing ones of another cluster's archive.
    AddedIfMissing,
    /// The module `access` decides.
    AccessControl,
    /// The table has settings, which [`SettingsRestore`] covers, and records that describe only the cluster that wrote them.
    Settings,
    /// They follow from other tables, or are the bookkeeping of one log.
    Derived,
    /// The cluster keeps its own, as every summary says.
    Kept,
    /// The cluster does not get them. The summary has these words.
    LeftBehind(&'static str),
}

fn treatment(table: Table) -> Treatment {
    match table {
        Table::KV => Treatment::Replaced,
        Table::NODES | Table::SERVICES | Table::CHECKS | Table::PREPARED_QUERIES => Treatment::AddedIfMissing,
        Table::ACL_TOKENS | Table::ACL_POLICIES | Table::ACL_ROLES | Table::ACL_METHODS | Table::ACL_BINDINGS => {
            Treatment::AccessControl
        }
        // `SM` has the modes of access control, and `RECORDS` has autopilot and the tenants.
        Table::SM | Table::RECORDS | Table::KV_UNKEPT => Treatment::Settings,
        Table::TOMBSTONES
        | Table::TOMBSTONES_BY_INDEX
        | Table::STAGED
        | Table::SERVICES_BY_NAME
        | Table::SERVICE_INDEXES
        | Table::CHECKS_BY_SERVICE
        | Table::SESSIONS_BY_NODE
        | Table::SESSIONS_BY_CHECK
        | Table::KEYS_BY_SESSION
        | Table::LOCK_INDEXES
        | Table::LOCK_DELAYS_BY_END
        | Table::PREPARED_QUERIES_BY_NAME
        | Table::NODES_BY_ID
        | Table::ACL_SECRETS
        | Table::ACL_POLICIES_BY_NAME
        | Table::ACL_ROLES_BY_NAME
        | Table::KV_HISTORY => Treatment::Derived,
        Table::MEMBERS | Table::AGENTS | Table::LINKS | Table::JOIN_TOKENS | Table::AUDIT => Treatment::Kept,
        Table::SESSIONS => Treatment::LeftBehind("sessions and their locks"),
        Table::LOCK_DELAYS => Treatment::LeftBehind("lock delays"),
        Table::EVENTS => Treatment::LeftBehind("events"),
        Table::KV_CHANGES => Treatment::LeftBehind("the history of keys"),
    }
}

/// A key or prefix without a history.
#[derive(Debug)]
struct Exclusion {
    path: Vec<u8>,
    is_tree: bool,
}

/// Returns the exclusions of the archive that the cluster lacks.
fn missing_exclusions(archive: &View, here: &View) -> Result<Vec<Exclusion>, StateError> {
    let mut missing = Vec::new();
    for ForgetHistory { path, is_tree, .. } in archive.kv_history_exclusions()? {
        if here.kv_history_exclusion(path, is_tree)?.is_none() {
            missing.push(Exclusion { path: path.to_vec(), is_tree });
        }
    }
    Ok(missing)
}

/// The settings that a cluster takes from an archive.
#[derive(Debug, Default)]
pub struct SettingsRestore {
    autopilot: Option<AutopilotConfig>,
    exclusions: Vec<Exclusion>,
}

impl SettingsRestore {
    /// Decides which settings the cluster (`here`) takes from the archive: those of autopilot, and exclusions from the history. Also
    /// returns the summary of everything but keys, registrations and access control. `is_of_other`: the archive is that of another cluster.
    pub fn plan(
        consensus: &Consensus,
        archive: &View,
        here: &View,
        is_of_other: bool,
    ) -> Result<(Self, RestoreCoverage), StateError> {
        let mut plan = Self::default();
        let mut coverage = RestoreCoverage::default();
        let archived = consensus.membership().autopilot_config_in(archive)?.config;
        let present = consensus.membership().autopilot_config_in(here)?;
        if archived != present.config {
            // Like access control, settings that an operator has made in this cluster stay.
            if is_of_other && present.modify_index == 0 {
                plan.autopilot = Some(archived);
                coverage.settings_restored.push(AUTOPILOT_LABEL.to_owned());
            } else {
                coverage.left_behind.push(AUTOPILOT_LABEL.to_owned());
            }
        }

        let missing = missing_exclusions(archive, here)?;
        if !missing.is_empty() {
            let rows = to_u64(here.kv_history_exclusions()?.len() + missing.len());
            let paths: Vec<String> =
                missing.iter().map(|exclusion| format!("\"{}\"", exclusion.path.escape_ascii())).collect();
            let description = format!("the exclusion of {} from the history", paths.join(", "));
            let is_within_limit = rows <= RowLimit::HistoryExclusions.rows_max();
            if is_of_other && is_within_limit && here.has_kv_history()? {
                plan.exclusions = missing;
                coverage.settings_restored.push(description);
            } else {
                coverage.left_behind.push(description);
            }
        }

        // A restore never brings back links, or the records of some tables.
        for link in archive.links()? {
            if here.link(&link.value.datacenter)?.is_none() {
                coverage.left_behind.push(format!("the link with {}", link.value.datacenter));
            }
        }
        if is_of_other && !StoredSettings::in_force(archive)?.settings.is_empty() {
            coverage.left_behind.push("the settings of backups, notifications and the proxy".to_owned());
        }
        if is_of_other && archive.has_grants()? {
            coverage.left_behind.push("the applications granted to agents".to_owned());
        }
        for table in archive.filled_tables()? {
            if let Treatment::LeftBehind(what) = treatment(table) {
                coverage.left_behind.push(what.to_owned());
            }
        }
        Ok((plan, coverage))
    }

    /// Returns whether the cluster takes no settings.
    pub fn is_empty(&self) -> bool {
        self.autopilot.is_none() && self.exclusions.is_empty()
    }

    /// Writes the settings. This precedes the keys, so that no excluded value enters the history.
    pub async fn apply(&self, consensus: &Consensus) -> Result<(), RestoreError> {
        for Exclusion { path, is_tree } in &self.exclusions {
            let exclude = ForgetHistory { path, is_tree: *is_tree, keeps_future_history: Some(false) };
            // One command removes only a limited number of old values.
            let mut has_old_values = true;
            while has_old_values {
                has_old_values = consensus.propose(&exclude).await.map_err(exclusion_error)?.outcome;
            }
        }
        let Some(config) = &self.autopilot else { return Ok(()) };
        let membership = consensus.membership();
        let before = membership.autopilot_config().map_err(|error| refused(AUTOPILOT_LABEL, chain(&error)))?;
        match membership.set_autopilot_config(&before, config).await {
            Ok(true) => Ok(()),
            Ok(false) => Err(refused(AUTOPILOT_LABEL, "another client has just changed them; try again".to_owned())),
            Err(error) => Err(refused(AUTOPILOT_LABEL, chain(&error))),
        }
    }
}

fn refused(setting: &str, why: String) -> RestoreError {
    RestoreError::Refused { why: format!("restore {setting}: {why}") }
}

fn exclusion_error(error: ProposeError) -> RestoreError {
    match error {
        ProposeError::NotApplied(NotApplied::Refused(why)) => refused("an exclusion from the history", why),
        source => RestoreError::Propose { source },
    }
}
