//! ACCESS (RFC 8881 §18.1).

use forebay_proto::nfs4::{
    Status, access,
    ops::access::{AccessArgs, AccessOk},
};
use forebay_vfs::{AccessMask, FileKind};

use super::{Context, Now, ahead};
use crate::files::{FileNode, Node};

const EVERY: u32 = access::READ | access::LOOKUP | access::MODIFY | access::EXTEND | access::DELETE | access::EXECUTE;
const XATTR: u32 = access::XATTR_READ | access::XATTR_WRITE | access::XATTR_LIST;

pub(crate) fn now(cx: &mut Context<'_>, args: &AccessArgs) -> Now<AccessOk> {
    let before = cx.looked.take();
    let (Ok(known), Ok(Node::File(node))) = (known(cx, args), cx.current()) else { return None };
    let looked = match before.map(Ok).or_else(|| ahead::look_now(cx, node, &cx.credentials(node)))? {
        Ok(looked) => looked,
        Err(error) => return Some(Err(error.into())),
    };
    let told = tell(known, node, looked.may);
    cx.looked = Some(looked);
    Some(Ok(told))
}

pub async fn run(cx: &Context<'_>, args: &AccessArgs) -> Result<AccessOk, Status> {
    let known = known(cx, args)?;
    match cx.current()? {
        Node::Pseudo(_) => Ok(AccessOk { supported: known, access: (access::READ | access::LOOKUP) & args.access }),
        Node::File(node) => Ok(tell(known, node, node.access_in_call(cx.caller, cx.began).await?)),
    }
}

/// Returns those of the requested bits that the client's minor version has.
fn known(cx: &Context<'_>, args: &AccessArgs) -> Result<u32, Status> {
    if args.access & !(EVERY | XATTR) != 0 {
        return Err(Status::Inval);
    }
    Ok(args.access & if cx.minor_version >= 2 { EVERY | XATTR } else { EVERY })
}

fn tell(known: u32, node: &FileNode, may: AccessMask) -> AccessOk {
    let directory = node.kind() == FileKind::Directory;
    // DELETE asks about an entry's removal, EXECUTE and LOOKUP exclude each other: RFC 8881 §18.1.3.
    let supported = known & !if directory { access::EXECUTE } else { access::LOOKUP | access::DELETE };
    let mut granted = 0;
    if may.read {
        granted |= access::READ | access::XATTR_READ | access::XATTR_LIST;
    }
    if may.execute {
        granted |= access::LOOKUP | access::EXECUTE;
    }
    if may.write && node.export.writable().is_ok() {
        granted |= access::MODIFY | access::EXTEND | access::DELETE | access::XATTR_WRITE;
    }
    AccessOk { supported, access: granted & supported }
}
