//! READ_PLUS (RFC 7862 §15.10): like READ, but a result of all zeros is sent as a hole.
//!
//! Holes are detected in the data, without asking the source. Invariant: the result is one segment that begins at the
//! offset, so clients need not move data, and it is as long as READ's would be.

use forebay_proto::{
    nfs4::{
        Status,
        ops::{
            read::ReadArgs,
            read_plus::{DataContent, HoleContent, ReadPlusContent, ReadPlusOk},
        },
    },
    xdr::{List, Opaque},
};

use super::{
    Context, FastResult,
    read::{self, PAGE, ReadData, Zeros, is_zeros},
};

pub(crate) fn run_now(cx: &Context<'_>, args: &ReadArgs) -> FastResult<ReadPlusOk> {
    Some(read::data_now(cx, args)?.and_then(|read| build_reply(args, read)))
}

pub(crate) async fn run_out_of_line(cx: &mut Context<'_>, args: &ReadArgs) -> Result<ReadPlusOk, Status> {
    let read = read::data_out_of_line(cx, args, Zeros::AsHole).await?;
    if cx.out_of_line.is_some() { as_data(args, read) } else { build_reply(args, read) }
}

pub async fn run(cx: &Context<'_>, args: &ReadArgs) -> Result<ReadPlusOk, Status> {
    build_reply(args, read::data(cx, args).await?)
}

fn build_reply(args: &ReadArgs, ReadData { data, eof }: ReadData) -> Result<ReadPlusOk, Status> {
    let (offset, length) = (args.offset, data.len() as u64);
    let contents = if data.is_empty() {
        Vec::new()
    } else if is_hole(&data) {
        vec![ReadPlusContent::Hole(HoleContent { offset, length })]
    } else {
        return as_data(args, ReadData { data, eof });
    };
    Ok(ReadPlusOk { eof, contents: List::new(contents).ok_or(Status::ServerFault)? })
}

fn as_data(args: &ReadArgs, ReadData { data, eof }: ReadData) -> Result<ReadPlusOk, Status> {
    let data = DataContent { offset: args.offset, data: Opaque::new(data).ok_or(Status::ServerFault)? };
    Ok(ReadPlusOk { eof, contents: List::new(vec![ReadPlusContent::Data(data)]).ok_or(Status::ServerFault)? })
}

/// Whether data is worth sending as a hole. Very short data must stay data, because the client's buffer may be too
/// small for an encoded hole.
fn is_hole(data: &[u8]) -> bool {
    data.len() >= PAGE && is_zeros(data)
}
