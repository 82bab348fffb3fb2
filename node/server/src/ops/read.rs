//! READ (RFC 8881 §18.22), and the reading for READ_PLUS and NFSv3.
//!
//! A COMPOUND tries `run_now` first, and then `run_out_of_line`, which does not assemble large data in one buffer.
//! [`run`] always returns the data in its result.
//!
//! Invariants: a result whose data is in `Context::out_of_line` ends with an empty opaque, which the encoder fills.
//! Otherwise the data is empty only at the end of the file or for a count of 0, because clients treat any other empty
//! reply as an I/O error.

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
use forebay_vfs::volume::Use;

use super::{
    Context, FastResult, OutOfLine, authorize, authorize_now, confirmation, layouts, regular, visits::Reading,
};
use crate::{
    connection_load::Admission,
    files::ExportObject,
    memory::{SHORT_READ, SHORTEST_READ},
};

/// From this size on, copying a local file's data takes longer than handing the read to another thread.
const OFFLOAD_BYTES: u32 = 128 << 10;
pub(super) const PAGE: usize = 4096;

/// The result of a read, in one buffer.
#[derive(Debug)]
pub(crate) struct ReadData {
    pub(crate) data: Bytes,
    pub(crate) eof: bool,
}

/// The result of a read, in one buffer for each chunk.
struct ReadPieces {
    pieces: Vec<Bytes>,
    eof: bool,
}

impl ReadPieces {
    fn concat(self) -> ReadData {
        ReadData { data: self.pieces.concat().into(), eof: self.eof }
    }
}

/// How a reply encodes data that is all zeros.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Zeros {
    AsData,
    /// Data that may be all zeros has to be returned inline, where the caller can examine it.
    AsHole,
}

pub(crate) fn run_now(cx: &Context<'_>, args: &ReadArgs) -> FastResult<ReadOk> {
    Some(data_now(cx, args)?.and_then(build_reply))
}

pub(crate) async fn run_out_of_line(cx: &mut Context<'_>, args: &ReadArgs) -> Result<ReadOk, Status> {
    build_reply(data_out_of_line(cx, args, Zeros::AsData).await?)
}

pub async fn run(cx: &Context<'_>, args: &ReadArgs) -> Result<ReadOk, Status> {
    build_reply(data(cx, args).await?)
}

/// As [`run`], past the cache.
pub(crate) async fn run_at_source(cx: &Context<'_>, args: &ReadArgs) -> Result<ReadOk, Status> {
    let node = regular(cx.file()?)?;
    authorize(cx, node, &args.stateid, open::ACCESS_READ).await?;
    let (data, eof) =
        node.read(cx.caller, args.offset, count(cx, args).min(IO_MAX) as usize, cx.call(Use::Exact)).await?;
    build_reply(ReadData { data, eof })
}

fn build_reply(ReadData { data, eof }: ReadData) -> Result<ReadOk, Status> {
    let data = Opaque::new(data).ok_or(Status::ServerFault)?;
    Ok(ReadOk { eof, data })
}

/// Like [`data`], if the data is cached and small enough to be returned inline.
pub(super) fn data_now(cx: &Context<'_>, args: &ReadArgs) -> FastResult<ReadData> {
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
        Ok(()) => {
            let reading = Reading::begin(cx, node, args);
            let read = node.read_now(args.offset, count as usize, reading.call)?;
            confirmation::admits_data(cx, node, &args.stateid).then_some(())?;
            let read = read.map(|(data, eof)| within_memory(cx, args, data, eof));
            Some(read.inspect(|read| reading.end(cx, read.data.len(), read.eof)).map_err(Status::from))
        }
        Err(status) => Some(Err(status)),
    }
}

/// The number of bytes to read. A short read is always allowed, and the reply must fit the session's limit.
fn count(cx: &Context<'_>, args: &ReadArgs) -> u32 {
    args.count.min(short_read(cx).unwrap_or(PAYLOAD_MAX)).min(cx.payload_room())
}

/// The limit on a result while the queues of replies are full.
fn short_read(cx: &Context<'_>) -> Option<u32> {
    let is_slow = || cx.admission.as_ref().is_some_and(Admission::has_unsent_replies);
    cx.server.memory.shortens_reads().then(|| if is_slow() { SHORTEST_READ } else { SHORT_READ })
}

/// Shortens a result while the queues of replies are full, which they may have become during the read. It is then
/// copied, because a slice would keep its whole chunk allocated.
fn within_memory(cx: &Context<'_>, args: &ReadArgs, data: Bytes, eof: bool) -> ReadData {
    let Some(max) = short_read(cx) else { return ReadData { data, eof } };
    let kept = data.len().min(max as usize);
    let eof = eof && kept == data.len();
    cx.server.memory.short_reads.increment((!eof && kept < args.count as usize).into());
    ReadData { data: Bytes::copy_from_slice(&data[..kept]), eof }
}

