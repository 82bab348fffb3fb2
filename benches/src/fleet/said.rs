//! The simulation's messages, and their sizes in the real encoding.

use std::sync::Arc;

use bytes::Bytes;
use forebay_node::{
    ring::{
        Ask, Grant, Heartbeat, HeartbeatReply, MutationId, Refusal,
        messages::{Answer, AttributeGrant, Found, LookupReply, Message, Question, Validity},
    },
    source::{
        AccessMask, Credentials, FileAttributes, FileKind, ObjectId, SourceFsid, SourceHandle, Time,
        remote::{LookupOptions, LookupTarget},
    },
};
use forebay_proto::cluster::FileKey;

use super::tally::Kind;

/// Typical filehandle length of the Linux NFS server.
const HANDLE: usize = 28;
/// An export's identifier in peer messages.
const EXPORT: &str = "/data nfs://filer.example.com/vol/data";

/// A message between nodes. `operation` identifies the client operation that caused it.
#[derive(Clone, Debug)]
pub enum Said {
    Renew { sent: u64 },
    Renewed { sent: u64, is_held: bool },
    Heartbeat { heartbeat: Heartbeat, sent: u64 },
    HeartbeatReply { reply: HeartbeatReply, sent: u64 },
    Release { epoch: u64 },
    Released { epoch: Option<u64> },
    Look { ask: Ask, operation: u64 },
    Seen { ask: Ask, operation: u64, grant: Grant },
    Hold { file: FileKey, number: u64, epoch: u64, operation: u64 },
    Held { operation: u64, held: Option<MutationId> },
    Done { file: FileKey, held: MutationId, operation: u64 },
    Heard { operation: u64, is_good: bool },
    Recall { file: FileKey, held: MutationId },
    Forgotten { held: MutationId },
}

impl Said {
    pub fn kind(&self) -> Kind {
        match self {
            Self::Renew { .. } | Self::Renewed { .. } => Kind::NodeLease,
            Self::Heartbeat { .. } | Self::HeartbeatReply { .. } => Kind::Heartbeat,
            Self::Release { .. } | Self::Released { .. } => Kind::Release,
            Self::Look { .. } | Self::Seen { .. } => Kind::Question,
            Self::Hold { .. } | Self::Held { .. } | Self::Done { .. } | Self::Heard { .. } => Kind::Hold,
            Self::Recall { .. } | Self::Forgotten { .. } => Kind::Recall,
        }
    }

    /// Returns the encoded size.
    pub fn bytes(&self) -> usize {
        match self {
            // A renewal carries a boot epoch, and its response a flag.
            Self::Renew { .. } => size_of::<u32>(),
            Self::Renewed { .. } => 1,
            Self::Heartbeat { heartbeat: Heartbeat { incarnation, epoch, .. }, .. } => {
                Message::Heartbeat { incarnation: *incarnation, epoch: *epoch }.encode().len()
            }
            Self::HeartbeatReply { reply, .. } => Answer::Lease(*reply).encode().len(),
            Self::Release { epoch } => Message::Released { epoch: *epoch }.encode().len(),
            Self::Released { epoch } => Answer::Released(*epoch).encode().len(),
            Self::Look { ask, .. } => {
                let want = LookupOptions { access: true, read: 0, open: true };
                let places = vec![(LookupTarget::Object(object(ask.file)), ask.number)];
                of(ask.epoch, Question::Look { user: user(), places, want })
            }
            Self::Seen { grant: Grant::Refused(refusal), .. } => Answer::Refused(*refusal).encode().len(),
            Self::Seen { ask, grant, .. } => seen(ask.file, *grant).encode().len(),
            Self::Hold { file, number, epoch, .. } => {
                of(*epoch, Question::Hold { object: object(*file), number: *number, hold: *number, names: Vec::new() })
            }
            Self::Held { held: Some(_), .. } => Answer::Held { names: Vec::new() }.encode().len(),
            Self::Held { held: None, .. } => Answer::Refused(Refusal::NotOwner).encode().len(),
            Self::Done { file, held, .. } => {
                let after = Some(Box::new(attributes(*file)));
                of(0, Question::Release { hold: held.0, object: object(*file), after })
            }
            Self::Heard { is_good, .. } => Answer::HoldReleased(Some(*is_good)).encode().len(),
            Self::Recall { file, .. } => Message::Recall { file: *file }.encode().len(),
            Self::Forgotten { .. } => Answer::Done.encode().len(),
        }
    }
}

fn of(epoch: u64, question: Question) -> usize {
    Message::Of { export: EXPORT.into(), epoch, question: Box::new(question) }.encode().len()
}

fn seen(file: FileKey, grant: Grant) -> Answer {
    let validity = match grant {
        Grant::Believe { incarnation } => Validity::Believe(incarnation),
        _ => Validity::Once,
    };
    let attributes = attributes(file);
    let grant = AttributeGrant { attributes, content: file.fileid, is_stable: true, age_ms: 0, validity };
    let access = Some(AccessMask { read: true, write: true, execute: true });
    let object = Ok(Found { id: object(file), grant, access, data: None::<Bytes> });
    Answer::Seen(vec![Ok(LookupReply { directory: None, object })])
}

fn user() -> Credentials {
    Credentials { uid: 1000, gid: 1000, groups: Arc::from([1000_u32, 2000]) }
}

fn object(file: FileKey) -> ObjectId {
    let mut bytes = [7; HANDLE];
    bytes[..8].copy_from_slice(&file.fileid.to_be_bytes());
    ObjectId { fsid: SourceFsid(1), handle: SourceHandle::new(&bytes).expect("28 bytes are fewer than 128") }
}

fn attributes(file: FileKey) -> FileAttributes {
    let long_ago = Time { seconds: 1_700_000_000, nanoseconds: 0 };
    FileAttributes {
        fsid: SourceFsid(1),
        fileid: file.fileid,
        mounted_on_fileid: file.fileid,
        kind: FileKind::Regular,
        mode: 0o644,
        links: 1,
        uid: 1000,
        gid: 1000,
        size: 8 << 20,
        space_used: 8 << 20,
        device: (0, 0),
        accessed: long_ago,
        modified: long_ago,
        changed: long_ago,
        created: None,
        change: 1 << 40,
    }
}
