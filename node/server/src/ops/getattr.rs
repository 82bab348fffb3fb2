//! GETATTR (RFC 8881 §18.7).

use forebay_proto::nfs4::{Attr, Bitmap, Fattr, Status, ops::getattr::GetAttrArgs};

use super::{Context, Now, ahead};
use crate::files::{Node, attributes, told};

/// Rejects write-only attributes, and masks out unsupported ones.
fn judge(cx: &Context<'_>, args: &GetAttrArgs) -> Result<Bitmap, Status> {
    const WRITE_ONLY: Bitmap = Bitmap::of(&[Attr::TimeAccessSet, Attr::TimeModifySet]);
    if !args.attributes.intersection(&WRITE_ONLY).is_empty() {
        return Err(Status::Inval);
    }
    Ok(args.attributes.intersection(&attributes::readable(cx.minor_version)))
}

pub(crate) fn now(cx: &Context<'_>, args: &GetAttrArgs) -> Now<Fattr> {
    let mask = match judge(cx, args) {
        Ok(mask) => mask,
        Err(status) => return Some(Err(status)),
    };
    let told = tell_now(cx, &mask)?;
    let is_pending = mask.has(Attr::FileHandle) && cx.server.namespace.is_node_pending(cx.current().ok()?);
    (!is_pending).then_some(told)
}

pub async fn run(cx: &Context<'_>, args: &GetAttrArgs) -> Result<Fattr, Status> {
    let mask = judge(cx, args)?;
    let told = tell(cx, &mask).await?;
    if mask.has(Attr::FileHandle) {
        cx.server.namespace.node_registered(cx.current()?).await?;
    }
    Ok(told)
}

/// The fast path, for frequently requested attributes that are cached.
fn tell_now(cx: &Context<'_>, mask: &Bitmap) -> Now<Fattr> {
    let Ok(Node::File(file)) = cx.current() else { return None };
    if !told::is_all(mask) {
        return None;
    }
    if let Some(told) = cx.looked.as_ref().and_then(|looked| looked.attributes.as_ref()) {
        return Some(told::of_file(&cx.server.namespace, file, told, mask));
    }
    let told = ahead::attributes_known(cx, file)?;
    Some(told.map_err(Status::from).and_then(|told| told::of_file(&cx.server.namespace, file, &told, mask)))
}

/// The attributes of the current filehandle that `mask` asks for.
pub(super) async fn tell(cx: &Context<'_>, mask: &Bitmap) -> Result<Fattr, Status> {
    let (namespace, lease) = (&cx.server.namespace, cx.server.lease_seconds());
    let mut told = match cx.current()? {
        Node::Pseudo(directory) => attributes::of_pseudo(namespace, directory, mask, lease)?,
        Node::File(file) => {
            let told = ahead::attributes(cx, file).await?;
            if told::is_all(mask) {
                return told::of_file(namespace, file, &told, mask);
            }
            attributes::with_space(namespace, file, &told, mask, lease, cx.caller).await?
        }
    };
    attributes::in_words_of(cx.minor_version, &mut told);
    Ok(told.to_fattr(mask))
}
