//! The protocol between nodes, version 1.
//!
//! A connection is TCP, then TLS with certificates on both sides (or neither, where encryption is switched off), then
//! frames:
//!
//! ```text
//! frame   = length: u32 LE (of what follows, at most 64 MiB)  kind: u8  id: varint  payload
//! ```
//!
//! The client's first frame is `Hello`, and the server's first is `Welcome` or `Refused`. These have at most 4 KiB and must
//! arrive within 5 s. The purpose in `Hello` decides what follows. A request is answered by a `Response` or `Failed` frame with its id.
//!
//! | purpose  | requests                                 | order                                                      |
//! |----------|------------------------------------------|------------------------------------------------------------|
//! | append   | `Append`                                 | one at a time                                              |
//! | vote     | `Vote`, `PreVote`, `TransferLeader`      | one at a time                                              |
//! | snapshot | `SnapshotBegin`, `SnapshotData`…, `SnapshotEnd` | one transfer at a time; `Working` while it installs |
//! | forward  | `Forward`                                | any number at once, answers in any order                   |
//! | join     | `Join`                                   | one at a time; the only purpose of a node without a cluster |
//!
//! An unknown kind ends the connection. Payloads start with a version of their own (see `codec`).
//!
//! A client without a certificate requests the TLS protocol (ALPN) `konsul-join/1`. Such a connection carries one frame
//! `Enrol`, answered by one `Response`, and nothing else. On other connections `Enrol` is an unexpected kind.

use super::greeting::Greeting;
use konsul_state::{DecodeError, Reader, Writer};
use std::time::Duration;

/// Oldest protocol version that this node supports.
pub(super) const VERSION_MIN: u8 = 1;
/// Newest protocol version that this node supports.
pub(super) const VERSION_MAX: u8 = 1;
/// First bytes of a `Hello`.
pub(super) const MAGIC: [u8; 4] = *b"KNSL";
/// Longest frame: the value of its length field.
pub const FRAME_BYTES_MAX: usize = 64 << 20;
/// Longest frame before the handshake is done. It bounds the memory that an unknown client can use.
pub(super) const HANDSHAKE_BYTES_MAX: usize = 4 << 10;
/// Time for TLS and the handshake together.
pub(super) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Bytes of snapshot in one frame.
pub(super) const SNAPSHOT_CHUNK_BYTES: u64 = 1 << 20;

/// The kind of a frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FrameKind {
    Hello,
    Welcome,
    Refused,
    Append,
    Vote,
    PreVote,
    TransferLeader,
    Forward,
    Join,
    /// The only request of a node without a certificate.
    Enrol,
    SnapshotBegin,
    SnapshotData,
    SnapshotEnd,
    /// The response to the request with the same id.
    Response,
    /// The request with the same id failed. The payload is a message for operators.
    Failed,
    /// The request with the same id is still in progress.
    Working,
}

impl FrameKind {
    pub(super) fn to_byte(self) -> u8 {
        match self {
            FrameKind::Hello => 0x01,
            FrameKind::Welcome => 0x02,
            FrameKind::Refused => 0x03,
            FrameKind::Append => 0x10,
            FrameKind::Vote => 0x11,
            FrameKind::PreVote => 0x12,
            FrameKind::TransferLeader => 0x13,
            FrameKind::Forward => 0x14,
            FrameKind::Join => 0x15,
            FrameKind::Enrol => 0x16,
            FrameKind::SnapshotBegin => 0x18,
            FrameKind::SnapshotData => 0x19,
            FrameKind::SnapshotEnd => 0x1a,
            FrameKind::Response => 0x80,
            FrameKind::Failed => 0x81,
            FrameKind::Working => 0x82,
        }
    }

    pub(super) fn from_byte(byte: u8) -> Option<FrameKind> {
        Some(match byte {
            0x01 => FrameKind::Hello,
            0x02 => FrameKind::Welcome,
            0x03 => FrameKind::Refused,
            0x10 => FrameKind::Append,
            0x11 => FrameKind::Vote,
            0x12 => FrameKind::PreVote,
            0x13 => FrameKind::TransferLeader,
            0x14 => FrameKind::Forward,
            0x15 => FrameKind::Join,
            0x16 => FrameKind::Enrol,
            0x18 => FrameKind::SnapshotBegin,
            0x19 => FrameKind::SnapshotData,
            0x1a => FrameKind::SnapshotEnd,
            0x80 => FrameKind::Response,
            0x81 => FrameKind::Failed,
            0x82 => FrameKind::Working,
            _ => return None,
        })
    }
}

/// The purpose of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum ConnectionPurpose {
    Append,
    Vote,
    Snapshot,
    Forward,
    Join,
}

