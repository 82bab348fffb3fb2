//! ACCESS (RFC 8881 §18.1).

use forebay_proto::nfs4::{
    Status, access,
    ops::access::{AccessArgs, AccessOk},
};
use forebay_vfs::{AccessMask, FileKind};

use super::{Context, FastResult, visits};
use crate::files::{ExportObject, Node};

const BASE: u32 = access::READ | access::LOOKUP | access::MODIFY | access::EXTEND | access::DELETE | access::EXECUTE;
const XATTR: u32 = access::XATTR_READ | access::XATTR_WRITE | access::XATTR_LIST;

pub(crate) fn run_now(cx: &mut Context<'_>, args: &AccessArgs) -> FastResult<AccessOk> {
    cx.opens_nothing = true;
    let cached = cx.cached_access.take();
    let (Ok(requested), Ok(Node::File(node))) = (requested_bits(cx, args), cx.current()) else { return None };
    let look = || Some(node.access_now(&cx.credentials(node), visits::inquiry(cx, node))?.map(Box::new));
    let rights = match cached.map(Ok).or_else(look)? {
        Ok(rights) => rights,
        Err(error) => return Some(Err(error.into())),
    };
    let reply = build_reply(requested, node, rights.may);
    cx.cached_access = Some(rights);
    Some(Ok(reply))
}

pub async fn run(cx: &Context<'_>, args: &AccessArgs) -> Result<AccessOk, Status> {
    let requested = requested_bits(cx, args)?;
    match cx.current()? {
        Node::Pseudo(_) => Ok(AccessOk { supported: requested, access: (access::READ | access::LOOKUP) & args.access }),
        Node::File(node) => {
            Ok(build_reply(requested, node, node.access_for(cx.caller, visits::inquiry(cx, node)).await?))
        }
    }
}

/// Returns those of the requested bits that the client's minor version has.
fn requested_bits(cx: &Context<'_>, args: &AccessArgs) -> Result<u32, Status> {
    if args.access & !(BASE | XATTR) != 0 {
        return Err(Status::Inval);
    }
    Ok(args.access & if cx.peer.minor_version() >= 2 { BASE | XATTR } else { BASE })
}

fn build_reply(requested: u32, node: &ExportObject, rights: AccessMask) -> AccessOk {
    let directory = node.kind() == FileKind::Directory;
    // DELETE asks about an entry's removal, EXECUTE and LOOKUP exclude each other: RFC 8881 §18.1.3.
    let supported = requested & !if directory { access::EXECUTE } else { access::LOOKUP | access::DELETE };
    let mut granted = 0;
    if rights.read {
        granted |= access::READ | access::XATTR_READ | access::XATTR_LIST;
    }
    if rights.execute {
        granted |= access::LOOKUP | access::EXECUTE;
    }
    if rights.write && node.export.writable().is_ok() {
        granted |= access::MODIFY | access::EXTEND | access::DELETE | access::XATTR_WRITE;
    }
    AccessOk { supported, access: granted & supported }
}
