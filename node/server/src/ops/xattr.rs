//! Extended attributes (RFC 8276 §8.4), the `user` namespace.

use forebay_proto::{
    limits::XATTR_VALUE_MAX,
    nfs4::{
        ChangeInfo, Component, Status,
        ops::{
            getxattr::{GetXattrArgs, GetXattrOk},
            listxattrs::{ListXattrsArgs, ListXattrsOk},
            removexattr::RemoveXattrArgs,
            setxattr::{SetXattrArgs, SetXattrOption},
        },
    },
    xdr::{List, Opaque},
};
use forebay_vfs::XattrSet;

use super::{Context, break_delegation, sync_mutated, visits};
use crate::files::{ExportObject, Node};

/// Maximum length of a Linux xattr name without the prefix `user.`.
const XATTR_NAME_MAX: usize = 255 - 5;

fn validate_name(name: &[u8]) -> Result<&[u8], Status> {
    match name {
        [] => Err(Status::Inval),
        _ if name.contains(&0) => Err(Status::Inval),
        _ if name.len() > XATTR_NAME_MAX => Err(Status::NameTooLong),
        _ => Ok(name),
    }
}

fn object<'a>(cx: &'a Context<'_>) -> Result<&'a ExportObject, Status> {
    match cx.current()? {
        Node::File(node) => Ok(node),
        Node::Pseudo(_) => Err(Status::NoXattr),
    }
}

pub async fn get(cx: &Context<'_>, args: &GetXattrArgs) -> Result<GetXattrOk, Status> {
    let node = object(cx)?;
    let name = validate_name(&args.name)?;
    let value = node.xattr_get(cx.caller, name, visits::inquiry(cx, node)).await?;
    if value.len() > cx.payload_room() as usize {
        return Err(Status::RepTooBig);
    }
    Ok(GetXattrOk { value: Opaque::new(value).ok_or(Status::Xattr2Big)? })
}

pub async fn set(cx: &Context<'_>, args: &SetXattrArgs) -> Result<ChangeInfo, Status> {
    let Node::File(node) = cx.current()? else { return Err(Status::Rofs) };
    node.export.writable()?;
    let name = validate_name(&args.name)?;
    if args.value.len() > XATTR_VALUE_MAX {
        return Err(Status::Xattr2Big);
    }
    let how = match args.option {
        SetXattrOption::Either => XattrSet::Either,
        SetXattrOption::Create => XattrSet::Create,
        SetXattrOption::Replace => XattrSet::Replace,
    };
    let _guard = break_delegation::begin(cx, node).await?;
    let set = node.xattr_set(cx.caller, name, args.value.as_bytes(), how).await;
    let change = set.map_err(|error| match Status::from(error) {
        // ENOSPC here means that the inode has no space left for extended attributes.
        Status::NoSpc => Status::Xattr2Big,
        status => status,
    })?;
    sync_mutated(cx, [node]).await?;
    Ok(change)
}

pub async fn remove(cx: &Context<'_>, args: &RemoveXattrArgs) -> Result<ChangeInfo, Status> {
    let Node::File(node) = cx.current()? else { return Err(Status::Rofs) };
    node.export.writable()?;
    let name = validate_name(&args.name)?;
    let _guard = break_delegation::begin(cx, node).await?;
    let change = node.xattr_remove(cx.caller, name).await?;
    sync_mutated(cx, [node]).await?;
    Ok(change)
}

/// LISTXATTRS. The cookie is the number of names already returned.
pub async fn list(cx: &Context<'_>, args: &ListXattrsArgs) -> Result<ListXattrsOk, Status> {
    let names = match cx.current()? {
        Node::Pseudo(_) => Vec::new(),
        Node::File(node) => {
            let mut names = node.xattr_list(cx.caller, visits::inquiry(cx, node)).await?;
            names.sort_unstable();
            names
        }
    };
    let start = usize::try_from(args.cookie).ok().filter(|start| *start <= names.len()).ok_or(Status::BadCookie)?;
    // The cookie, the count and the EOF flag take 16 bytes.
    let mut space_left = (args.max_count.min(cx.payload_room()) as usize).checked_sub(16).ok_or(Status::TooSmall)?;
    let mut page = Vec::new();
    for name in &names[start..] {
        let Some(remaining) = space_left.checked_sub(4 + name.len().next_multiple_of(4)) else { break };
        space_left = remaining;
        page.push(Component::new(name.clone()).ok_or(Status::ServerFault)?);
    }
    let next = start + page.len();
    if page.is_empty() && next < names.len() {
        return Err(Status::TooSmall);
    }
    let eof = next == names.len();
    Ok(ListXattrsOk { cookie: next as u64, names: List::new(page).ok_or(Status::ServerFault)?, eof })
}
