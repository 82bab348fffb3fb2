//! READ (RFC 8881 §18.22).

use bytes::Bytes;
use forebay_proto::{
    limits::{IO_MAX, PAYLOAD_MAX},
    nfs4::{
        Status, open,
        ops::read::{ReadArgs, ReadOk},
    },
    xdr::Opaque,
};
use forebay_telemetry::trace;

use super::{Context, FastResult, authorize, authorize_now, layouts, regular};
use crate::{files::ExportObject, load::ResultCharge};

/// From this size on, copying a local file's data takes longer than handing the read to another thread.
pub(super) const OFFLOAD_BYTES: u32 = 128 << 10;

pub(crate) fn run_now(cx: &Context<'_>, args: &ReadArgs) -> FastResult<ReadOk> {
    Some(data_now(cx, args)?.and_then(build_reply))
}

pub async fn run(cx: &Context<'_>, args: &ReadArgs) -> Result<ReadOk, Status> {
    build_reply(data(cx, args).await?)
}

pub(super) fn build_reply((data, eof): (Bytes, bool)) -> Result<ReadOk, Status> {
    let data = Opaque::new(data).ok_or(Status::ServerFault)?;
    Ok(ReadOk { eof, data })
}

/// Like [`data`], if the data is cached and small enough to be returned inline.
pub(super) fn data_now(cx: &Context<'_>, args: &ReadArgs) -> FastResult<(Bytes, bool)> {
    let node = cx.file().and_then(regular).ok()?;
    if args.offset >= layouts::FILE_SIZE_MIN
        && node.export.options.allows_layouts()
        && cx.server.devices().is_some()
        && let Ok(client) = cx.client()
    {
        client.count_local_read();
    }
    let count = count(cx, args);
    if count > IO_MAX || (count >= OFFLOAD_BYTES && node.volume().is_local()) {
        return None;
    }
    match authorize_now(cx, node, &args.stateid, open::ACCESS_READ)? {
        Ok(()) => node.read_now(args.offset, count as usize).map(|read| read.map_err(Status::from)),
        Err(status) => Some(Err(status)),
    }
}

/// The number of bytes to read. A short read is always allowed, and the reply must fit the session's limit.
pub(super) fn count(cx: &Context<'_>, args: &ReadArgs) -> u32 {
    args.count.min(PAYLOAD_MAX).min(cx.payload_room())
}

/// Authorizes a read, and returns the data and the EOF flag. The data is empty only at the end of the file or for a
/// count of 0, because clients treat any other empty reply as an I/O error.
pub(super) async fn data(cx: &Context<'_>, args: &ReadArgs) -> Result<(Bytes, bool), Status> {
    let node = regular(cx.file()?)?;
    authorize(cx, node, &args.stateid, open::ACCESS_READ).await?;
    read_authorized(cx, node, args).await
}

/// Like [`data`], for a read that is already authorized.
pub(crate) async fn read_authorized(
    cx: &Context<'_>,
    node: &ExportObject,
    args: &ReadArgs,
) -> Result<(Bytes, bool), Status> {
    let count = count(cx, args);
    if count > IO_MAX {
        let (pieces, eof) = read_pieces(cx, node, args.offset, count as usize).await?;
        return Ok((pieces.concat().into(), eof));
    }
    if count < OFFLOAD_BYTES || !node.volume().is_local() {
        return node.read(cx.caller, args.offset, count as usize).await;
    }
    // Read in another task, so that the connection's task keeps sending earlier replies.
    let (node, caller, offset) = (node.clone(), cx.caller.clone(), args.offset);
    let reading = async move { node.read(&caller, offset, count as usize).await };
    let reading = tokio::spawn(trace::propagate(reading));
    reading.await.map_err(|_| Status::ServerFault)?
}

/// The number of bytes from `offset` to the end of its chunk.
pub(super) fn to_boundary(offset: u64) -> usize {
    (u64::from(IO_MAX) - offset % u64::from(IO_MAX)) as usize
}

/// Reads chunk by chunk, and returns the separate pieces and the EOF flag. An error after the first piece results in a
/// short read.
pub(super) async fn read_pieces(
    cx: &Context<'_>,
    node: &ExportObject,
    offset: u64,
    count: usize,
) -> Result<(Vec<Bytes>, bool), Status> {
    let (mut pieces, mut length, mut charge) = (Vec::new(), 0, ResultCharge::default());
    loop {
        let at = offset + length as u64;
        let wanted = (count - length).min(to_boundary(at));
        let (piece, eof) = match node.read(cx.caller, at, wanted).await {
            Err(_) if length > 0 => return Ok((pieces, false)),
            read => read?,
        };
        length += piece.len();
        charge.grow_to(length);
        let is_last = eof || piece.len() < wanted || length == count;
        pieces.push(piece);
        if is_last {
            return Ok((pieces, eof));
        }
    }
}