/// Authorizes a read, and returns its data inline.
pub(super) async fn data(cx: &Context<'_>, args: &ReadArgs) -> Result<ReadData, Status> {
    let node = regular(cx.file()?)?;
    authorize(cx, node, &args.stateid, open::ACCESS_READ).await?;
    read_authorized(cx, node, args).await
}

/// Like [`data`], but puts large data in `cx.out_of_line`, as several chunks or as a local file's pages. The returned
/// data is then empty.
pub(super) async fn data_out_of_line(cx: &mut Context<'_>, args: &ReadArgs, zeros: Zeros) -> Result<ReadData, Status> {
    let node = regular(cx.file()?)?;
    authorize(cx, node, &args.stateid, open::ACCESS_READ).await?;
    let count = count(cx, args) as usize;
    let is_large = count >= OFFLOAD_BYTES as usize;
    let detects_holes = zeros == Zeros::AsHole;
    let first = if node.volume().is_local() { IO_MAX as usize } else { to_boundary(args.offset) };
    let (out_of_line, eof) = if is_large && count > first {
        let read = read_pieces(cx, node, args, count).await?;
        if detects_holes && read.pieces.iter().all(|piece| is_zeros(piece)) {
            return confirmation::check_data(cx, node, &args.stateid).await.map(|()| read.concat());
        }
        (OutOfLine::Pieces(read.pieces), read.eof)
    } else if is_large
        && cx.may_pipe
        && let Some((piped, eof)) = node.volume().read_pages(&node.file, args.offset, count, detects_holes).await
    {
        (OutOfLine::Piped(piped), eof)
    } else {
        return read_authorized(cx, node, args).await;
    };
    confirmation::check_data(cx, node, &args.stateid).await?;
    cx.out_of_line = Some(out_of_line);
    Ok(ReadData { data: Bytes::new(), eof })
}

/// Like [`data`], for a read that is already authorized.
pub(crate) async fn read_authorized(
    cx: &Context<'_>,
    node: &ExportObject,
    args: &ReadArgs,
) -> Result<ReadData, Status> {
    let read = read_inline(cx, node, args).await?;
    confirmation::check_data(cx, node, &args.stateid).await.map(|()| read)
}

async fn read_inline(cx: &Context<'_>, node: &ExportObject, args: &ReadArgs) -> Result<ReadData, Status> {
    let count = count(cx, args);
    if count > IO_MAX {
        return read_pieces(cx, node, args, count as usize).await.map(ReadPieces::concat);
    }
    let reading = Reading::begin(cx, node, args);
    let call = reading.call;
    let (data, eof) = if count < OFFLOAD_BYTES || !node.volume().is_local() {
        node.read(cx.caller, args.offset, count as usize, call).await?
    } else {
        // Read in another task, so that the connection's task keeps sending earlier replies.
        let (node, caller, offset) = (node.clone(), cx.caller.clone(), args.offset);
        let read = async move { node.read(&caller, offset, count as usize, call).await };
        tokio::spawn(trace::propagate(read)).await.map_err(|_| Status::ServerFault)??
    };
    let read = within_memory(cx, args, data, eof);
    reading.end(cx, read.data.len(), read.eof);
    Ok(read)
}

/// The number of bytes from `offset` to the end of its chunk.
fn to_boundary(offset: u64) -> usize {
    (u64::from(IO_MAX) - offset % u64::from(IO_MAX)) as usize
}

/// Reads chunk by chunk. An error after the first piece results in a short read, and so does a lack of memory.
async fn read_pieces(
    cx: &Context<'_>,
    node: &ExportObject,
    args: &ReadArgs,
    count: usize,
) -> Result<ReadPieces, Status> {
    let (mut pieces, mut length, mut held) = (Vec::new(), 0, Vec::new());
    let reading = Reading::begin(cx, node, args);
    let read = loop {
        let at = args.offset + length as u64;
        let wanted = (count - length).min(to_boundary(at));
        let (piece, eof) = match node.read(cx.caller, at, wanted, reading.call).await {
            Err(_) if length > 0 => break ReadPieces { pieces, eof: false },
            read => read?,
        };
        if short_read(cx).is_some() {
            let (first, eof) = pieces.into_iter().next().map_or((piece, eof), |first| (first, false));
            let ReadData { data, eof } = within_memory(cx, args, first, eof);
            break ReadPieces { pieces: vec![data], eof };
        }
        length += piece.len();
        let is_last = eof || piece.len() < wanted || length == count;
        pieces.push(piece);
        match (!is_last).then(|| cx.server.memory.hold_chunk()).flatten() {
            Some(chunk) => held.push(chunk),
            None => break ReadPieces { pieces, eof },
        }
    };
    reading.end(cx, read.pieces.iter().map(Bytes::len).sum(), read.eof);
    Ok(read)
}

pub(super) fn is_zeros(data: &[u8]) -> bool {
    const ZEROS: [u8; PAGE] = [0; PAGE];
    data.chunks(PAGE).all(|page| *page == ZEROS[..page.len()])
}
