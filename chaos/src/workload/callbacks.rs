//! A light client's callback handling: layout recalls, delegation recalls, and the delegations that it holds.
//!
//! The client stops using cached data as soon as the delegation is recalled.

use std::{
    collections::HashMap,
    sync::{Arc, Weak},
};

use bytes::Bytes;
use forebay_client::{BackChannel, Connection};
use forebay_proto::nfs4::{
    FileHandle, Stateid, Status,
    callback::{CallbackOp, CallbackReply},
};
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc, watch};

use crate::record::Recorder;

/// A delegation and the data cached under it.
#[derive(Debug)]
struct Delegation {
    stateid: Stateid,
    /// The whole file, once it has been read.
    data: Option<Arc<Vec<Bytes>>>,
}

/// A delegation to return.
#[derive(Debug)]
pub(crate) struct DelegationReturn {
    pub stateid: Stateid,
    pub handle: FileHandle,
}

/// One client's callback state.
#[derive(Debug)]
pub(crate) struct Callbacks {
    client: u16,
    recorder: Arc<Recorder>,
    /// The client ignores callbacks and returns nothing. Nodes eventually stop sending it callbacks.
    pub ignores_callbacks: bool,
    back_channel: Mutex<BackChannel>,
    /// Number of layout recalls so far.
    layout_recalls: watch::Sender<u64>,
    delegations: Mutex<HashMap<FileHandle, Delegation>>,
    /// Queue of delegations to return.
    returns: mpsc::UnboundedSender<DelegationReturn>,
    /// Notified at CB_RECALL_SLOT, which Linux follows with a SEQUENCE.
    pub slot_recall: Notify,
}

impl Callbacks {
    /// Creates a client's callback state, and the receiver of the delegations that it must return.
    pub fn new(
        client: u16,
        recorder: Arc<Recorder>,
        ignores_callbacks: bool,
    ) -> (Arc<Self>, mpsc::UnboundedReceiver<DelegationReturn>) {
        let (returns, receiver) = mpsc::unbounded_channel();
        let (back_channel, layout_recalls, delegations) = (Mutex::default(), watch::Sender::new(0), Mutex::default());
        let slot_recall = Notify::new();
        let callbacks = Self {
            client,
            recorder,
            ignores_callbacks,
            back_channel,
            layout_recalls,
            delegations,
            returns,
            slot_recall,
        };
        (Arc::new(callbacks), receiver)
    }

    /// Subscribes to layout recalls.
    pub fn watch_layout_recalls(&self) -> watch::Receiver<u64> {
        self.layout_recalls.subscribe()
    }

    /// Records a new delegation.
    pub fn add_delegation(&self, handle: FileHandle, stateid: Stateid) {
        self.delegations.lock().insert(handle, Delegation { stateid, data: None });
    }

    fn queue_return(&self, handle: FileHandle, Delegation { stateid, .. }: Delegation) {
        // The client may have been dropped.
        let _ = self.returns.send(DelegationReturn { stateid, handle });
    }

    /// Caches a file's complete contents, if the client still holds its delegation.
    pub fn cache_data(&self, handle: &FileHandle, data: Vec<Bytes>) {
        if let Some(delegation) = self.delegations.lock().get_mut(handle) {
            delegation.data = Some(Arc::new(data));
        }
    }

    /// Calls `f` on a file's cached contents, if any. No delegation is returned during the call.
    pub fn with_cached<T>(&self, handle: &FileHandle, f: impl FnOnce(&[Bytes]) -> T) -> Option<T> {
        let delegations = self.delegations.lock();
        delegations.get(handle)?.data.as_ref().map(|data| f(data))
    }

    /// Returns all delegations after the server reports revoked state. The replies identify the revoked ones.
    pub fn return_all(&self) {
        self.delegations.lock().drain().for_each(|(handle, delegation)| self.queue_return(handle, delegation));
    }

    fn recall(&self, handle: &FileHandle, stateid: Stateid) -> Status {
        let mut delegations = self.delegations.lock();
        let is_held = delegations.get(handle).is_some_and(|delegation| delegation.stateid.other == stateid.other);
        match is_held.then(|| delegations.remove(handle)).flatten() {
            Some(delegation) => {
                self.queue_return(handle.clone(), delegation);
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
                self.recorder.with_record(|record| record.recalls.push((now, self.client)));
                if !self.ignores_callbacks {
                    self.layout_recalls.send_modify(|count| *count += 1);
                }
                // The client has already discarded all its layouts.
                Some(CallbackReply::LayoutRecall(Err(Status::NoMatchingLayout)))
            }
            CallbackOp::Recall(_) | CallbackOp::RecallSlot(_) if self.ignores_callbacks => None,
            CallbackOp::RecallSlot(_) => {
                self.slot_recall.notify_one();
                Some(CallbackReply::RecallSlot(Ok(())))
            }
            CallbackOp::Recall(args) => {
                let status = self.recall(&args.handle, args.stateid);
                Some(CallbackReply::Recall(if status == Status::Ok { Ok(()) } else { Err(status) }))
            }
            CallbackOp::NotifyLock(_) => Some(CallbackReply::NotifyLock(Ok(()))),
            _ => None,
        }
    }

    /// Replies to callbacks as Linux does, until the connection closes.
    pub async fn listen(self: Arc<Self>, mut calls: mpsc::Receiver<Bytes>, connection: Weak<Connection>) {
        while let Some(call) = calls.recv().await {
            let reply = self.back_channel.lock().handle_with(call, |op| self.run(op));
            let (Some(reply), Some(connection)) = (reply.filter(|_| !self.ignores_callbacks), connection.upgrade())
            else {
                continue;
            };
            // If the reply is lost with the connection, the server retries the callback.
            let _ = connection.send(&reply).await;
        }
    }
}
