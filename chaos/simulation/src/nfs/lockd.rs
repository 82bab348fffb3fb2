//! The port mapper, the lock manager and the status monitor of an NFSv3 client, which a server calls.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use forebay_proto::{
    nfs3::{Procedure as _, nlm, nsm, portmap, rpcbind},
    rpc::{AcceptStatus, Call, ReplyHeader},
    xdr::{Reader, Writer, Xdr as _},
};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};

use crate::sockets::{Host, for_each_record, send_record};

/// Of the lock manager and the status monitor.
const PORT: u16 = 4045;

pub(super) struct Daemons {
    accepts_grants: bool,
    /// By lock-owner.
    waiting: Mutex<BTreeMap<u32, oneshot::Sender<()>>>,
    pub(super) server_restarted: Notify,
}

impl Daemons {
    pub(super) fn start(host: &Host, accepts_grants: bool) -> Arc<Self> {
        let daemons = Arc::new(Self { accepts_grants, waiting: Mutex::default(), server_restarted: Notify::new() });
        for port in [portmap::PORT, PORT] {
            let (mut connections, daemons, process) = (host.listen(port), daemons.clone(), host.clone());
            host.spawn(async move {
                while let Some(socket) = connections.recv().await {
                    let daemons = daemons.clone();
                    process.spawn(async move {
                        for_each_record(&socket, |call| send_record(&socket, &daemons.answer(call))).await;
                    });
                }
            });
        }
        daemons
    }

    /// Completes when the server has granted the lock for which this owner waits.
    pub(super) fn expect_grant(&self, owner: u32) -> oneshot::Receiver<()> {
        let ((sender, receiver), mut waiting) = (oneshot::channel(), self.waiting.lock());
        waiting.retain(|_, sender| !sender.is_closed());
        waiting.insert(owner, sender);
        receiver
    }

    fn answer(&self, record: Bytes) -> Bytes {
        let Call { header, mut arguments } = Call::decode(Reader::new(record)).expect("it is a call");
        let mut writer = Writer::new();
        ReplyHeader::Accepted(AcceptStatus::Success).encode(header.xid, &mut writer);
        match (header.program, header.procedure) {
            (portmap::PROGRAM, rpcbind::GetAddr::NUMBER) => {
                writer.opaque(format!("0.0.0.0.{}.{}", PORT >> 8, PORT & 0xff).as_bytes());
            }
            (nlm::PROGRAM, nlm::Null::NUMBER) => {}
            (nlm::PROGRAM, nlm::Granted::NUMBER) => {
                let args = nlm::TestArgs::decode(&mut arguments).expect("the arguments are well formed");
                let waiter = self.accepts_grants.then(|| self.waiting.lock().remove(&args.region.svid)).flatten();
                let is_taken = waiter.is_some_and(|waiter| waiter.send(()).is_ok());
                (args.cookie, if is_taken { nlm::Status::Granted } else { nlm::Status::Denied }).encode(&mut writer);
            }
            (nsm::PROGRAM, nsm::Notify::NUMBER) => self.server_restarted.notify_one(),
            other => panic!("a client has no procedure {other:?}"),
        }
        writer.finish().to_bytes()
    }
}
