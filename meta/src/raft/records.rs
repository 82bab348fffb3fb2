//! The on-disk format of log entries, votes and the applied position. It is independent of openraft's types, so that a
//! library upgrade does not change it.
//!
//! A record is a version byte, an 8-byte checksum and a body. The checksum also covers the record's key, which detects
//! misplaced records. A record that fails validation is an error and is never replaced by a default.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use openraft::{BasicNode, EntryPayload};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use xxhash_rust::xxh3::Xxh3;

use super::{
    core::Damaged,
    types::{CommandBytes, Entry, LeaderId, LogIdOf, Membership, StoredMembership, Vote, log_id},
};

/// The only record version so far. Any other version is rejected.
const VERSION: u8 = 1;
const HEADER_BYTES: usize = 9;

/// A type with a stable serialised representation.
pub(super) trait Record: Sized {
    type Repr: Serialize + DeserializeOwned;

    fn to_repr(&self) -> Self::Repr;

    fn from_repr(repr: Self::Repr) -> Result<Self, Damaged>;
}

/// Encodes `value` as a record to be stored under `key`.
pub(super) fn encode<R: Record>(key: &[u8], value: &R) -> Vec<u8> {
    let mut bytes = vec![0; HEADER_BYTES];
    bytes[0] = VERSION;
    let mut bytes =
        postcard::to_extend(&value.to_repr(), bytes).expect("encoding our own types into a Vec cannot fail");
    let sum = checksum(key, VERSION, &bytes[HEADER_BYTES..]);
    bytes[1..HEADER_BYTES].copy_from_slice(&sum.to_le_bytes());
    bytes
}

/// Validates and decodes the record stored under `key`.
pub(super) fn decode<R: Record>(key: &[u8], record: &[u8]) -> Result<R, Damaged> {
    let (header, body) =
        record.split_at_checked(HEADER_BYTES).ok_or_else(|| Damaged::new("a record is shorter than its header"))?;
    let (version, sum) = (header[0], u64::from_le_bytes(header[1..].try_into().expect("eight of nine bytes")));
    if sum != checksum(key, version, body) {
        return Err(Damaged::new("the checksum of a record does not match"));
    }
    if version != VERSION {
        return Err(Damaged::new(format!("a record has version {version}; this release reads version {VERSION}")));
    }
    let (repr, rest) = postcard::take_from_bytes(body).map_err(|error| Damaged::new(error.to_string()))?;
    if !rest.is_empty() {
        return Err(Damaged::new("a record has trailing bytes"));
    }
    R::from_repr(repr)
}

fn checksum(key: &[u8], version: u8, body: &[u8]) -> u64 {
    let mut hash = Xxh3::new();
    hash.update(key);
    hash.update(&[version]);
    hash.update(body);
    hash.digest()
}

#[derive(Serialize, Deserialize)]
pub(super) struct LogIdRepr {
    term: u64,
    node: u64,
    index: u64,
}

impl Record for LogIdOf {
    type Repr = LogIdRepr;

    fn to_repr(&self) -> LogIdRepr {
        LogIdRepr { term: self.leader_id.term, node: self.leader_id.node_id, index: self.index }
    }

    fn from_repr(repr: LogIdRepr) -> Result<Self, Damaged> {
        Ok(log_id(repr.term, repr.node, repr.index))
    }
}

#[derive(Serialize, Deserialize)]
pub(super) struct VoteRepr {
    term: u64,
    node: u64,
    committed: bool,
}

impl Record for Vote {
    type Repr = VoteRepr;

    fn to_repr(&self) -> VoteRepr {
        VoteRepr { term: self.leader_id.term, node: self.leader_id.node_id, committed: self.committed }
    }

    fn from_repr(repr: VoteRepr) -> Result<Self, Damaged> {
        Ok(Self { leader_id: LeaderId { term: repr.term, node_id: repr.node }, committed: repr.committed })
    }
}

#[derive(Serialize, Deserialize)]
pub(super) struct MembershipRepr {
    /// One set of voters, or two during joint consensus.
    voters: Vec<BTreeSet<u64>>,
    /// Every member, voter or learner, and its address.
    members: BTreeMap<u64, String>,
}

impl Record for Membership {
    type Repr = MembershipRepr;

    fn to_repr(&self) -> MembershipRepr {
        MembershipRepr {
            voters: self.get_joint_config().clone(),
            members: self.nodes().map(|(&id, node)| (id, node.addr.clone())).collect(),
        }
    }

    fn from_repr(repr: MembershipRepr) -> Result<Self, Damaged> {
        if repr.voters.is_empty() && repr.members.is_empty() {
            // The membership is empty before initialisation, which `new` would reject.
            return Ok(Self::default());
        }
        let members: BTreeMap<_, _> = repr.members.into_iter().map(|(id, addr)| (id, BasicNode { addr })).collect();
        Self::new(repr.voters, members).map_err(|error| Damaged::new(format!("invalid membership: {error}")))
    }
}

#[derive(Serialize, Deserialize)]
pub(super) enum PayloadRepr {
    Blank,
    Command(Bytes),
    Membership(MembershipRepr),
}

#[derive(Serialize, Deserialize)]
pub(super) struct EntryRepr {
    id: LogIdRepr,
    payload: PayloadRepr,
}

impl Record for Entry {
    type Repr = EntryRepr;

