//! Procedures that change files (RFC 1813 §3.3.2, §3.3.7 to §3.3.15, §3.3.21).

use forebay_proto::{
    nfs3::{
        CommitArgs, CommitOk, CreateArgs, CreateHow, Created, DeviceData, DeviceNumbers, DirOpArgs, FileHandle,
        LinkArgs, LinkWcc, MkdirArgs, MknodArgs, MknodData, Outcome, RenameArgs, RenameWcc, Sattr, SetAttrArgs,
        StableHow, SymlinkArgs, WccData, WriteArgs, WriteOk,
    },
    nfs4::{
        self, ChangeInfo, Stateid, Status,
        ops::{
            self as four,
            create::CreateType,
            open::{CreateHow as CreateHow4, ExclusiveCreate},
        },
    },
    xdr::Opaque,
};

use super::{
    convert,
    nlm::monitor::check_write,
    object::{Before, attributes_of, failed, handle, has_ctime, resolve_for, wcc},
};
use crate::{
    files::Node,
    ops::{self, Context, admission::Demand, remove::Removal},
};

/// Resolves a directory that the call changes.
async fn resolve_directory<F: Default>(cx: &mut Context<'_>, handle: &FileHandle) -> Outcome<Before, F> {
    resolve_for(cx, handle, Demand::Mutation).await.map(Before::new).map_err(|status| failed(status, F::default()))
}

/// Records a write before it waits for its admission, during which its client may receive current attributes.
fn begin_write(cx: &Context<'_>, handle: &FileHandle) {
    let opens = &cx.server.stale_opens;
    if let Some(file) = opens.is_used().then(|| cx.server.namespace.state_key(handle.as_bytes())).flatten() {
        opens.begin_write((cx.caller.address, file), cx.began);
    }
}

pub(crate) async fn set_attr(cx: &mut Context<'_>, args: &SetAttrArgs) -> Outcome<WccData, WccData> {
    if args.attributes.size.is_some() {
        begin_write(cx, &args.file);
    }
    let node =
        resolve_for(cx, &args.file, Demand::Mutation).await.map_err(|status| failed(status, WccData::default()))?;
    let set = set(cx, &node, args).await;
    let file = wcc(cx, &node).await;
    set.map(|()| file).map_err(|status| failed(status, file))
}

async fn set(cx: &Context<'_>, node: &Node, args: &SetAttrArgs) -> Result<(), Status> {
    if args.attributes.size.is_some() {
        check_write(cx).await?;
    }
    if let Some(guard) = args.guard
        && !has_ctime(cx, &attributes_of(cx, node).await?, guard)
    {
        // NFSv4 lacks this status, so it is passed through by number.
        return Err(Status::Unknown(forebay_proto::nfs3::Status::NotSync.number()));
    }
    let request =
        four::setattr::SetAttrArgs { stateid: Stateid::ANONYMOUS, attributes: convert::to_set(&args.attributes) };
    match ops::setattr::run(cx, &request).await.status {
        Status::Ok => Ok(()),
        status => Err(status),
    }
}

pub async fn write(cx: &mut Context<'_>, args: &WriteArgs) -> Outcome<WriteOk, WccData> {
    begin_write(cx, &args.file);
    let node =
        resolve_for(cx, &args.file, Demand::Mutation).await.map_err(|status| failed(status, WccData::default()))?;
    let written = write_data(cx, args).await;
    let file = wcc(cx, &node).await;
    let four::write::WriteOk { count, committed, verifier } = written.map_err(|status| failed(status, file))?;
    cx.server.metrics.write_bytes.increment(count.into());
    let committed = match committed {
        nfs4::StableHow::Unstable => StableHow::Unstable,
        nfs4::StableHow::DataSync => StableHow::DataSync,
        nfs4::StableHow::FileSync => StableHow::FileSync,
    };
    Ok(WriteOk { file, count, committed, verifier })
}

async fn write_data(cx: &Context<'_>, args: &WriteArgs) -> Result<four::write::WriteOk, Status> {
    check_write(cx).await?;
    let (mut data, count) = (args.data.as_bytes().clone(), args.count as usize);
    if data.len() < count {
        return Err(Status::Inval);
    }
    data.truncate(count);
    let stable = match args.stable {
        StableHow::Unstable => nfs4::StableHow::Unstable,
        StableHow::DataSync => nfs4::StableHow::DataSync,
        StableHow::FileSync => nfs4::StableHow::FileSync,
    };
    let data = Opaque::new(data).ok_or(Status::Inval)?;
    let request = four::write::WriteArgs { stateid: Stateid::ANONYMOUS, offset: args.offset, stable, data };
    ops::write::run(cx, request).await
}

pub async fn commit(cx: &mut Context<'_>, args: &CommitArgs) -> Outcome<CommitOk, WccData> {
    let node =
        resolve_for(cx, &args.file, Demand::Commit).await.map_err(|status| failed(status, WccData::default()))?;
    let committed = ops::commit::run(cx, &four::commit::CommitArgs { offset: args.offset, count: args.count }).await;
    let file = wcc(cx, &node).await;
    committed.map(|verifier| CommitOk { file, verifier }).map_err(|status| failed(status, file))
}

