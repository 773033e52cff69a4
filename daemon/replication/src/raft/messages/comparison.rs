//! The reports of members about their states and programs, and the messages with the result of a comparison of states.

use super::local_fault::{LocalFaultsBySubject, put_local_faults, read_local_faults};
use super::progress::Progress;
use crate::storage::IndexedDigest;
use konsul_api::time::millis;
use konsul_state::{DecodeError, Digest, Index, Reader, Writer};
use std::time::Duration;

/// The report of a member about itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberReport {
    /// The version of its binary.
    pub binary_version: String,
    /// The oldest and the newest cluster version that its binary supports.
    pub supported_versions: (u32, u32),
    /// The digest at the newest check point that it applied since its start.
    pub digest: Option<IndexedDigest>,
    pub fence: FenceStatus,
    /// Whether its disk has space for more data.
    pub has_space: bool,
    pub disk_speed: DiskSpeed,
    pub progress: Progress,
    pub local_faults: LocalFaultsBySubject,
}

/// The report of a member about the speed of its disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DiskSpeed {
    /// The duration of the slowest recent write, including the one in progress.
    pub slowest_recent_write: Duration,
    /// The duration of the slowest write in the last two seconds.
    pub slowest_write_last_2s: Duration,
    /// The description of the write that waits, if the disk is stalled.
    pub stall_description: Option<String>,
}

/// Whether a member's state is the same as that of the other members.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FenceStatus {
    /// It is the same, as far as is known.
    Unfenced,
    /// It differs, so the node is fenced.
    Fenced,
    /// The node is fenced and was restarted since. It asks whether it still has to be fenced.
    WantsRecheck,
}

/// The digest that a majority of the voters holds at a check point.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::raft) struct MajorityDigest {
    pub(in crate::raft) check_point: IndexedDigest,
    /// The number of voters that hold this digest.
    pub(in crate::raft) agreeing_voters: u64,
    /// The number of all voters.
    pub(in crate::raft) voter_count: u64,
}

/// The result of a comparison.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ComparisonResult {
    /// The log index of the check point.
    pub index: Index,
    /// Milliseconds since 1970.
    pub at_ms: u64,
    /// The digest that a majority of the voters holds; `None` if no digest has a majority.
    pub majority_digest: Option<Digest>,
    pub members: Vec<MemberDigest>,
}

/// The reason why the states were not compared.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::raft) struct NotComparedReason(pub(in crate::raft) String);

/// The result of a comparison for one member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberDigest {
    pub id: u64,
    pub name: String,
    pub is_voter: bool,
    /// The digest of its state, or the reason why it is unknown.
    pub digest: Result<Digest, String>,
    /// Whether it is fenced after this comparison.
    pub is_fenced: bool,
}

fn put_digest(out: &mut Writer, taken: &IndexedDigest) {
    out.u64(taken.index.get());
    out.raw(&taken.digest.0);
}

fn read_digest(from: &mut Reader<'_>) -> Result<IndexedDigest, DecodeError> {
    Ok(IndexedDigest { index: Index::new(from.u64("check point")?), digest: Digest(from.array("digest")?) })
}