    fn to_repr(&self) -> EntryRepr {
        let payload = match &self.payload {
            EntryPayload::Blank => PayloadRepr::Blank,
            EntryPayload::Normal(command) => PayloadRepr::Command(command.0.clone()),
            EntryPayload::Membership(membership) => PayloadRepr::Membership(membership.to_repr()),
        };
        EntryRepr { id: self.log_id.to_repr(), payload }
    }

    fn from_repr(repr: EntryRepr) -> Result<Self, Damaged> {
        let payload = match repr.payload {
            PayloadRepr::Blank => EntryPayload::Blank,
            PayloadRepr::Command(command) => EntryPayload::Normal(CommandBytes(command)),
            PayloadRepr::Membership(membership) => EntryPayload::Membership(Membership::from_repr(membership)?),
        };
        Ok(Self { log_id: LogIdOf::from_repr(repr.id)?, payload })
    }
}

/// The state machine's applied position. It is written in the same batch as the rows.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Applied {
    /// The last entry that was applied.
    pub last: Option<LogIdOf>,
    /// The last membership among the applied entries.
    pub membership: StoredMembership,
}

#[derive(Serialize, Deserialize)]
pub(super) struct AppliedRepr {
    last: Option<LogIdRepr>,
    membership_at: Option<LogIdRepr>,
    membership: MembershipRepr,
}

impl Record for Applied {
    type Repr = AppliedRepr;

    fn to_repr(&self) -> AppliedRepr {
        AppliedRepr {
            last: self.last.as_ref().map(Record::to_repr),
            membership_at: self.membership.log_id().as_ref().map(Record::to_repr),
            membership: self.membership.membership().to_repr(),
        }
    }

    fn from_repr(repr: AppliedRepr) -> Result<Self, Damaged> {
        let at = repr.membership_at.map(LogIdOf::from_repr).transpose()?;
        Ok(Self {
            last: repr.last.map(LogIdOf::from_repr).transpose()?,
            membership: StoredMembership::new(at, Membership::from_repr(repr.membership)?),
        })
    }
}

/// The ID of the node that a log belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Owner(pub u64);

impl Record for Owner {
    type Repr = u64;

    fn to_repr(&self) -> u64 {
        self.0
    }

    fn from_repr(repr: u64) -> Result<Self, Damaged> {
        Ok(Self(repr))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::{golden, log_disk::entry_key};

    fn membership() -> Membership {
        let node = |addr: &str| BasicNode { addr: addr.into() };
        let members = BTreeMap::from([(1, node("10.0.0.1:7000")), (2, node("b:1")), (9, node(""))]);
        Membership::new(vec![BTreeSet::from([1]), BTreeSet::from([1, 2])], members).expect("voters are members")
    }

    fn entries() -> Vec<Entry> {
        let command = CommandBytes(Bytes::from_static(b"\x01a command"));
        vec![
            Entry { log_id: log_id(1, 1, 0), payload: EntryPayload::Membership(membership()) },
            Entry { log_id: log_id(3, 2, 1), payload: EntryPayload::Blank },
            Entry { log_id: log_id(3, 2, 300), payload: EntryPayload::Normal(command) },
        ]
    }

    #[test]
    fn entry_encoding_is_stable() {
        let mut bytes = Vec::new();
        for entry in entries() {
            let record = encode(&entry_key(entry.log_id.index), &entry);
            bytes.extend_from_slice(&(record.len() as u32).to_le_bytes());
            bytes.extend_from_slice(&record);
        }
        let golden = golden("raft-entries.bin", &bytes);
        let (mut rest, mut read) = (golden.as_slice(), Vec::new());
        for entry in entries() {
            let (length, tail) = rest.split_first_chunk::<4>().expect("a length");
            let (record, tail) = tail.split_at(u32::from_le_bytes(*length) as usize);
            read.push(decode::<Entry>(&entry_key(entry.log_id.index), record).expect("existing records stay readable"));
            rest = tail;
        }
        assert_eq!(read, entries());
    }

    #[test]
    fn vote_and_applied_state_encodings_are_stable() {
        let vote = Vote { leader_id: LeaderId { term: 700, node_id: 3 }, committed: true };
        let golden_vote = golden("raft-vote.bin", &encode(b"vote", &vote));
        assert_eq!(decode::<Vote>(b"vote", &golden_vote), Ok(vote));
        let applied = Applied {
            last: Some(log_id(3, 2, 300)),
            membership: StoredMembership::new(Some(log_id(1, 1, 0)), membership()),
        };
        for (name, applied) in [("raft-applied.bin", applied), ("raft-applied-nothing.bin", Applied::default())] {
            let golden = golden(name, &encode(b"applied", &applied));
            assert_eq!(decode::<Applied>(b"applied", &golden), Ok(applied));
        }
    }

    #[test]
    fn corrupt_truncated_and_misplaced_records_are_rejected() {
        for entry in entries() {
            let key = entry_key(entry.log_id.index);
            let record = encode(&key, &entry);
            for at in 0..record.len() {
                for bit in 0..8 {
                    let mut altered = record.clone();
                    altered[at] ^= 1 << bit;
                    decode::<Entry>(&key, &altered).expect_err("a flipped bit");
                }
                decode::<Entry>(&key, &record[..at]).expect_err("cut short");
            }
            decode::<Entry>(&entry_key(entry.log_id.index + 1), &record).expect_err("stored under the wrong key");
            assert_eq!(decode::<Entry>(&key, &record), Ok(entry));
        }
    }
}
