//! Passes one connection to the real server through a model, record by record.

use std::{collections::HashMap, sync::Arc};

use anyhow::{Result, ensure};
use bytes::Bytes;
use forebay_fixtures::link::{Control, Tap, by_record};
use forebay_proto::{
    nfs3 as v3, nfs4 as v4,
    rpc::{AcceptStatus, Call, Reply, ReplyHeader},
    xdr::{Reader, Writer, Xdr},
};
use parking_lot::Mutex;

use super::{Model, nfs3, nfs4};

enum Pending {
    Nfs3(Box<v3::Call>),
    Nfs4(nfs4::Compound),
}

struct Connection {
    model: Arc<Mutex<Model>>,
    head: u8,
    identity: Arc<()>,
    /// The forwarded calls, by XID.
    pending: Mutex<HashMap<u32, Pending>>,
}

/// The taps of one connection. They close it when the head has failed.
pub(super) fn taps(link: &Control, model: Arc<Mutex<Model>>, head: u8) -> [Tap; 2] {
    if model.lock().heads.failed == Some(head) {
        link.stop_listening();
    }
    let calls = Arc::new(Connection { model, head, identity: Arc::new(()), pending: Mutex::default() });
    let replies = calls.clone();
    [by_record(move |record| calls.edit_call(record).ok()), by_record(move |record| replies.edit_reply(record).ok())]
}

impl Connection {
    /// Replies to callbacks, and calls of other programs, pass unchanged.
    fn edit_call(&self, record: Bytes) -> Result<Bytes> {
        let mut model = self.model.lock();
        ensure!(model.heads.failed != Some(self.head), "the head has failed");
        let Ok(Call { header, mut arguments }) = Call::decode(Reader::new(record.clone())) else { return Ok(record) };
        match (header.program, header.version, header.procedure) {
            (v3::PROGRAM, v3::VERSION, procedure) => {
                if let Some(call) = v3::Call::decode(procedure, &mut arguments).transpose()? {
                    nfs3::check_call(&mut model, &call);
                    self.pending.lock().insert(header.xid, Pending::Nfs3(Box::new(call)));
                }
                Ok(record)
            }
            (v4::PROGRAM, v4::VERSION, v4::PROC_COMPOUND) => {
                let compound = v4::CompoundHeader::decode(&mut arguments)?;
                let ops = (0..compound.operations).map(|_| v4::Op::decode(&mut arguments)).collect::<Result<_, _>>()?;
                let uid = header.credential.user().map_or(u32::MAX, |(uid, _, _)| uid);
                let call = nfs4::edit_call(&mut model, (&self.identity, uid), compound, ops);
                let mut writer = Writer::new();
                header.encode(&mut writer);
                call.header.encode(&mut writer);
                call.ops.iter().for_each(|op| op.encode(&mut writer));
                self.pending.lock().insert(header.xid, Pending::Nfs4(call));
                Ok(writer.finish().to_bytes())
            }
            _ => Ok(record),
        }
    }

    /// Callbacks and RPC errors pass unchanged.
    fn edit_reply(&self, record: Bytes) -> Result<Bytes> {
        let mut model = self.model.lock();
        ensure!(model.heads.failed != Some(self.head), "the head has failed");
        let Ok(Reply { xid, header, mut results }) = Reply::decode(Reader::new(record.clone())) else {
            return Ok(record);
        };
        let pending = self.pending.lock().remove(&xid);
        let mut writer = Writer::new();
        header.encode(xid, &mut writer);
        match pending.filter(|_| header == ReplyHeader::Accepted(AcceptStatus::Success)) {
            None => return Ok(record),
            Some(Pending::Nfs3(call)) => {
                let Some(mut reply) = v3::Reply::decode(call.number(), &mut results).transpose()? else {
                    return Ok(record);
                };
                nfs3::edit_reply(&mut model, self.head, &call, &mut reply);
                reply.encode(&mut writer);
            }
            Some(Pending::Nfs4(call)) => {
                let (mut header, mut results) = v4::ReplyHeader::decode_all(&mut results)?;
                nfs4::edit_reply(&mut model, &call, &mut results);
                header.status = results.last().map_or(header.status, v4::OpReply::status);
                header.results = results.len() as u32;
                header.encode(&mut writer);
                results.iter().for_each(|result| result.encode(&mut writer));
            }
        }
        Ok(writer.finish().to_bytes())
    }
}
