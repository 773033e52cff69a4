//! Remembers which silent servers have a successor. A server that has lost its vote is a problem until a new server has taken its place.
//!
//! Each new voter replaces one silent server. If all answer, the new voters are spares for an hour, provided that they make the number of
//! voters even: operators and autoscaling groups often add one server, or as many as there are, before they stop the old ones.

use konsul_api::cluster::{Member, MemberState};
use konsul_replication::raft::{Consensus, ProposeError};
use konsul_state::{StateError, View, WriteClusterRecord, decode_versioned, encode_versioned, fields};

const RECORD_KEY: &[u8] = b"replaced-servers";
const FORMAT_VERSION: u8 = 1;
/// After this time, an even number of voters counts as intended.
const SPARE_LIFETIME_MS: u64 = 3_600_000;

/// The record. Autopilot writes it before each change, because an operator may stop the leader as soon as the change is visible.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReplacedServers {
    /// The ids of the servers whose vote the cluster misses, the longest silence first.
    missing: Vec<u64>,
    replaced: Vec<Replacement>,
    spare: Option<Spare>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Replacement {
    old: u64,
    new: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Spare {
    /// The oldest spare. Voters that joined later are spares as well, until they have replaced a server.
    id: u64,
    /// By the cluster clock.
    until_ms: u64,
}

fields!(ReplacedServers { missing, replaced, spare });
fields!(Replacement { old, new });
fields!(Spare { id, until_ms });

/// A learner that gets a vote.
#[derive(Debug, Clone, Copy)]
pub struct Promotion {
    pub id: u64,
    /// The silent voter that loses its vote in the same change.
    pub demotes: Option<u64>,
}

impl ReplacedServers {
    /// Reads the record, with the index of its last change.
    pub fn read(view: &View) -> Result<(ReplacedServers, u64), StateError> {
        let Some((record, index)) = view.cluster_record(RECORD_KEY)? else {
            return Ok((ReplacedServers::default(), 0));
        };
        let record = decode_versioned(FORMAT_VERSION, "replaced servers", record);
        let record = record.map_err(|source| StateError::DamagedRecord { table: "records", source })?;
        Ok((record, index.get()))
    }

    /// Writes the record, unless it has changed since `index`.
    pub async fn write_if_unchanged(&self, consensus: &Consensus, index: u64) -> Result<(), ProposeError> {
        let value = encode_versioned(FORMAT_VERSION, self);
        consensus.propose(&WriteClusterRecord { key: RECORD_KEY, value: &value, index }).await.map(drop)
    }

    /// Returns whether another server has taken the place of this one. That only counts while this one is a silent learner.
    pub fn is_replaced(&self, id: u64) -> bool {
        self.replaced.iter().any(|replacement| replacement.old == id)
    }

    /// Returns whether this server has lost its vote, and has no successor.
    pub fn is_missing(&self, id: u64) -> bool {
        self.missing.contains(&id)
    }

    /// Returns whether this member of a status is a silent learner with a successor.
    pub fn has_replaced(&self, member: &Member) -> bool {
        !member.voter && member.state == Some(MemberState::Down) && self.is_replaced(member.id)
    }

    /// Forgets the servers that are no longer members.
    pub fn retain_members(&mut self, is_member: impl Fn(u64) -> bool) {
        self.missing.retain(|id| is_member(*id));
        self.replaced.retain(|replacement| is_member(replacement.old));
        if self.spare.is_some_and(|spare| !is_member(spare.id)) {
            self.spare = None;
        }
    }

    /// Records that one of `voters` loses its vote, without another server getting one. A spare counts as its replacement. Without one, the
    /// vote counts as missing.
    pub fn record_demotion(&mut self, id: u64, voters: &[u64], now_ms: u64) {
        if self.is_replaced(id) || self.is_missing(id) {
            return;
        }
        let spare = self.spare.take().filter(|spare| id < spare.id && now_ms < spare.until_ms);
        let first_spare_id = spare.map_or(u64::MAX, |spare| spare.id);
        let has_begun = self.replaced.iter().any(|pair| pair.new >= first_spare_id);
        let is_unused =
            |voter: &&u64| **voter >= first_spare_id && self.replaced.iter().all(|pair| pair.new != **voter);
        let unused: Vec<u64> = voters.iter().filter(is_unused).copied().collect();
        match unused.first() {
            // With an odd number of voters, the cluster has grown.
            Some(new) if has_begun || voters.len().is_multiple_of(2) => {
                self.replaced.push(Replacement { old: id, new: *new });
                self.spare = if unused.len() > 1 { spare } else { None };
            }
            Some(_) | None => self.missing.push(id),
        }
    }

    /// Records that a learner gets a vote beside `voters`. A new server replaces the voter that it demotes, or else the one that is missing
    /// longest. Otherwise it becomes a spare.
    pub fn record_promotion(&mut self, promotion: Promotion, voters: &[u64], now_ms: u64) {
        let Promotion { id, demotes } = promotion;
        // A server that returns only takes its own place.
        let is_returning = self.is_missing(id) || self.replaced.iter().any(|pair| pair.new == id || pair.old == id);
        self.forget(id);
        if is_returning {
            if let Some(silent) = demotes {
                self.record_demotion(silent, voters, now_ms);
            }
            return;
        }
        // While the servers are replaced one after the other, the cluster keeps the one that it has too many.
        let mut first_spare_id = self.spare.filter(|spare| now_ms < spare.until_ms).map(|spare| spare.id);
        match demotes.or_else(|| self.missing.first().copied()) {
            Some(old) => {
                self.forget(old);
                self.replaced.push(Replacement { old, new: id });
            }
            None if voters.len() >= 3 => first_spare_id = Some(first_spare_id.map_or(id, |first| first.min(id))),
            None => {}
        }
        self.spare = first_spare_id.map(|id| Spare { id, until_ms: now_ms + SPARE_LIFETIME_MS });
    }

    fn forget(&mut self, id: u64) {
        self.missing.retain(|missing| *missing != id);
        self.replaced.retain(|replacement| replacement.old != id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Applies changes to a cluster with this many voters, and returns the ids that count as replaced. `+4` promotes, `-1` demotes, `+4-1`
    /// does both at once, and `later` lets an hour pass.
    fn replaced_after(voter_count: u64, changes: &str) -> Vec<u64> {
        let mut voters: Vec<u64> = (1..=voter_count).collect();
        let mut record = ReplacedServers::default();
        let mut now_ms = 0;
        for change in changes.split(' ') {
            if change == "later" {
                now_ms += SPARE_LIFETIME_MS;
                continue;
            }
            let (promoted, demoted) = change.split_once('-').unwrap_or((change, ""));
            let demotes = demoted.parse().ok();
            let promoted = promoted.parse().ok();
            match promoted {
                Some(id) => record.record_promotion(Promotion { id, demotes }, &voters, now_ms),
                None => record.record_demotion(demotes.unwrap(), &voters, now_ms),
            }
            voters.retain(|voter| Some(*voter) != demotes);
            voters.extend(promoted);
        }
        (1..10).filter(|id| record.is_replaced(*id)).collect()
    }

    #[test]
    fn a_silent_server_counts_as_replaced_only_if_a_new_one_has_come_for_it() {
        let table: [(&str, u64, &str, &[u64]); 18] = [
            ("each is stopped first", 3, "+4-1 +5-2 +6-3", &[1, 2, 3]),
            ("each is added first", 3, "+4 +5-1 +6-2 -3", &[1, 2, 3]),
            ("the same, slowly", 3, "+4 -1 +5 -2 +6 -3", &[1, 2, 3]),
            ("all are added first", 3, "+4 +5 +6 -1 -2 -3", &[1, 2, 3]),
            ("a cluster grows to five, and then two fail", 3, "+4 +5 -1 -2", &[]),
            ("one is replaced, the cluster grows to five, and one fails", 3, "+4 -1 +5 +6 -2", &[1]),
            ("a new cluster of four loses one", 1, "+2 +3 +4 -2 -1", &[2]),
            ("one of five fails", 5, "-1", &[]),
            ("two of five fail, and one new server comes", 5, "-1 -2 +6", &[1]),
            ("two of five fail, and one returns", 5, "-1 -2 +2", &[]),
            ("one returns when another one has failed", 5, "-1 +1-2", &[]),
            ("a cluster grows to five, and then one fails", 3, "+4 +5 -1", &[]),
            ("four are intended", 3, "+4 later -1", &[]),
            ("four are intended, and one was replaced", 3, "+4 later +5-1 -2", &[1]),
            ("the new server fails", 3, "+4 -4", &[]),
            ("the old server was only rebooting", 3, "+4-1 +1", &[]),
            ("the old server returns, and then the new one fails", 3, "+4-1 +1 -4", &[]),
            ("the new server fails, and then the old one returns", 3, "+4-1 +1-4", &[]),
        ];
        for (case, voter_count, changes, expected) in table {
            assert_eq!(replaced_after(voter_count, changes), expected, "{case}");
        }
    }

    #[test]
    fn a_repeated_promotion_replaces_no_second_server() {
        let mut record = ReplacedServers { missing: vec![1, 2], ..ReplacedServers::default() };
        for _ in 0..2 {
            record.record_promotion(Promotion { id: 6, demotes: None }, &[3, 4, 5], 0);
        }
        assert_eq!(encode_versioned(FORMAT_VERSION, &record), [1, 1, 2, 1, 1, 6, 0]);
    }
}
