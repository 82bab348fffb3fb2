//! NFSACL, with which NFSv3 clients read and set POSIX ACLs.
use std::time::Instant;

use forebay_proto::{
    nfs3::{
        Fattr, FileHandle, Outcome,
        acl::{self as nfsacl, Acls, Call, Reply},
    },
    nfs4::Status,
};
use forebay_vfs::acl::{PosixAcl, PosixAcls};

use super::object::{attributes_of, failed, resolve, resolve_for, revalidated, revalidated_attributes};
use crate::{
    files::Node,
    ops::{self, Context},
};

pub async fn run(cx: &mut Context<'_>, call: &Call) -> (Reply, Status) {
    match call {
        Call::Null(()) => (Reply::Null(()), Status::Ok),
        Call::GetAcl((file, mask)) => with_status(get(cx, file, *mask).await, Reply::GetAcl),
        Call::SetAcl((file, acls)) => with_status(set(cx, file, acls).await, Reply::SetAcl),
    }
}

fn with_status<T>(result: Result<T, Status>, reply: fn(Outcome<T, Option<Fattr>>) -> Reply) -> (Reply, Status) {
    let status = result.as_ref().err().copied().unwrap_or(Status::Ok);
    (reply(result.map_err(|status| failed(status, None))), status)
}

async fn get(cx: &mut Context<'_>, file: &FileHandle, mask: u32) -> Result<(Option<Fattr>, Acls), Status> {
    if mask & !nfsacl::ALL != 0 {
        return Err(Status::Inval);
    }
    let node = resolve(cx, file).await?;
    let attributes = attributes_of(cx, &node).await?;
    let acls = match &node {
        Node::File(file) => ops::acl::get_posix(cx, file).await?,
        Node::Pseudo(_) => PosixAcls::new(PosixAcl::of_mode(attributes.mode), None),
    };
    let acls = acls.to_nfsacl(mask, (attributes.uid, attributes.gid)).ok_or(Status::Io)?;
    Ok((Some(revalidated(cx, attributes)), acls))
}

async fn set(cx: &mut Context<'_>, file: &FileHandle, acls: &Acls) -> Result<Option<Fattr>, Status> {
    let node = resolve_for(cx, file, ops::admission::Demand::Mutation).await?;
    let Node::File(object) = &node else { return Err(Status::Rofs) };
    let mode = object.attributes(cx.caller).await?.mode;
    ops::acl::update_posix(cx, object, |current| current.updated(acls, mode)).await?;
    cx.began = Instant::now();
    Ok(revalidated_attributes(cx, &node).await.ok())
}
