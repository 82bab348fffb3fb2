//! Refuses the NLM calls that are not served: those of earlier versions, and DOS shares. Without a reply, a client
//! would wait forever.
use forebay_proto::{
    limits::OPAQUE_LIMIT,
    rpc::{AcceptStatus, Call, ReplyHeader},
    xdr::{Encoded, Opaque, Writer, Xdr},
};

const GRANTED: u32 = 0;
const DENIED_NOLOCKS: u32 = 2;

pub(super) fn reply(Call { header, mut arguments }: Call) -> Encoded {
    let without_results = |status| ReplyHeader::Accepted(status).without_results(header.xid);
    if !(1..=4).contains(&header.version) {
        return without_results(AcceptStatus::ProgramMismatch { low: 1, high: 4 });
    }
    let status = match header.procedure {
        // NULL and FREE_ALL.
        0 | 23 => return without_results(AcceptStatus::Success),
        // TEST, LOCK, SHARE and NM_LOCK.
        1 | 2 | 20 | 22 => DENIED_NOLOCKS,
        // CANCEL, UNLOCK and UNSHARE have nothing to release.
        3 | 4 | 21 => GRANTED,
        _ => return without_results(AcceptStatus::ProcedureUnavailable),
    };
    let Ok(cookie) = Opaque::<OPAQUE_LIMIT>::decode(&mut arguments) else {
        return without_results(AcceptStatus::GarbageArguments);
    };
    if status == DENIED_NOLOCKS {
        static LOGGED: std::sync::Once = std::sync::Once::new();
        LOGGED.call_once(|| tracing::warn!("refusing an NLM lock: it is a share, or of NLM 1 to 3"));
    }
    let mut writer = Writer::new();
    ReplyHeader::Accepted(AcceptStatus::Success).encode(header.xid, &mut writer);
    cookie.encode(&mut writer);
    writer.u32(status);
    if matches!(header.procedure, 20 | 21) {
        // The sequence number of `nlm_shareres`.
        writer.u32(0);
    }
    writer.finish()
}
