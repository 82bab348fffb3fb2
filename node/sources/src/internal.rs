//! What the node needs of the sources beyond their released interface. Unstable: this module is not covered by the
//! compatibility promise.

use std::{
    pin::pin,
    sync::{Arc, atomic::Ordering},
};

use forebay_idmap::IdMap;
use forebay_vfs::{
    ObjectId, SourceError,
    remote::{Purpose, SourceLoad},
};

pub use crate::resolve::internal::{Head, HeadLog, Member};
use crate::{
    counters::SourceCounters,
    nfs3::{Nfs3Connection, Nfs3Options},
    nfs4::{Nfs4Connection, Nfs4Options, fence},
    rpc::{
        flow::{Flow, Transfer},
        lanes::Lane,
    },
};

/// Ends a connection, and leaves its opens at the server. Returns whether no session remains there.
pub async fn detach(connection: &Nfs4Connection) -> bool {
    connection.detach().await
}

/// As [`Nfs4Connection::open`], for a member of a fleet.
pub fn open_nfs4(
    options: Nfs4Options,
    (ids, counters): (Arc<IdMap>, Arc<SourceCounters>),
    member: Option<Member>,
) -> Arc<Nfs4Connection> {
    Nfs4Connection::start(Nfs4Options { path: String::new(), ..options }, ids, counters, member)
}

/// As [`Nfs3Connection::open`], with [`Member::position`].
pub fn open_nfs3(options: Nfs3Options, counters: Arc<SourceCounters>, position: Option<u64>) -> Arc<Nfs3Connection> {
    Nfs3Connection::start(Nfs3Options { path: String::new(), ..options }, counters, position)
}

/// As [`fence::fence`], at this node's head and at each of `used`, whose lease is what remains of the failed node's.
///
/// # Errors
/// As [`fence::fence`].
pub async fn fence_at(
    options: Nfs4Options,
    owners: &[String],
    counters: Arc<SourceCounters>,
    used: &[Head],
) -> Result<(), SourceError> {
    fence::fence_at(options, owners, counters, Some(used)).await
}

/// Whether the NFSv4 session behind these counters takes no mutations yet, since one at another head may still do so.
pub fn is_settling(counters: &SourceCounters) -> bool {
    counters.connection_state().is_settling.load(Ordering::Relaxed)
}

/// Runs work for which no client waits. Its calls leave a source idle, so that they begin no quarantine.
pub fn unattended<F: Future>(work: F) -> impl Future<Output = F::Output> {
    crate::metered::UNATTENDED.scope((), work)
}

/// The flow control of an NFS source, for a simulated one.
#[derive(Debug, Default)]
pub struct SimulatedFlow(Flow);

impl SimulatedFlow {
    /// Runs a call whose reply has `bytes` of data. A READ names its file and offset.
    ///
    /// # Errors
    /// It is read-ahead, and was refused.
    pub async fn call(
        &self,
        (read, bytes, purpose): (Option<(ObjectId, u64)>, u64, Purpose),
        reply: impl Future<Output = ()>,
    ) -> Result<(), SourceError> {
        let request = pin!(async {
            let sent = tokio::time::Instant::now();
            reply.await;
            self.0.on_reply((if bytes == 0 { Lane::Small } else { Lane::Read }, sent.elapsed()), false, None);
            Ok(())
        });
        let Some((file, offset)) = read else {
            return match self.0.try_piggyback(bytes, purpose) {
                Some(share) => share.run(request, |()| bytes).await,
                None => request.await,
            };
        };
        self.0.read(Transfer { file: Some(file), export: None, offset, bytes, purpose }, request, |()| bytes).await
    }

    pub fn load(&self) -> SourceLoad {
        self.0.load()
    }
}