impl ConnectionPurpose {
    /// Returns the name used in logs.
    pub fn as_str(self) -> &'static str {
        match self {
            ConnectionPurpose::Append => "append",
            ConnectionPurpose::Vote => "vote",
            ConnectionPurpose::Snapshot => "snapshot",
            ConnectionPurpose::Forward => "forward",
            ConnectionPurpose::Join => "join",
        }
    }

    fn to_byte(self) -> u8 {
        match self {
            ConnectionPurpose::Append => 1,
            ConnectionPurpose::Vote => 2,
            ConnectionPurpose::Snapshot => 3,
            ConnectionPurpose::Forward => 4,
            ConnectionPurpose::Join => 5,
        }
    }

    fn from_byte(byte: u8) -> Result<ConnectionPurpose, DecodeError> {
        Ok(match byte {
            1 => ConnectionPurpose::Append,
            2 => ConnectionPurpose::Vote,
            3 => ConnectionPurpose::Snapshot,
            4 => ConnectionPurpose::Forward,
            5 => ConnectionPurpose::Join,
            found => {
                return Err(DecodeError::Unknown { what: "purpose", found: u64::from(found), known_max: 5 });
            }
        })
    }
}

/// The reason why a handshake was refused, as a code for programs. The text beside it is for operators.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RefusedCode {
    /// The nodes have no protocol version in common.
    NoCommonVersion,
    /// The nodes belong to different clusters.
    WrongCluster,
    /// The node at this address has another id than expected.
    WrongNodeId,
    /// The name does not match: the certificate, the membership or the address belongs to another node.
    WrongName,
    /// The node connected to itself, or both nodes have the same name or id.
    SameIdentity,
    /// The server is not in a cluster yet.
    ServerNotMember,
    /// The message cannot be decoded.
    Malformed,
    /// The cluster was recovered without the client, whose epoch is older.
    ClientEpochOutdated,
    /// This node id was removed from the cluster for good.
    NodeIdRetired,
    /// The server itself has an older epoch than the client.
    ServerEpochOutdated,
    /// The two nodes continue the cluster after different take-overs. Neither is the newer one, so neither stops.
    ConflictingEpochs,
    /// A code from a newer version.
    Other(u8),
}

impl RefusedCode {
    fn to_byte(self) -> u8 {
        match self {
            RefusedCode::NoCommonVersion => 1,
            RefusedCode::WrongCluster => 2,
            RefusedCode::WrongNodeId => 3,
            RefusedCode::WrongName => 4,
            RefusedCode::SameIdentity => 5,
            RefusedCode::ServerNotMember => 6,
            RefusedCode::Malformed => 7,
            RefusedCode::ClientEpochOutdated => 8,
            RefusedCode::NodeIdRetired => 9,
            RefusedCode::ServerEpochOutdated => 10,
            RefusedCode::ConflictingEpochs => 11,
            RefusedCode::Other(byte) => byte,
        }
    }

    fn from_byte(byte: u8) -> RefusedCode {
        match byte {
            1 => RefusedCode::NoCommonVersion,
            2 => RefusedCode::WrongCluster,
            3 => RefusedCode::WrongNodeId,
            4 => RefusedCode::WrongName,
            5 => RefusedCode::SameIdentity,
            6 => RefusedCode::ServerNotMember,
            7 => RefusedCode::Malformed,
            8 => RefusedCode::ClientEpochOutdated,
            9 => RefusedCode::NodeIdRetired,
            10 => RefusedCode::ServerEpochOutdated,
            11 => RefusedCode::ConflictingEpochs,
            other => RefusedCode::Other(other),
        }
    }
}

/// The client's first message, with its identity.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Hello {
    pub(super) version_min: u8,
    pub(super) version_max: u8,
    pub(super) purpose: ConnectionPurpose,
    /// Cluster id; zero if the client is not a member yet, which only `Join` allows.
    pub(super) cluster_id: [u8; 16],
    pub(super) node_id: u64,
    pub(super) name: String,
    /// The node that the client expects; zero accepts any.
    pub(super) expected_node_id: u64,
    /// How often the cluster was recovered by force, as far as this node knows.
    pub(super) epoch: u32,
    pub(super) greeting: Greeting,
}

impl Hello {
    pub(super) fn encode(&self, out: &mut Writer) {
        out.raw(&MAGIC);
        out.u8(self.version_min);
        out.u8(self.version_max);
        out.u8(self.purpose.to_byte());
        out.raw(&self.cluster_id);
        out.u64(self.node_id);
        out.str(&self.name);
        out.u64(self.expected_node_id);
        out.u64(u64::from(self.epoch));
        self.greeting.encode(out);
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Hello, DecodeError> {
        let mut from = Reader::new(bytes);
        if from.array("magic")? != MAGIC {
            return Err(DecodeError::Invalid { what: "magic" });
        }
        Ok(Hello {
            version_min: from.u8("oldest version")?,
            version_max: from.u8("newest version")?,
            purpose: ConnectionPurpose::from_byte(from.u8("purpose")?)?,
            cluster_id: from.array("cluster id")?,
            node_id: from.u64("node id")?,
            name: from.str("node name")?.to_owned(),
            expected_node_id: from.u64("expected node id")?,
            epoch: from.u32("epoch")?,
            greeting: Greeting::decode(&mut from)?,
        })
    }

    /// Returns the newest version that both sides support.
    pub(super) fn common_version(&self) -> Option<u8> {
        let version = self.version_max.min(VERSION_MAX);
        (version >= self.version_min.max(VERSION_MIN)).then_some(version)
    }
}

/// The server's first message, with its identity.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Welcome {
    pub(super) version: u8,
    pub(super) cluster_id: [u8; 16],
    pub(super) node_id: u64,
    pub(super) name: String,
    pub(super) epoch: u32,
    pub(super) greeting: Greeting,
}

