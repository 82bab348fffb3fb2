//! READ_PLUS (RFC 7862 §15.10): what READ answers, but zeros are told, not sent.
//!
//! Never does: ask a source where its holes are; what was read says it. Invariant: the contents are one piece that begins at the
//! offset, so that clients need not move data about, and it is as long as READ's.

use bytes::Bytes;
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

use super::{Context, Now, read};

const PAGE: usize = 4096;

pub(crate) fn now(cx: &Context<'_>, args: &ReadArgs) -> Now<ReadPlusOk> {
    Some(read::data_now(cx, args)?.and_then(|read| told(args, read)))
}

pub async fn run(cx: &Context<'_>, args: &ReadArgs) -> Result<ReadPlusOk, Status> {
    told(args, read::data(cx, args).await?)
}

pub(super) fn told(args: &ReadArgs, (data, eof): (Bytes, bool)) -> Result<ReadPlusOk, Status> {
    let (offset, length) = (args.offset, data.len() as u64);
    let contents = if data.is_empty() {
        Vec::new()
    } else if is_hole(&data) {
        vec![ReadPlusContent::Hole(HoleContent { offset, length })]
    } else {
        return as_data(args, (data, eof));
    };
    Ok(ReadPlusOk { eof, contents: List::new(contents).ok_or(Status::ServerFault)? })
}

pub(super) fn as_data(args: &ReadArgs, (data, eof): (Bytes, bool)) -> Result<ReadPlusOk, Status> {
    let data = DataContent { offset: args.offset, data: Opaque::new(data).ok_or(Status::ServerFault)? };
    Ok(ReadPlusOk { eof, contents: List::new(vec![ReadPlusContent::Data(data)]).ok_or(Status::ServerFault)? })
}

/// Whether it is worth telling as a hole. A client has room for what it asked for: fewer bytes than a hole takes on the wire must stay data.
fn is_hole(data: &[u8]) -> bool {
    data.len() >= PAGE && is_zeros(data)
}

pub(super) fn is_zeros(data: &[u8]) -> bool {
    const ZEROS: [u8; PAGE] = [0; PAGE];
    data.chunks(PAGE).all(|page| *page == ZEROS[..page.len()])
}
