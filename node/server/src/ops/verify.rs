//! VERIFY (RFC 8881 §18.31) and NVERIFY (§18.15), which compare the encoded attributes byte by byte.

use forebay_proto::nfs4::{Attr, Attributes, Status, ops::verify::VerifyArgs};

use super::{Context, getattr};
use crate::files::attributes;

pub async fn run(cx: &Context<'_>, args: &VerifyArgs) -> Result<bool, Status> {
    let mask = args.attributes.mask;
    if mask.has(Attr::RdattrError) || mask.has(Attr::TimeAccessSet) || mask.has(Attr::TimeModifySet) {
        return Err(Status::Inval);
    }
    if !mask.is_subset_of(&attributes::readable(cx.peer.minor_version())) {
        return Err(Status::AttrNotSupp);
    }
    // Reading the values proves that they are well-formed; comparing them needs only the bytes.
    Attributes::from_fattr(&args.attributes)?;
    Ok(getattr::encode(cx, &mask).await? == args.attributes)
}

/// VERIFY: succeeds if the attributes are equal.
pub async fn verify(cx: &Context<'_>, args: &VerifyArgs) -> Result<(), Status> {
    if run(cx, args).await? { Ok(()) } else { Err(Status::NotSame) }
}

/// NVERIFY: succeeds if the attributes differ.
pub async fn nverify(cx: &Context<'_>, args: &VerifyArgs) -> Result<(), Status> {
    if run(cx, args).await? { Err(Status::Same) } else { Ok(()) }
}
