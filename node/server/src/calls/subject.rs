//! What an operation or a procedure is about, in the same terms for all versions of NFS.

use std::time::Instant;

use bytes::Bytes;
use forebay_proto::{
    nfs3::{Call, DirOpArgs},
    nfs4::{
        Attr, Op, Status,
        acl::ACL,
        ops::open::{OpenClaim, OpenHow},
    },
};
use forebay_telemetry::trace::notes::Notes;

use crate::files::ExportObject;

/// What the audit log calls a mutation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Change {
    Create,
    Link,
    Remove,
    Rename,
    Truncate,
    /// The mode, the owner, the group or the ACL.
    Permissions,
}

/// A COMPOUND is described by its first operation of the highest rank, or by each of rank `Main`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Rank {
    Preparation,
    Incidental,
    #[default]
    Main,
}

#[derive(Debug, Default)]
pub(crate) struct Subject {
    pub(crate) operation: &'static str,
    pub(crate) rank: Rank,
    pub(crate) changes: Vec<Change>,
    /// With `name`, the directory.
    pub(crate) object: Option<ExportObject>,
    pub(crate) name: Option<Bytes>,
    /// The new name of a rename or a link, and its directory.
    pub(crate) new_name: Option<Bytes>,
    pub(crate) new_directory: Option<ExportObject>,
    /// The offset and the length.
    pub(crate) range: Option<(u64, u64)>,
    /// `None` while the operation runs.
    pub(crate) status: Option<Status>,
}

/// An operation that is being observed.
#[derive(Debug)]
pub(crate) struct Observation {
    pub(crate) subject: Subject,
    pub(crate) began: Instant,
    /// The waits that the server has measured.
    pub(crate) waits: Notes,
}

impl Subject {
    pub(crate) fn new(operation: &'static str) -> Self {
        Self { operation, ..Self::default() }
    }

    pub(crate) fn within(self, offset: u64, length: impl Into<u64>) -> Self {
        Self { range: Some((offset, length.into())), ..self }
    }

    fn named(self, name: &[u8]) -> Self {
        Self { name: Some(Bytes::copy_from_slice(name)), ..self }
    }

    fn renamed(self, name: &[u8]) -> Self {
        Self { new_name: Some(Bytes::copy_from_slice(name)), ..self }
    }

    pub(crate) fn changing(mut self, change: Change) -> Self {
        self.changes.push(change);
        self
    }

    fn setting(self, has_size: bool, has_permissions: bool) -> Self {
        let changes = [has_size.then_some(Change::Truncate), has_permissions.then_some(Change::Permissions)];
        changes.into_iter().flatten().fold(self, Self::changing)
    }

    pub(crate) fn of_operation(op: &Op) -> Self {
        let it = Self::new(op.number().name());
        match op {
            Op::Sequence(_) | Op::PutFh(_) | Op::PutRootFh(()) | Op::GetFh(()) | Op::SaveFh(()) | Op::RestoreFh(()) => {
                Self { rank: Rank::Preparation, ..it }
            }
            Op::GetAttr(_) | Op::Access(_) | Op::Verify(_) | Op::NVerify(_) => Self { rank: Rank::Incidental, ..it },
            Op::Lookup(args) => it.named(&args.name),
            Op::Open(args) => {
                let it = if let OpenClaim::Null(name) = &args.claim { it.named(name) } else { it };
                if args.how == OpenHow::NoCreate { it } else { it.changing(Change::Create) }
            }
            Op::Read(args) | Op::ReadPlus(args) => it.within(args.offset, args.count),
            Op::LayoutGet(args) => it.within(args.offset, args.length),
            Op::Write(args) => it.within(args.offset, args.data.len() as u64),
            Op::Lock(args) => it.within(args.offset, args.length),
            Op::Create(args) => it.named(&args.name).changing(Change::Create),
            Op::Remove(args) => it.named(&args.name).changing(Change::Remove),
            Op::Rename(args) => it.named(&args.old_name).renamed(&args.new_name).changing(Change::Rename),
            Op::Link(args) => it.renamed(&args.name).changing(Change::Link),
            Op::SetAttr(args) => {
                let (mask, permissions) =
                    (&args.attributes.mask, [Attr::Mode, Attr::ModeSetMasked, Attr::Owner, Attr::OwnerGroup]);
                it.setting(mask.has(Attr::Size), permissions.iter().any(|it| mask.has(*it)) || mask.has_number(ACL))
            }
            _ => it,
        }
    }

    /// `operation` is the name of the NFSv4 operation that the procedure is counted as.
    pub(crate) fn of_procedure(operation: &'static str, call: &Call) -> Self {
        let it = Self::new(operation);
        let creating = |it: Self, place: &DirOpArgs| it.named(&place.name).changing(Change::Create);
        match call {
            Call::Lookup(args) => it.named(&args.name),
            Call::Read(args) => it.within(args.offset, args.count),
            Call::Write(args) => it.within(args.offset, args.count),
            Call::Create(args) => creating(it, &args.place),
            Call::Mkdir(args) => creating(it, &args.place),
            Call::Symlink(args) => creating(it, &args.place),
            Call::Mknod(args) => creating(it, &args.place),
            Call::Remove(args) | Call::Rmdir(args) => it.named(&args.name).changing(Change::Remove),
            Call::Rename(args) => it.named(&args.from.name).renamed(&args.to.name).changing(Change::Rename),
            Call::Link(args) => it.renamed(&args.to.name).changing(Change::Link),
            Call::SetAttr(args) => {
                let set = &args.attributes;
                it.setting(set.size.is_some(), set.mode.or(set.uid).or(set.gid).is_some())
            }
            _ => it,
        }
    }
}
