//! GETATTR (RFC 8881 §18.7).

use forebay_proto::nfs4::{
    Attr, Bitmap, Fattr, Op, Status,
    acl::{ACL, AclEntries},
    attr::KNOWS_REMOVED,
    ops::getattr::GetAttrArgs,
};

use forebay_vfs::{
    FileAttributes, FileKind,
    volume::{Call, Use, caching::Stateless},
};

use futures_util::future::join_all;

use super::{Context, FastResult, acl, delegations, stateless, visits};
use crate::files::{ExportObject, Node, attributes, fast_attributes};

/// Rejects write-only attributes, and masks out unsupported ones.
fn validate(cx: &Context<'_>, args: &GetAttrArgs) -> Result<Bitmap, Status> {
    const WRITE_ONLY: Bitmap = Bitmap::of(&[Attr::TimeAccessSet, Attr::TimeModifySet]);
    if !args.attributes.intersection(&WRITE_ONLY).is_empty() {
        return Err(Status::Inval);
    }
    Ok(args.attributes.intersection(&attributes::readable(cx.peer.minor_version())))
}

pub(crate) fn run_now(cx: &Context<'_>, args: &GetAttrArgs) -> FastResult<Fattr> {
    let mask = match validate(cx, args) {
        Ok(mask) => mask,
        Err(status) => return Some(Err(status)),
    };
    if args.attributes.has_number(ACL) || opened(cx, &mask).is_some() {
        return None;
    }
    let fattr = encode_now(cx, &mask)?;
    let is_pending = mask.has(Attr::FileHandle) && cx.server.namespace.is_node_pending(cx.current().ok()?);
    (!is_pending).then_some(fattr)
}

pub async fn run(cx: &Context<'_>, args: &GetAttrArgs) -> Result<Fattr, Status> {
    let mask = validate(cx, args)?;
    // Clients ask for the supported attributes when they mount.
    if let (true, Ok(node)) = (mask.has(Attr::SupportedAttrs), cx.file()) {
        Box::pin(node.revalidate_to_mount(cx.caller)).await?;
    }
    match opened(cx, &mask) {
        Some(node) if cx.opens_nothing => Box::pin(stateless::open(cx, node, Stateless::Cache)).await?,
        Some(node) => Box::pin(stateless::open_by_getattr(cx, node, Stateless::Cache)).await?,
        None => {}
    }
    let mut fattr = encode(cx, &mask).await?;
    if let Some(node) = cx.file().ok().filter(|node| call(cx, node, &mask).purpose == Use::Ask) {
        visits::on_ask(cx, node);
    }
    if let (true, Ok(node)) = (args.attributes.has_number(ACL), cx.file()) {
        match Box::pin(acl::get_nfs4(cx, node)).await {
            Ok(entries) => fattr = fattr.with(ACL, &AclEntries::new(entries).ok_or(Status::RepTooBig)?)?,
            // An unsupported attribute is left out.
            Err(Status::NotSupp) => {}
            Err(status) => return Err(status),
        }
    }
    if mask.has(Attr::FileHandle) {
        cx.server.namespace.node_registered(cx.current()?).await?;
    }
    Ok(fattr)
}

/// Prepares a GETATTR of another Forebay, which `later` operations follow. Its COMPOUND may ask for many objects, whose checks
/// would otherwise wait for each other. Errors are left to each object's own GETATTR.
pub(crate) async fn prepare_for_cache(cx: &mut Context<'_>, later: impl Iterator<Item = Op>) {
    let mut later = later.peekable();
    cx.opens_nothing |= matches!(later.peek(), Some(Op::Read(_) | Op::ReadPlus(_) | Op::ReadDir(_)));
    if std::mem::replace(&mut cx.has_checked_ahead, true) {
        return;
    }
    let (cx, later) = (&*cx, Vec::from_iter(later));
    let object = |pair: &[Op]| match pair {
        [Op::PutFh(args), Op::GetAttr(_)] => cx.server.namespace.resolve_now(args.handle.as_bytes(), cx.caller)?.ok(),
        _ => None,
    };
    let objects: Vec<_> = cx.current().ok().cloned().into_iter().chain(later.windows(2).filter_map(object)).collect();
    let check = async |node: &Node| {
        if let Node::File(node) = node
            && node.checking_cache().is_some()
        {
            let _ = stateless::open_by_getattr(cx, node, Stateless::Cache).await;
        }
    };
    if objects.len() > 1 {
        join_all(objects.iter().map(check)).await;
    }
}

/// The current file, if another Forebay validates an open with this GETATTR and the call has not validated it.
fn opened<'a>(cx: &'a Context<'_>, mask: &Bitmap) -> Option<&'a ExportObject> {
    let node = cx.file().ok().filter(|node| mask.has(KNOWS_REMOVED) && node.kind() == FileKind::Regular)?;
    node.attributes_now(cx.call(Use::Exact)).is_none().then_some(node)
}

/// What the attributes in `mask` are needed for.
#[inline]
fn call(cx: &Context<'_>, node: &ExportObject, mask: &Bitmap) -> Call {
    use Attr::{Change, Mode, NumLinks, Owner, OwnerGroup, Size, SpaceUsed, TimeAccess, TimeMetadata, TimeModify};
    const CHANGING: Bitmap =
        Bitmap::of(&[Change, Size, Mode, NumLinks, Owner, OwnerGroup, SpaceUsed, TimeAccess, TimeMetadata, TimeModify]);
    let is_subject = match node.kind() {
        FileKind::Directory => !cx.opens_nothing,
        FileKind::Regular if mask.has(KNOWS_REMOVED) => false,
        _ => !cx.is_accompanying,
    };
    cx.call(if is_subject && !mask.intersection(&CHANGING).is_empty() { Use::Ask } else { Use::Attributes })
}

/// The fast path, for frequently requested attributes that are cached.
fn encode_now(cx: &Context<'_>, mask: &Bitmap) -> FastResult<Fattr> {
    let Ok(Node::File(file)) = cx.current() else { return None };
    if !fast_attributes::supports(mask) {
        return None;
    }
    let attrs = match cx.cached_access.as_ref().and_then(|cached| cached.attributes.clone()) {
        Some(attrs) => attrs,
        None => match file.attributes_now(call(cx, file, mask))? {
            Ok(attrs) => attrs,
            Err(error) => return Some(Err(error.into())),
        },
    };
    Some(fast_attributes::of_file(&cx.server.namespace, file, &for_caller(cx, file, attrs), mask))
}

fn for_caller(cx: &Context<'_>, file: &ExportObject, mut attrs: FileAttributes) -> FileAttributes {
    attrs.change = delegations::change_for_holder(cx, || file.key(), &attrs).unwrap_or(attrs.change);
    attrs
}

/// The attributes of the current filehandle that `mask` asks for.
pub(super) async fn encode(cx: &Context<'_>, mask: &Bitmap) -> Result<Fattr, Status> {
    let (namespace, lease) = (&cx.server.namespace, cx.server.lease_seconds());
    let mut attrs = match cx.current()? {
        Node::Pseudo(directory) => attributes::of_pseudo(namespace, directory, mask, lease)?,
        Node::File(file) => {
            let attrs = for_caller(cx, file, file.attributes_for(cx.caller, call(cx, file, mask)).await?);
            if fast_attributes::supports(mask) {
                return fast_attributes::of_file(namespace, file, &attrs, mask);
            }
            attributes::with_space(namespace, file, &attrs, mask, lease, cx.caller).await?
        }
    };
    attributes::restrict_to_version(cx.peer.minor_version(), &mut attrs);
    Ok(attrs.to_fattr(mask))
}