fn read_optional<T>(
    from: &mut Reader<'_>,
    what: &'static str,
    read: impl FnOnce(&mut Reader<'_>) -> Result<T, DecodeError>,
) -> Result<Option<T>, DecodeError> {
    from.bool(what)?.then(|| read(from)).transpose()
}

impl FenceStatus {
    fn to_byte(self) -> u8 {
        match self {
            FenceStatus::Unfenced => 0,
            FenceStatus::Fenced => 1,
            FenceStatus::WantsRecheck => 2,
        }
    }

    fn from_byte(byte: u8) -> Result<FenceStatus, DecodeError> {
        Ok(match byte {
            0 => FenceStatus::Unfenced,
            1 => FenceStatus::Fenced,
            2 => FenceStatus::WantsRecheck,
            found => return Err(DecodeError::Unknown { what: "soundness", found: found.into(), known_max: 2 }),
        })
    }

    pub fn is_fenced(self) -> bool {
        match self {
            FenceStatus::Unfenced => false,
            FenceStatus::Fenced | FenceStatus::WantsRecheck => true,
        }
    }
}

impl MemberReport {
    pub(super) fn put(&self, out: &mut Writer) {
        out.str(&self.binary_version);
        out.u64(u64::from(self.supported_versions.0));
        out.u64(u64::from(self.supported_versions.1));
        out.bool(self.digest.is_some());
        if let Some(digest) = &self.digest {
            put_digest(out, digest);
        }
        out.u8(self.fence.to_byte());
        out.bool(self.has_space);
        self.disk_speed.put(out);
        self.progress.put(out);
        put_local_faults(out, &self.local_faults);
    }

    /// Reads the known fields. Any further fields belong to a newer version and are ignored.
    pub(super) fn read(from: &mut Reader<'_>) -> Result<MemberReport, DecodeError> {
        let mut report = MemberReport {
            binary_version: from.str("binary version")?.to_owned(),
            supported_versions: (from.u32("oldest cluster version")?, from.u32("newest cluster version")?),
            digest: read_optional(from, "digest", read_digest)?,
            fence: FenceStatus::from_byte(from.u8("soundness")?)?,
            has_space: from.bool("free disk space")?,
            disk_speed: DiskSpeed::read(from)?,
            progress: Progress::read(from)?,
            local_faults: read_local_faults(from)?,
        };
        report.progress.is_blocked_locally = report.local_faults.values().any(|fault| fault.prevents_serving);
        Ok(report)
    }
}

impl DiskSpeed {
    fn put(&self, out: &mut Writer) {
        out.u64(millis(self.slowest_recent_write));
        out.u64(millis(self.slowest_write_last_2s));
        out.bool(self.stall_description.is_some());
        if let Some(stall) = &self.stall_description {
            out.str(stall);
        }
    }

    fn read(from: &mut Reader<'_>) -> Result<DiskSpeed, DecodeError> {
        Ok(DiskSpeed {
            slowest_recent_write: Duration::from_millis(from.u64("slowest write")?),
            slowest_write_last_2s: Duration::from_millis(from.u64("slowest write now")?),
            stall_description: read_optional(from, "stall", |from| from.str("stall").map(str::to_owned))?,
        })
    }
}

impl MajorityDigest {
    pub(super) fn put(&self, out: &mut Writer) {
        put_digest(out, &self.check_point);
        out.u64(self.agreeing_voters);
        out.u64(self.voter_count);
    }

    pub(super) fn read(from: &mut Reader<'_>) -> Result<MajorityDigest, DecodeError> {
        Ok(MajorityDigest {
            check_point: read_digest(from)?,
            agreeing_voters: from.u64("voters that agree")?,
            voter_count: from.u64("voters")?,
        })
    }
}

impl ComparisonResult {
    /// Whether two members hold different states.
    pub fn states_differ(&self) -> bool {
        let mut digests = self.members.iter().filter_map(|member| member.digest.as_ref().ok());
        let first = digests.next();
        digests.any(|digest| Some(digest) != first)
    }

    /// Returns the members whose state differs from that of the majority.
    pub fn deviating_members(&self) -> impl Iterator<Item = &MemberDigest> {
        let agreed = self.majority_digest;
        self.members.iter().filter(move |member| match (&member.digest, agreed) {
            (Ok(digest), Some(agreed)) => *digest != agreed,
            (Ok(_) | Err(_), _) => false,
        })
    }

    pub(super) fn put(&self, out: &mut Writer) {
        out.u64(self.index.get());
        out.u64(self.at_ms);
        out.bool(self.majority_digest.is_some());
        if let Some(digest) = &self.majority_digest {
            out.raw(&digest.0);
        }
        out.usize(self.members.len());
        for member in &self.members {
            out.u64(member.id);
            out.str(&member.name);
            out.bool(member.is_voter);
            out.bool(member.digest.is_ok());
            match &member.digest {
                Ok(digest) => out.raw(&digest.0),
                Err(why) => out.str(why),
            }
            out.bool(member.is_fenced);
        }
    }

    pub(super) fn read(from: &mut Reader<'_>) -> Result<ComparisonResult, DecodeError> {
        Ok(ComparisonResult {
            index: Index::new(from.u64("check point")?),
            at_ms: from.u64("time")?,
            majority_digest: read_optional(from, "agreement", |from| from.array("digest").map(Digest))?,
            members: from.list("members", read_member_digest)?,
        })
    }
}

fn read_member_digest(from: &mut Reader<'_>) -> Result<MemberDigest, DecodeError> {
    let id = from.u64("node id")?;
    let name = from.str("node name")?.to_owned();
    let is_voter = from.bool("voter")?;
    let digest = match from.bool("digest known")? {
        true => Ok(Digest(from.array("digest")?)),
        false => Err(from.str("reason")?.to_owned()),
    };
    Ok(MemberDigest { id, name, is_voter, digest, is_fenced: from.bool("fenced")? })
}
