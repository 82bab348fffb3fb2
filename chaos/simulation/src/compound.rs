//! An NFSv4 call as it arrives at the filer.

use bytes::Bytes;
use forebay_client::compound_reply;
use forebay_proto::{
    nfs4::{self, CompoundHeader, Op, OpReply, Status},
    rpc::{AcceptStatus, Call, CallHeader, ReplyHeader},
    xdr::{Writer, Xdr as _},
};

pub(crate) struct Compound {
    xid: u32,
    header: CompoundHeader,
    pub(crate) ops: Vec<Op>,
}

impl Compound {
    /// `None` for any other call.
    pub(crate) fn decode(Call { header: rpc, arguments }: &Call) -> Option<Self> {
        if (rpc.program, rpc.version, rpc.procedure) != (nfs4::PROGRAM, nfs4::VERSION, nfs4::PROC_COMPOUND) {
            return None;
        }
        let mut arguments = arguments.clone();
        let header = CompoundHeader::decode(&mut arguments).expect("it is well formed");
        let ops = (0..header.operations).map(|_| Op::decode(&mut arguments).expect("it is well formed")).collect();
        Some(Self { xid: rpc.xid, header, ops })
    }

    pub(crate) fn record(&self, header: &CallHeader) -> Bytes {
        forebay_client::compound_record(self.xid, &header.credential, self.header.minor_version, &self.ops).to_bytes()
    }

    pub(crate) fn results(reply: &Bytes) -> Vec<OpReply> {
        compound_reply(reply.clone()).expect("the filer accepts the call").1
    }

    /// The reply with these results.
    pub(crate) fn reply(&self, results: &[OpReply]) -> Bytes {
        let (mut writer, status) = (Writer::new(), results.last().map_or(Status::Ok, OpReply::status));
        ReplyHeader::Accepted(AcceptStatus::Success).encode(self.xid, &mut writer);
        nfs4::ReplyHeader { status, tag: self.header.tag.clone(), results: results.len() as u32 }.encode(&mut writer);
        results.iter().for_each(|result| result.encode(&mut writer));
        writer.finish().to_bytes()
    }
}
