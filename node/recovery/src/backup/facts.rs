//! The part of a cluster's state that decides whether, and where, a node may continue from it.

use std::{fmt::Display, io};

use bytes::Bytes;
use forebay_cluster::join::inquiry::InquiryKey;
use forebay_meta::{
    State,
    backup::{StoreRestoreError, facts_of},
    state::RecoveryRecord,
};
use forebay_proto::limits::IO_MAX;
use serde::{Deserialize, Serialize};

use super::{
    RecoveryKey,
    folder::Folder,
    format::{Decryptor, FormatError},
};

/// The facts are the first rows of a backup, and end within this many bytes.
const HEAD_MAX: usize = 64 << 20;
pub(crate) const KEY_REMEDY: &str =
    "Give the node that cluster's recovery key, or if it has none its current join token";

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Facts {
    epoch: u32,
    /// The metadata store's time, which a restore preserves.
    now_ms: u64,
    /// `None` in the state of a release before 0.3.0.
    pub(crate) record: Option<RecoveryRecord>,
    pub(crate) inquiry_key: Option<InquiryKey>,
}

/// A boot epoch and a metadata store time. They order the states of a cluster without a wall clock, since every restore
/// skips boot epochs.
pub(crate) type Age = (u32, u64);

pub(crate) fn token_digest(token: &[u8]) -> [u8; 32] {
    let digest = ring::digest::digest(&ring::digest::SHA256, &[b"forebay join token ", token].concat());
    digest.as_ref().try_into().expect("SHA-256 has 32 bytes")
}

impl Facts {
    pub(crate) fn of(state: &State) -> Self {
        Self {
            epoch: state.epoch,
            now_ms: state.now_ms,
            record: Self::record_of(state),
            inquiry_key: state.identity.as_ref().map(InquiryKey::of),
        }
    }

    pub(crate) fn record_of(state: &State) -> Option<RecoveryRecord> {
        state.has_recovery_record().then(|| state.exports.recovery.clone())
    }

    pub(crate) fn of_chunks(next: impl FnMut() -> io::Result<Option<Bytes>>) -> Result<Self, StoreRestoreError> {
        facts_of(next).map(|state| Self::of(&state))
    }

    /// Reads the beginning of a backup. The inner error says why its content is unusable, and what helps.
    pub(crate) async fn read(folder: &Folder, name: &str, key: &RecoveryKey) -> io::Result<Result<Self, String>> {
        let unusable = |error: &dyn Display| {
            format!(
                "{error}. If a later release wrote it, run that release; otherwise move it aside to use an older one"
            )
        };
        let mut head = Vec::new();
        loop {
            let bytes = folder.read(name, head.len() as u64, IO_MAX).await?;
            head.extend_from_slice(&bytes);
            let facts = match Decryptor::open(&head[..], key) {
                Ok(mut backup) => Self::of_chunks(|| backup.next_chunk().map_err(io::Error::other)),
                Err(FormatError::Key) => {
                    return Ok(Err(format!("this node's recovery key does not decrypt it. {KEY_REMEDY}")));
                }
                Err(error) => return Ok(Err(unusable(&error))),
            };
            if facts.is_ok() || bytes.is_empty() || head.len() >= HEAD_MAX {
                return Ok(facts.map_err(|error| unusable(&error)));
            }
        }
    }

    pub(crate) fn age(&self) -> Age {
        (self.epoch, self.now_ms)
    }

    /// Whether this state is later in both parts of its age, which a state of another Raft group may not be.
    pub(crate) fn is_later_than(&self, other: &Self) -> bool {
        self.epoch >= other.epoch && self.now_ms > other.now_ms
    }

    pub(crate) fn members(&self) -> &[String] {
        self.record.as_ref().map_or(&[], |record| &record.members)
    }

    /// Whether the cluster has had this join token, or has recorded none.
    pub(crate) fn admits(&self, token: &str) -> bool {
        let digest = token_digest(token.as_bytes());
        self.record.as_ref().is_none_or(|record| record.tokens.is_empty() || record.tokens.contains(&digest))
    }
}