pub async fn create(cx: &mut Context<'_>, args: &CreateArgs) -> Outcome<Created, WccData> {
    let how = match &args.how {
        CreateHow::Unchecked(attrs) => CreateHow4::Unchecked(convert::to_set(attrs)),
        CreateHow::Guarded(attrs) => CreateHow4::Guarded(convert::to_set(attrs)),
        CreateHow::Exclusive(verifier) => {
            CreateHow4::Exclusive41(ExclusiveCreate { verifier: *verifier, attributes: nfs4::Fattr::default() })
        }
    };
    let directory = resolve_directory(cx, &args.place.directory).await?;
    let created = ops::create_file::create(cx, &args.place.name, &how).await.map(|(node, change)| {
        cx.set_current(Node::File(node));
        change
    });
    creation_reply(cx, &directory, created).await
}

/// Builds the reply to a creation. The new object must be the current one.
async fn creation_reply(
    cx: &mut Context<'_>,
    directory: &Before,
    created: Result<ChangeInfo, Status>,
) -> Outcome<Created, WccData> {
    let change = directory.wcc(cx, created.ok()).await;
    created.map_err(|status| failed(status, change))?;
    if let Node::File(directory) = &directory.node {
        ops::visits::on_create_in(cx, directory);
    }
    let node = cx.current().map_err(|status| failed(status, change))?;
    // If either is missing, the client sends a LOOKUP.
    let (file, attributes) = (handle(cx, node).await.ok(), attributes_of(cx, node).await.ok());
    Ok(Created { file, attributes, directory: change })
}

async fn make(cx: &mut Context<'_>, entry: &DirOpArgs, kind: CreateType, attrs: &Sattr) -> Outcome<Created, WccData> {
    let directory = resolve_directory(cx, &entry.directory).await?;
    let args = four::create::CreateArgs { kind, name: entry.name.clone(), attributes: convert::to_set(attrs) };
    let created = ops::create::run(cx, &args).await.map(|created| created.change);
    creation_reply(cx, &directory, created).await
}

pub async fn mkdir(cx: &mut Context<'_>, args: &MkdirArgs) -> Outcome<Created, WccData> {
    make(cx, &args.place, CreateType::Directory, &args.attributes).await
}

pub async fn symlink(cx: &mut Context<'_>, args: &SymlinkArgs) -> Outcome<Created, WccData> {
    make(cx, &args.place, CreateType::Symlink(args.target.clone()), &args.attributes).await
}

pub async fn mknod(cx: &mut Context<'_>, args: &MknodArgs) -> Outcome<Created, WccData> {
    let numbers = |of: DeviceNumbers| nfs4::DeviceNumbers { major: of.major, minor: of.minor };
    let (kind, attrs) = match &args.what {
        MknodData::BlockDevice(DeviceData { attributes, numbers: of }) => {
            (CreateType::BlockDevice(numbers(*of)), attributes)
        }
        MknodData::CharDevice(DeviceData { attributes, numbers: of }) => {
            (CreateType::CharDevice(numbers(*of)), attributes)
        }
        MknodData::Socket(attributes) => (CreateType::Socket, attributes),
        MknodData::Fifo(attributes) => (CreateType::Fifo, attributes),
    };
    make(cx, &args.place, kind, attrs).await
}

/// REMOVE and RMDIR.
pub async fn remove(cx: &mut Context<'_>, args: &DirOpArgs, removal: Removal) -> Outcome<WccData, WccData> {
    let directory = resolve_directory(cx, &args.directory).await?;
    let removed = ops::remove::remove(cx, &args.name, removal).await;
    let change = directory.wcc(cx, removed.ok()).await;
    removed.map(|_| change).map_err(|status| failed(status, change))
}

pub async fn rename(cx: &mut Context<'_>, args: &RenameArgs) -> Outcome<RenameWcc, RenameWcc> {
    let from = resolve_directory(cx, &args.from.directory).await?;
    let renamed = async {
        cx.save()?;
        let to = Before::new(resolve_for(cx, &args.to.directory, Demand::Mutation).await?);
        let names = four::rename::RenameArgs { old_name: args.from.name.clone(), new_name: args.to.name.clone() };
        Ok((ops::rename::run(cx, &names).await, to))
    };
    let renamed: Result<_, Status> = renamed.await;
    let (renamed, to) = match renamed {
        Ok((renamed, to)) => {
            let to = to.wcc(cx, renamed.as_ref().ok().map(|renamed| renamed.target)).await;
            (renamed.map(|renamed| renamed.source), to)
        }
        Err(status) => (Err(status), WccData::default()),
    };
    let is_one_directory = args.from.directory == args.to.directory && renamed.is_ok();
    let wcc_data = RenameWcc { from: if is_one_directory { to } else { from.wcc(cx, renamed.ok()).await }, to };
    renamed.map(|_| wcc_data).map_err(|status| failed(status, wcc_data))
}

pub async fn link(cx: &mut Context<'_>, args: &LinkArgs) -> Outcome<LinkWcc, LinkWcc> {
    let file =
        resolve_for(cx, &args.file, Demand::Mutation).await.map_err(|status| failed(status, LinkWcc::default()))?;
    let linked = async {
        cx.save()?;
        let directory = Before::new(resolve_for(cx, &args.to.directory, Demand::Mutation).await?);
        Ok((ops::link::run(cx, &four::link::LinkArgs { name: args.to.name.clone() }).await, directory))
    };
    let linked: Result<_, Status> = linked.await;
    let attributes = attributes_of(cx, &file).await.ok();
    let (linked, directory) = match linked {
        Ok((linked, directory)) => (linked.map(|_| ()), directory.wcc(cx, linked.ok()).await),
        Err(status) => (Err(status), WccData::default()),
    };
    let wcc_data = LinkWcc { attributes, directory };
    linked.map(|()| wcc_data).map_err(|status| failed(status, wcc_data))
}
