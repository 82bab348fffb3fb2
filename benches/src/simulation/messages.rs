//! The simulation's messages, and their sizes in the real encoding.

use bytes::Bytes;
use forebay_coherence::{
    Grant, GrantRequest, Heartbeat, HeartbeatReply, MutationId, Refusal,
    messages::{AttributeGrant, FileRequest, LookupReply, Message, ObjectReply, Response, Validity},
};
use forebay_proto::cluster::FileKey;
use forebay_vfs::{
    AccessMask, Credentials, FileAttributes, FileKind, ObjectId, SourceFsid, SourceHandle, Time,
    remote::{LookupOptions, LookupTarget},
};

use super::traffic::Kind;

/// Typical filehandle length of the Linux NFS server.
const HANDLE_BYTES: usize = 28;
/// An export's identifier in peer messages.
const EXPORT: &str = "/data nfs://filer.example.com/vol/data";

/// A message between nodes. `operation` identifies the client operation that caused it.
#[derive(Clone, Debug)]
pub enum SimMessage {
    Renew { sent: u64 },
    Renewed { sent: u64, is_renewed: bool },
    Heartbeat { heartbeat: Heartbeat, sent: u64 },
    HeartbeatReply { reply: HeartbeatReply, sent: u64 },
    Release { epoch: u64 },
    Released { epoch: Option<u64> },
    Lookup { request: GrantRequest, operation: u64 },
    LookupReply { request: GrantRequest, operation: u64, grant: Grant },
    AcquireIntent { file: FileKey, number: u64, epoch: u64, operation: u64 },
    IntentAcquired { operation: u64, intent: Option<MutationId> },
    ReleaseIntent { file: FileKey, intent: MutationId, operation: u64 },
    IntentReleased { operation: u64, was_owner: bool },
    Invalidate { file: FileKey, intent: MutationId },
    Invalidated { intent: MutationId },
}

impl SimMessage {
    pub fn kind(&self) -> Kind {
        match self {
            Self::Renew { .. } | Self::Renewed { .. } => Kind::NodeLease,
            Self::Heartbeat { .. } | Self::HeartbeatReply { .. } => Kind::Heartbeat,
            Self::Release { .. } | Self::Released { .. } => Kind::Release,
            Self::Lookup { .. } | Self::LookupReply { .. } => Kind::Question,
            Self::AcquireIntent { .. }
            | Self::IntentAcquired { .. }
            | Self::ReleaseIntent { .. }
            | Self::IntentReleased { .. } => Kind::Hold,
            Self::Invalidate { .. } | Self::Invalidated { .. } => Kind::Recall,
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
            Self::HeartbeatReply { reply, .. } => Response::Lease(*reply).encode().len(),
            Self::Release { epoch } => Message::Released { epoch: *epoch }.encode().len(),
            Self::Released { epoch } => Response::Released(*epoch).encode().len(),
            Self::Lookup { request, .. } => {
                let want = LookupOptions { access: true, read: 0, open: true };
                let targets = vec![(LookupTarget::Object(object(request.file)), request.number)];
                request_bytes(request.epoch, FileRequest::Look { user: user(), places: targets, want })
            }
            Self::LookupReply { grant: Grant::Refused(refusal), .. } => Response::Refused(*refusal).encode().len(),
            Self::LookupReply { request, grant, .. } => lookup_response(request.file, *grant).encode().len(),
            Self::AcquireIntent { file, number, epoch, .. } => request_bytes(
                *epoch,
                FileRequest::Hold { object: object(*file), number: *number, hold: *number, names: Vec::new() },
            ),
            Self::IntentAcquired { intent: Some(_), .. } => Response::Held { names: Vec::new() }.encode().len(),
            Self::IntentAcquired { intent: None, .. } => Response::Refused(Refusal::NotOwner).encode().len(),
            Self::ReleaseIntent { file, intent, .. } => {
                let after = Some(Box::new(attributes(*file)));
                request_bytes(0, FileRequest::Release { hold: intent.0, object: object(*file), after })
            }
            Self::IntentReleased { was_owner, .. } => Response::HoldReleased(Some(*was_owner)).encode().len(),
            Self::Invalidate { file, .. } => Message::Recall { file: *file }.encode().len(),
            Self::Invalidated { .. } => Response::Done.encode().len(),
        }
    }
}

fn request_bytes(epoch: u64, request: FileRequest) -> usize {
    Message::Of { export: EXPORT.into(), epoch, question: Box::new(request) }.encode().len()
}

fn lookup_response(file: FileKey, grant: Grant) -> Response {
    let validity = match grant {
        Grant::Believe { incarnation } => Validity::Believe(incarnation),
        _ => Validity::Once,
    };
    let attributes = attributes(file);
    let grant = AttributeGrant { attributes, content: file.fileid, is_stable: true, age_ms: 0, validity };
    let access = Some(AccessMask { read: true, write: true, execute: true });
    let object = Ok(ObjectReply { id: object(file), grant, access, data: None::<Bytes> });
    Response::Seen(vec![Ok(LookupReply { directory: None, object })])
}

fn user() -> Credentials {
    Credentials::new(1000, 1000, [1000_u32, 2000])
}

fn object(file: FileKey) -> ObjectId {
    let mut bytes = [7; HANDLE_BYTES];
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
