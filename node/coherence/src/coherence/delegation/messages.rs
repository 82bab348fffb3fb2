//! The peer messages of the delegation registry. The order of variants and fields is part of the wire format.

use std::time::Duration;

use forebay_cluster::{
    control::Topic,
    rpc::{Postcard, Rpc},
};
use forebay_meta::state::FileKey;
use forebay_vfs::delegation::{DelegationRecord, DelegationReturn, RecallStatus, Reserved};
use serde::{Deserialize, Serialize};

use super::table::Cursor;
use crate::coherence::RPC_TIMEOUT;

/// Maximum number of returns or records in one message.
pub(super) const PAGE_MAX: usize = 1_000;
/// Maximum size of a record's opaque part, which gives the home node a filehandle and the user.
const PAYLOAD_MAX: usize = 1_024;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Message {
    /// Registers a delegation under the ring of `epoch`.
    Register {
        epoch: u64,
        record: DelegationRecord,
        reserved: Reserved<u64>,
    },
    /// Hands over records for which the receiver is a replica in the ring of `epoch`.
    Replicate {
        epoch: u64,
        records: Vec<DelegationRecord>,
    },
    Returned(Vec<DelegationReturn>),
    /// Recalls a delegation from a client of the receiver.
    Recall(DelegationRecord),
    /// Asks the receiver, which is mutating the file, whether it has dealt with its own client's delegation.
    ConfirmRecall(DelegationRecord),
    /// Requests the records of a client that the sender is adopting.
    Claim {
        client: u64,
        after: Option<FileKey>,
    },
    /// Requests the records for which the newly started sender is a replica in the ring of `epoch`.
    CatchUp {
        epoch: u64,
        after: Cursor,
    },
    /// Recalls all delegations of a file before a lock, and starts a cooldown.
    RecallAll {
        epoch: u64,
        file: FileKey,
    },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Response {
    Done,
    /// The request cannot be completed now.
    Refused,
    /// The client is not at this node.
    ClientAbsent,
    Records {
        records: Vec<DelegationRecord>,
        /// The responder has lost no records.
        is_complete: bool,
        reserved: Reserved<bool>,
        /// The highest delegation number that the responder has seen. A return by the client may still be in flight.
        number: u64,
    },
    /// Keeps the position of the next variant.
    Retired,
    /// The delegation is registered, and the file has been unchanged for at least this many milliseconds.
    Registered(u64),
}

impl Rpc for Message {
    const TOPIC: Topic = Topic::Kept;
    const TIMEOUT: Duration = RPC_TIMEOUT;
    type Response = Response;
    type RequestEncoding = Postcard;
    type ResponseEncoding = Postcard;
}

impl Response {
    pub(super) fn done(is_done: bool) -> Self {
        if is_done { Self::Done } else { Self::Refused }
    }

    pub(super) fn from_status(status: RecallStatus) -> Self {
        match status {
            RecallStatus::Returned => Self::Done,
            RecallStatus::Asked => Self::Refused,
            RecallStatus::NotHere => Self::ClientAbsent,
        }
    }

    pub(super) fn into_status(self) -> RecallStatus {
        match self {
            Self::Done => RecallStatus::Returned,
            Self::Refused => RecallStatus::Asked,
            _ => RecallStatus::NotHere,
        }
    }
}

impl Message {
    pub(super) fn is_in_bounds(&self) -> bool {
        match self {
            Message::Replicate { records, .. } => {
                records.len() <= PAGE_MAX && records.iter().all(|record| record.what.len() <= PAYLOAD_MAX)
            }
            Message::Register { record, .. } | Message::Recall(record) | Message::ConfirmRecall(record) => {
                record.what.len() <= PAYLOAD_MAX
            }
            Message::Returned(returns) => returns.len() <= PAGE_MAX,
            _ => true,
        }
    }
}

#[cfg(test)]
mod tests {
    use forebay_cluster::codec::encode;

    use super::{super::table::RecordKey, *};

    /// Nodes of two releases exchange these responses during an upgrade.
    #[test]
    fn response_variant_numbers_are_stable() {
        let records =
            Response::Records { records: Vec::new(), is_complete: true, reserved: Reserved::default(), number: 0 };
        let responses = [
            Response::Done,
            Response::Refused,
            Response::ClientAbsent,
            records,
            Response::Retired,
            Response::Registered(0),
        ];
        let at = encode(&()).len();
        assert_eq!(responses.map(|response| encode(&response)[at]), [0, 1, 2, 3, 4, 5]);
    }

    #[test]
    fn cursor_is_encoded_as_client_then_file() {
        let file = FileKey { fsid: 3, fileid: 300 };
        assert_eq!(encode(&RecordKey { client: 7, file }), encode(&(7_u64, file)));
    }
}
