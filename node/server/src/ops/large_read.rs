//! READ and READ_PLUS without assembling the data in one buffer: from a local file's pages, or from several chunks.
//!
//! Invariant: a result whose data is in [`Context::out_of_line`] ends with an empty opaque, which the encoder fills.

use bytes::Bytes;
use forebay_proto::{
    limits::IO_MAX,
    nfs4::{
        Status, open,
        ops::{
            read::{ReadArgs, ReadOk},
            read_plus::ReadPlusOk,
        },
    },
};

use super::{
    Context, authorize,
    context::OutOfLine,
    read::{self, OFFLOAD_BYTES},
    read_plus, regular,
};

pub(crate) async fn read(cx: &mut Context<'_>, args: &ReadArgs) -> Result<ReadOk, Status> {
    read::build_reply(data(cx, args, false).await?)
}

pub(crate) async fn read_plus(cx: &mut Context<'_>, args: &ReadArgs) -> Result<ReadPlusOk, Status> {
    let read = data(cx, args, true).await?;
    if cx.out_of_line.is_some() { read_plus::as_data(args, read) } else { read_plus::build_reply(args, read) }
}

/// Like [`read::data`], but the bytes are empty if the data is in `cx.out_of_line`. With `detects_holes`, data that may
/// be all zeros is returned inline.
async fn data(cx: &mut Context<'_>, args: &ReadArgs, detects_holes: bool) -> Result<(Bytes, bool), Status> {
    let node = regular(cx.file()?)?;
    authorize(cx, node, &args.stateid, open::ACCESS_READ).await?;
    let count = read::count(cx, args) as usize;
    let is_large = count >= OFFLOAD_BYTES as usize;
    let first = if node.volume().is_local() { IO_MAX as usize } else { read::to_boundary(args.offset) };
    let (out_of_line, eof) = if is_large && count > first {
        let (pieces, eof) = read::read_pieces(cx, node, args.offset, count).await?;
        if detects_holes && pieces.iter().all(|piece| read_plus::is_zeros(piece)) {
            return Ok((pieces.concat().into(), eof));
        }
        (OutOfLine::Pieces(pieces), eof)
    } else if is_large
        && cx.may_pipe
        && let Some((piped, eof)) = node.volume().read_pages(&node.file, args.offset, count, detects_holes).await
    {
        (OutOfLine::Piped(piped), eof)
    } else {
        return read::read_authorized(cx, node, args).await;
    };
    cx.out_of_line = Some(out_of_line);
    Ok((Bytes::new(), eof))
}
