//! A light client's callback handling: layout recalls, delegation recalls, and the delegations that it holds.
//!
//! The client stops using cached data as soon as the delegation is recalled.

use std::{
    collections::HashMap,
    sync::{Arc, Weak},
};

use bytes::Bytes;
use forebay_node::client::{BackChannel, Connection};
use forebay_proto::nfs4::{
    FileHandle, Stateid, Status,
    callback::{CallbackOp, CallbackReply},
};
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};

use crate::record::Recorder;

/// A delegation and the data cached under it.
#[derive(Debug)]
struct Kept {
    stateid: Stateid,
    /// The whole file, once it has been read.
    data: Option<Arc<Vec<Bytes>>>,
    /// Dirty data that has not been flushed.
    unsent: Option<Bytes>,
}

/// A delegation to return.
#[derive(Debug)]
pub(crate) struct GivenBack {
    pub stateid: Stateid,
    pub handle: FileHandle,
    /// Dirty data to flush before DELEGRETURN.
    pub unsent: Option<Bytes>,
}

/// One client's callback state.
#[derive(Debug)]
pub(crate) struct Recalls {
    client: u16,
    recorder: Arc<Recorder>,
    /// The client ignores callbacks and returns nothing. Nodes eventually stop sending it callbacks.
    pub is_deaf: bool,
    back: Mutex<BackChannel>,
    /// Number of layout recalls so far.
    count: watch::Sender<u64>,
    kept: Mutex<HashMap<FileHandle, Kept>>,
    /// Queue of delegations to return.
    returns: mpsc::UnboundedSender<GivenBack>,
}

impl Recalls {
    /// Creates a client's callback state, and the receiver of the delegations that it must return.
    pub fn new(client: u16, recorder: Arc<Recorder>, is_deaf: bool) -> (Arc<Self>, mpsc::UnboundedReceiver<GivenBack>) {
        let (returns, returned) = mpsc::unbounded_channel();
        let (back, count, kept) = (Mutex::default(), watch::Sender::new(0), Mutex::default());
        (Arc::new(Self { client, recorder, is_deaf, back, count, kept, returns }), returned)
    }

    /// Subscribes to layout recalls.
    pub fn watch(&self) -> watch::Receiver<u64> {
        self.count.subscribe()
    }

    /// Records a new delegation, with any dirty data buffered under it.
    pub fn keeps(&self, handle: FileHandle, stateid: Stateid, unsent: Option<Bytes>) {
        self.kept.lock().insert(handle, Kept { stateid, data: None, unsent });
    }

    /// Whether the client has unflushed data for the file.
    pub fn is_unsent(&self, handle: &FileHandle) -> bool {
        self.kept.lock().get(handle).is_some_and(|kept| kept.unsent.is_some())
    }

    /// Queues every delegation with dirty data to be flushed and returned.
    pub fn send_all(&self) {
        let written = |_: &FileHandle, kept: &mut Kept| kept.unsent.is_some();
        self.kept.lock().extract_if(written).for_each(|(handle, kept)| self.give_back(handle, kept));
    }

    fn give_back(&self, handle: FileHandle, Kept { stateid, unsent, .. }: Kept) {
        // The client may have been dropped.
        let _ = self.returns.send(GivenBack { stateid, handle, unsent });
    }

    /// Caches a file's complete contents, if the client still holds its delegation.
    pub fn knows(&self, handle: &FileHandle, data: Vec<Bytes>) {
        if let Some(kept) = self.kept.lock().get_mut(handle) {
            kept.data = Some(Arc::new(data));
        }
    }

    /// Calls `look` on a file's cached contents, if any. No delegation is returned during the call.
    pub fn with_known<T>(&self, handle: &FileHandle, look: impl FnOnce(&[Bytes]) -> T) -> Option<T> {
        let kept = self.kept.lock();
        kept.get(handle)?.data.as_ref().map(|data| look(data))
    }

    /// Returns all delegations after the server reports revoked state. The replies identify the revoked ones.
    pub fn doubt(&self) {
        self.kept.lock().drain().for_each(|(handle, kept)| self.give_back(handle, kept));
    }

    fn gives_back(&self, handle: &FileHandle, stateid: Stateid) -> Status {
        let mut kept = self.kept.lock();
        let is_its = kept.get(handle).is_some_and(|kept| kept.stateid.other == stateid.other);
        match is_its.then(|| kept.remove(handle)).flatten() {
            Some(kept) => {
                self.give_back(handle.clone(), kept);
                Status::Ok
            }
            // The OPEN reply with the delegation may still be in flight.
            None => Status::BadStateid,
        }
    }

    fn run(&self, op: &CallbackOp) -> Option<CallbackReply> {
        match op {
            CallbackOp::LayoutRecall(_) => {
                let now = self.recorder.now_us();
                self.recorder.note(|record| record.recalls.push((now, self.client)));
                if !self.is_deaf {
                    self.count.send_modify(|count| *count += 1);
                }
                // The client has already discarded all its layouts.
                Some(CallbackReply::LayoutRecall(Err(Status::NoMatchingLayout)))
            }
            CallbackOp::Recall(_) if self.is_deaf => None,
            CallbackOp::Recall(args) => {
                let status = self.gives_back(&args.handle, args.stateid);
                Some(CallbackReply::Recall(if status == Status::Ok { Ok(()) } else { Err(status) }))
            }
            CallbackOp::NotifyLock(_) => Some(CallbackReply::NotifyLock(Ok(()))),
            _ => None,
        }
    }

    /// Replies to callbacks as Linux does, until the connection closes.
    pub async fn listen(self: Arc<Self>, mut calls: mpsc::Receiver<Bytes>, connection: Weak<Connection>) {
        while let Some(call) = calls.recv().await {
            let answer = self.back.lock().answer_each(call, |op| self.run(op));
            let (Some(answer), Some(connection)) = (answer.filter(|_| !self.is_deaf), connection.upgrade()) else {
                continue;
            };
            // If the reply is lost with the connection, the server retries the callback.
            let _ = connection.send(&answer).await;
        }
    }
}