impl Welcome {
    pub(super) fn encode(&self, out: &mut Writer) {
        out.u8(self.version);
        out.raw(&self.cluster_id);
        out.u64(self.node_id);
        out.str(&self.name);
        out.u64(u64::from(self.epoch));
        self.greeting.encode(out);
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Welcome, DecodeError> {
        let mut from = Reader::new(bytes);
        Ok(Welcome {
            version: from.u8("version")?,
            cluster_id: from.array("cluster id")?,
            node_id: from.u64("node id")?,
            name: from.str("node name")?.to_owned(),
            epoch: from.u32("epoch")?,
            greeting: Greeting::decode(&mut from)?,
        })
    }
}

/// The server's refusal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct HandshakeRefusal {
    pub(super) code: RefusedCode,
    pub(super) text: String,
}

impl HandshakeRefusal {
    pub(super) fn encode(&self, out: &mut Writer) {
        out.u8(self.code.to_byte());
        out.str(&self.text);
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<HandshakeRefusal, DecodeError> {
        let mut from = Reader::new(bytes);
        Ok(HandshakeRefusal { code: RefusedCode::from_byte(from.u8("code")?), text: from.str("text")?.to_owned() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn frame_kinds_have_unique_bytes_and_round_trip() {
        let known: Vec<FrameKind> = (0..=u8::MAX).filter_map(FrameKind::from_byte).collect();
        assert_eq!(known.len(), 16);
        known.iter().for_each(|kind| assert_eq!(FrameKind::from_byte(kind.to_byte()), Some(*kind)));
    }

    #[test]
    fn negotiation_picks_the_newest_common_version_or_fails() {
        let hello = |version_min, version_max| Hello {
            version_min,
            version_max,
            purpose: ConnectionPurpose::Join,
            cluster_id: [0; 16],
            node_id: 0,
            name: String::new(),
            expected_node_id: 0,
            epoch: 0,
            greeting: Greeting::default(),
        };
        assert_eq!(hello(1, 1).common_version(), Some(1));
        assert_eq!(hello(1, 9).common_version(), Some(1));
        assert_eq!(hello(2, 9).common_version(), None);
        assert_eq!(hello(0, 0).common_version(), None);
    }

    #[test]
    fn mangled_handshakes_are_refused_without_a_panic() {
        let mut hello = b"KNSL\x01\x01\x04".to_vec();
        hello.extend_from_slice(&[7; 16]);
        hello.extend_from_slice(b"\x02\x04beta\x01\x03");
        let welcome = [&[1], [7; 16].as_slice(), b"\x01\x05alpha\x03"].concat();
        crate::mangled::fuzz(&[hello, welcome], |bytes| {
            let _ = (Hello::decode(bytes), Welcome::decode(bytes), HandshakeRefusal::decode(bytes));
        });
    }

    proptest! {
        #[test]
        fn handshake_messages_survive_the_wire(
            purpose in 1..=5u8, cluster_id: [u8; 16], node_id: u64, name in ".{0,40}", code: u8, version: u8, epoch: u32,
        ) {
            let purpose = ConnectionPurpose::from_byte(purpose).unwrap();
            let hello = Hello {
                version_min: version, version_max: 9, purpose, cluster_id, node_id, name: name.clone(), expected_node_id: 7,
                epoch, greeting: Greeting::default(),
            };
            let mut out = Writer::new();
            hello.encode(&mut out);
            prop_assert_eq!(Hello::decode(&out.into_vec()).unwrap(), hello);
            let greeting = Greeting::default();
            let welcome = Welcome { version, cluster_id, node_id, name: name.clone(), epoch, greeting };
            let mut out = Writer::new();
            welcome.encode(&mut out);
            prop_assert_eq!(Welcome::decode(&out.into_vec()).unwrap(), welcome);
            let refused = HandshakeRefusal { code: RefusedCode::from_byte(code), text: name };
            let mut out = Writer::new();
            refused.encode(&mut out);
            prop_assert_eq!(HandshakeRefusal::decode(&out.into_vec()).unwrap(), refused);
        }

        #[test]
        fn random_bytes_are_an_error_never_a_panic(bytes: Vec<u8>) {
            let _ = (Hello::decode(&bytes), Welcome::decode(&bytes), HandshakeRefusal::decode(&bytes));
        }
    }
}
