//! The configuration of autopilot, which operators set. It is a record of the replicated state, so it is the same on every node.
//!
//! Its fields are those of Consul's autopilot configuration.

use super::Membership;
use super::learners::RecordWriteError;
use konsul_api::time::millis;
use konsul_state::{DecodeError, Reader, StateError, View, Writer};
use std::time::Duration;

/// The key of the record.
const RECORD_KEY: &str = "autopilot";
const RECORD_VERSION: u8 = 1;
/// The record has a place for the silence after which 1.1.0 takes a vote. This is its default, which applies after a rollback.
const FORMER_DEAD_SERVER_THRESHOLD_MS: u64 = 45_000;

/// The configuration of autopilot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AutopilotConfig {
    /// Whether dead servers lose their votes, and are removed if they do not return.
    pub cleanup_dead_servers: bool,
    /// A server that was silent for longer is not healthy. The effective limit is at least two leases, see
    /// [`Membership::silence_threshold`].
    pub last_contact_threshold: Duration,
    /// A server that is further behind than this many entries is not healthy.
    pub max_trailing_logs: u64,
    /// The minimum number of voters that a clean-up leaves; 0: three, or a majority of the intended size of the cluster.
    pub min_quorum: u64,
    /// The time for which a new server must be healthy before it votes.
    pub server_stabilization: Duration,
    /// A field of Consul's enterprise edition. It is stored and returned without effect, as in Consul itself.
    pub redundancy_zone_tag: String,
    /// Without effect, like `redundancy_zone_tag`.
    pub disable_upgrade_migration: bool,
    /// Without effect, like `redundancy_zone_tag`.
    pub upgrade_version_tag: String,
}

/// The configuration as it is stored.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct StoredAutopilotConfig {
    pub config: AutopilotConfig,
    /// Log index of the first write; 0 if it was never written and the defaults apply.
    pub create_index: u64,
    /// Log index of the last write.
    pub modify_index: u64,
}

impl Default for AutopilotConfig {
    fn default() -> AutopilotConfig {
        AutopilotConfig {
            cleanup_dead_servers: true,
            last_contact_threshold: Duration::from_millis(200),
            max_trailing_logs: 250,
            min_quorum: 0,
            server_stabilization: Duration::from_secs(10),
            redundancy_zone_tag: String::new(),
            disable_upgrade_migration: false,
            upgrade_version_tag: String::new(),
        }
    }
}

impl AutopilotConfig {
    /// Encodes the record. `created` is the index of the first write, or 0 in the first write itself.
    pub(super) fn encode(&self, created: u64) -> Vec<u8> {
        let mut out = Writer::new();
        out.u8(RECORD_VERSION);
        out.u64(created);
        out.bool(self.cleanup_dead_servers);
        out.u64(millis(self.last_contact_threshold));
        out.u64(self.max_trailing_logs);
        out.u64(self.min_quorum);
        out.u64(millis(self.server_stabilization));
        out.u64(FORMER_DEAD_SERVER_THRESHOLD_MS);
        out.str(&self.redundancy_zone_tag);
        out.bool(self.disable_upgrade_migration);
        out.str(&self.upgrade_version_tag);
        out.into_vec()
    }
}

impl StoredAutopilotConfig {
    pub(super) fn decode(record: &[u8], modify_index: u64) -> Result<StoredAutopilotConfig, DecodeError> {
        let mut from = Reader::new(record);
        from.expect_version("autopilot configuration version", RECORD_VERSION)?;
        let created = from.u64("create index")?;
        let mut config = AutopilotConfig {
            cleanup_dead_servers: from.bool("clean up dead servers")?,
            last_contact_threshold: Duration::from_millis(from.u64("last contact threshold")?),
            max_trailing_logs: from.u64("max trailing logs")?,
            min_quorum: from.u64("min quorum")?,
            server_stabilization: Duration::from_millis(from.u64("server stabilization")?),
            ..AutopilotConfig::default()
        };
        from.u64("dead server threshold")?;
        from.str("redundancy zone tag")?.clone_into(&mut config.redundancy_zone_tag);
        config.disable_upgrade_migration = from.bool("disable upgrade migration")?;
        from.str("upgrade version tag")?.clone_into(&mut config.upgrade_version_tag);
        from.expect_end("autopilot configuration")?;
        let create_index = if created == 0 { modify_index } else { created };
        Ok(StoredAutopilotConfig { config, create_index, modify_index })
    }
}

impl Membership {
    /// Returns the configuration of autopilot in this view of the state.
    pub fn autopilot_config_in(&self, view: &View) -> Result<StoredAutopilotConfig, StateError> {
        let damaged = |source| StateError::DamagedRecord { table: "records", source };
        match view.cluster_record(RECORD_KEY.as_bytes())? {
            None => Ok(StoredAutopilotConfig::default()),
            Some((record, index)) => StoredAutopilotConfig::decode(record, index.get()).map_err(damaged),
        }
    }

    /// Returns the configuration of autopilot, as far as this node has applied the log.
    pub fn autopilot_config(&self) -> Result<StoredAutopilotConfig, StateError> {
        self.autopilot_config_in(&self.replica.state().view()?)
    }

    /// Writes the configuration of autopilot if the current one is still `before`. Returns whether it was. This works on every node.
    pub async fn set_autopilot_config(
        &self,
        before: &StoredAutopilotConfig,
        config: &AutopilotConfig,
    ) -> Result<bool, RecordWriteError> {
        self.compare_and_set_record(RECORD_KEY, &config.encode(before.create_index), before.modify_index).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use konsul_api::text::hex;

    /// The bytes that this version writes. Every later version must be able to read them.
    const GOLDEN_HEX: &str = "01070105fa0103c003c8df02027a6100027631";

    fn sample_config() -> AutopilotConfig {
        AutopilotConfig {
            last_contact_threshold: Duration::from_millis(5),
            min_quorum: 3,
            server_stabilization: Duration::from_millis(448),
            redundancy_zone_tag: "za".into(),
            upgrade_version_tag: "v1".into(),
            ..AutopilotConfig::default()
        }
    }

    #[test]
    fn the_config_round_trips_and_its_encoding_is_stable() {
        let record = sample_config().encode(7);
        assert_eq!(hex(&record), GOLDEN_HEX);
        let stored = StoredAutopilotConfig { config: sample_config(), create_index: 7, modify_index: 9 };
        assert_eq!(StoredAutopilotConfig::decode(&record, 9), Ok(stored));
    }

    #[test]
    fn a_record_with_a_dead_server_threshold_of_its_own_is_read() {
        let record = b"\x01\x07\x01\x05\xfa\x01\x03\xc0\x03\x0a\x02za\x00\x02v1";
        assert_eq!(StoredAutopilotConfig::decode(record, 9).unwrap().config, sample_config());
    }

    #[test]
    fn the_first_write_sets_the_create_index() {
        let stored = StoredAutopilotConfig::decode(&sample_config().encode(0), 9).unwrap();
        assert_eq!((stored.create_index, stored.modify_index), (9, 9));
    }

    #[test]
    fn a_record_of_another_version_or_with_trailing_bytes_is_refused() {
        let mut record = sample_config().encode(0);
        record[0] = 2;
        assert!(StoredAutopilotConfig::decode(&record, 1).is_err());
        let mut record = sample_config().encode(0);
        record.push(0);
        assert!(StoredAutopilotConfig::decode(&record, 1).is_err());
    }
}
