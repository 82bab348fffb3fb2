//! CREATE (RFC 8881 §18.4): anything but a regular file.

use forebay_proto::nfs4::{
    Attributes, OpNumber, Status,
    ops::create::{CreateArgs, CreateOk, CreateType},
};
use forebay_vfs::{NewObject, SetTime};

use super::{
    Context, break_delegation,
    failover_replay::{NonIdempotentCall, replayed_change_info},
    sync_mutated,
};
use crate::files::{Node, attributes, names};

pub async fn run(cx: &mut Context<'_>, args: &CreateArgs) -> Result<CreateOk, Status> {
    let name = names::validate(&args.name)?;
    let directory = cx.directory_to_change()?.clone();
    let object = new_object(&args.kind)?;
    let requested = attributes::map_owners(cx.server.id_map(), Attributes::from_fattr(&args.attributes)?).await;
    let mut set = attributes::to_set(&requested, 0)?;
    set.mode.get_or_insert(if matches!(object, NewObject::Directory) { 0o755 } else { 0o644 });
    let mut call = NonIdempotentCall::new(cx, OpNumber::Create, &[(&directory, name)]);
    let _guard = break_delegation::begin(cx, &directory).await?;
    if set.accessed.is_none() {
        set.accessed = call.begin_creation().await.map(SetTime::To);
    }
    let created = match directory.make(cx.caller, name, &object, &set).await {
        Err(Status::Exist) if call.has_created(cx, &directory, name).await? => {
            Ok((directory.lookup(cx.caller, name).await?, replayed_change_info(cx, &directory).await?))
        }
        created => created,
    };
    let (file, change) = call.finish_creation(cx, created)?;
    sync_mutated(cx, [&directory]).await?;
    let node = cx.server.namespace.node(&directory.export, file).await?;
    cx.set_current(Node::File(node));
    Ok(CreateOk { change, attributes_set: attributes::set_mask(&requested) })
}

fn new_object(kind: &CreateType) -> Result<NewObject, Status> {
    Ok(match kind {
        CreateType::Directory => NewObject::Directory,
        CreateType::Fifo => NewObject::Fifo,
        CreateType::Socket => NewObject::Socket,
        CreateType::BlockDevice(device) => NewObject::BlockDevice { major: device.major, minor: device.minor },
        CreateType::CharDevice(device) => NewObject::CharDevice { major: device.major, minor: device.minor },
        CreateType::Symlink(target) if target.is_empty() || target.contains(&0) => return Err(Status::Inval),
        CreateType::Symlink(target) if target.len() > LINK_TARGET_MAX => return Err(Status::NameTooLong),
        CreateType::Symlink(target) => NewObject::Symlink { target: target.as_bytes().clone() },
        CreateType::Other(_) => return Err(Status::BadType),
    })
}

/// Linux's PATH_MAX without the final NUL.
const LINK_TARGET_MAX: usize = 4095;
