//! Lets one user's revalidations share a COMPOUND while they wait for a slot.
//!
//! The first to wait leads a group, which is closed when it gets its slot. A member that the COMPOUND did not reach,
//! because another failed or the leader was cancelled, makes a call of its own. Names are not grouped: many are missing,
//! and each of those would end the COMPOUND.

use std::{
    collections::HashMap,
    sync::{Arc, Weak},
};

use forebay_vfs::{
    Credentials, ObjectId, SourceError,
    remote::{LookupOptions, LookupResult, LookupTarget, RequestContext},
};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::{Nfs4Source, lookup_batch::Capacity};
use crate::counters::Kind;

/// Servers run a COMPOUND's operations one after another, so a larger group would delay its members.
const MEMBERS_MAX: usize = 32;
/// PUTFH, GETATTR and ACCESS.
const OPERATIONS_EACH: usize = 3;

type Reply = Result<LookupResult, SourceError>;
type Members = Mutex<Vec<(LookupTarget, oneshot::Sender<Reply>)>>;
/// The user, and whether the access mask is wanted.
type Key = (Credentials, bool);

/// The groups that accept members.
#[derive(Debug, Default)]
pub(super) struct Groups(Mutex<HashMap<Key, Weak<Members>>>);

/// A group's leader. Dropping it closes the group.
struct Leader<'a> {
    groups: &'a Groups,
    key: Key,
    members: Arc<Members>,
}

impl Groups {
    /// Adds a target to a group of fewer than `max`, or to a new one, which the caller leads.
    fn join(&self, key: Key, target: LookupTarget, max: usize) -> (oneshot::Receiver<Reply>, Option<Leader<'_>>) {
        let (sender, receiver) = oneshot::channel();
        let mut groups = self.0.lock();
        if let Some(members) = groups.get(&key).and_then(Weak::upgrade).filter(|members| members.lock().len() < max) {
            members.lock().push((target, sender));
            return (receiver, None);
        }
        let members = Arc::new(Mutex::new(vec![(target, sender)]));
        groups.insert(key.clone(), Arc::downgrade(&members));
        (receiver, Some(Leader { groups: self, key, members }))
    }
}

impl Leader<'_> {
    fn close(self) -> (Vec<LookupTarget>, Vec<Option<oneshot::Sender<Reply>>>) {
        let members = self.members.clone();
        drop(self);
        let members = std::mem::take(&mut *members.lock());
        members.into_iter().map(|(target, sender)| (target, Some(sender))).unzip()
    }
}

impl Drop for Leader<'_> {
    fn drop(&mut self) {
        let mut groups = self.groups.0.lock();
        if groups.get(&self.key).is_some_and(|open| open.as_ptr() == Arc::as_ptr(&self.members)) {
            groups.remove(&self.key);
        }
    }
}

impl Nfs4Source {
    /// Looks up an object in a group, if no slot is free. `None` means that the caller has to make its own call.
    pub(super) async fn lookup_in_group(&self, by: &RequestContext, id: &ObjectId, access: bool) -> Option<Reply> {
        let session = self.engine.session.borrow().clone()?;
        let class = self.engine.share.class(Kind::Look, 0, false);
        if !session.scheduler.must_wait(class) {
            return None;
        }
        let capacity = Capacity::of(&session);
        let max = (capacity.operations / OPERATIONS_EACH).min(MEMBERS_MAX);
        let (reply, leader) = self.groups.join((by.user.clone(), access), LookupTarget::Object(*id), max);
        if let Some(leader) = leader {
            let slot = session.acquire_slot(class).await.ok()?;
            let (targets, mut senders) = leader.close();
            let want = LookupOptions { access, ..LookupOptions::default() };
            for (index, result) in self.lookup_on_slot(by, &targets, want, (slot, capacity)).await {
                // A call of its own repeats an ACCESS that the server has delayed.
                let lacks_access =
                    matches!(&result, Ok(LookupResult { object: Ok(it), .. }) if access && it.access.is_none());
                if let Some(sender) = senders[index].take().filter(|_| !lacks_access) {
                    // The member may have been cancelled.
                    let _ = sender.send(result);
                }
            }
        }
        reply.await.ok()
    }
}
