//! Lets the revalidations that are waiting share a COMPOUND.
//!
//! The first to wait leads a group, which is closed when it is sent. Requests for attributes alone are grouped whatever
//! their users, and wait briefly if others are likely to follow. Those with ACCESS are grouped by user, while they wait for a slot.
//! A member makes a call of its own if the COMPOUND is slow, has not reached it, or has failed for another user. Names are not grouped:
//! many are missing, and each of those would end the COMPOUND.

use std::{
    collections::HashMap,
    sync::{
        Arc, Weak,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use forebay_vfs::{
    Credentials, ObjectId, SourceError,
    remote::{CROWD, LookupOptions, LookupResult, LookupTarget, RequestContext},
};
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, oneshot},
    time::timeout,
};

use super::{Nfs4Source, lookup_batch::Capacity};
use crate::counters::Kind;

/// Servers run a COMPOUND's operations one after another, so a larger group would delay its members.
const OBJECTS_MAX: usize = 32;
/// A group waits if a [`CROWD`] of them is in flight. It waits until it is full or another returns, and
/// at most for the round-trip time divided by this.
const WAIT_DIVISOR: u32 = 4;
/// A group that takes this many round trips plus this time may contain a file that the server holds up.
const SLOW_ROUND_TRIPS: u32 = 4;
const SLOW_SLACK: Duration = Duration::from_millis(250);

type Reply = Result<LookupResult, SourceError>;
type Members = Vec<(ObjectId, Vec<(Credentials, oneshot::Sender<Reply>)>)>;
/// The user, if the access mask is wanted, and whether the files are recalled.
type Key = (Option<Credentials>, bool);

#[derive(Debug, Default)]
struct Group {
    members: Mutex<Members>,
    filled: Notify,
}

#[derive(Debug, Default)]
pub(super) struct Groups {
    /// The groups that accept members.
    open: Mutex<HashMap<Key, Weak<Group>>>,
    /// The number of groups in flight.
    sent: AtomicUsize,
    returned: Notify,
}

/// Counts a group as in flight until it is dropped.
struct InFlight<'a>(&'a Groups);

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        self.0.sent.fetch_sub(1, Relaxed);
        self.0.returned.notify_waiters();
    }
}

/// A group's leader. Dropping it closes the group.
struct Leader<'a> {
    groups: &'a Groups,
    key: Key,
    group: Arc<Group>,
}

impl Groups {
    /// Adds an object to a group of at most `max`, or to a new one, which the caller leads.
    fn join(
        &self,
        key: Key,
        (id, user): (ObjectId, &Credentials),
        max: usize,
    ) -> (oneshot::Receiver<Reply>, Option<Leader<'_>>) {
        let (sender, receiver) = oneshot::channel();
        let sender = (user.clone(), sender);
        let mut open = self.open.lock();
        if let Some(group) = open.get(&key).and_then(Weak::upgrade) {
            let mut members = group.members.lock();
            if let Some((_, senders)) = members.iter_mut().find(|(member, _)| *member == id) {
                senders.push(sender);
                return (receiver, None);
            }
            if members.len() < max {
                members.push((id, vec![sender]));
                return (receiver, None);
            }
            group.filled.notify_one();
        }
        let group = Arc::new(Group { members: Mutex::new(vec![(id, vec![sender])]), filled: Notify::new() });
        open.insert(key.clone(), Arc::downgrade(&group));
        (receiver, Some(Leader { groups: self, key, group }))
    }
}

impl Leader<'_> {
    async fn until_due(&self, round_trip: impl FnOnce() -> Duration) {
        // One call may check a directory and a file.
        tokio::task::yield_now().await;
        let returned = self.groups.returned.notified();
        if self.groups.sent.load(Relaxed) >= CROWD {
            tokio::select! {
                _ = timeout(round_trip() / WAIT_DIVISOR, returned) => {}
                () = self.group.filled.notified() => {}
            }
        }
    }

    fn close(self) -> Members {
        let group = self.group.clone();
        drop(self);
        std::mem::take(&mut *group.members.lock())
    }
}

impl Drop for Leader<'_> {
    fn drop(&mut self) {
        let mut open = self.groups.open.lock();
        if open.get(&self.key).is_some_and(|group| group.as_ptr() == Arc::as_ptr(&self.group)) {
            open.remove(&self.key);
        }
    }
}

/// Whether a reply answers a member. `is_own`: the COMPOUND was sent as the member's user.
fn is_conclusive(reply: &Reply, want: LookupOptions, is_own: bool) -> bool {
    match reply {
        // A call of its own repeats an ACCESS that the server has delayed.
        Ok(LookupResult { object: Ok(object), .. }) => !want.access || object.access.is_some(),
        // With `subtree_check`, even STALE depends on the user. A call of its own survives the failure of a recall.
        Ok(LookupResult { object: Err(error), .. }) | Err(error) => {
            is_own && (want.access && !want.recalls || matches!(error, SourceError::Stale | SourceError::BadHandle))
        }
    }
}

impl Nfs4Source {
    /// Looks up an object in a group. `None` means that the caller has to make its own call.
    pub(super) async fn lookup_in_group(
        &self,
        by: &RequestContext,
        id: &ObjectId,
        want: LookupOptions,
    ) -> Option<Reply> {
        let LookupOptions { access, recalls, .. } = want;
        let session = self.engine.session.borrow().clone()?;
        let class = self.engine.share.class(Kind::Look, 0, false);
        if access && !session.scheduler.must_wait(class) {
            return None;
        }
        let capacity = Capacity::of(&session);
        // PUTFH, READ, GETATTR and ACCESS.
        let max = (capacity.operations / (2 + usize::from(recalls) + usize::from(access))).min(OBJECTS_MAX);
        let (reply, leader) = self.groups.join((access.then(|| by.user.clone()), recalls), (*id, &by.user), max);
        if let Some(leader) = leader {
            let round_trip = || self.engine.flow.load().round_trip;
            if !access {
                leader.until_due(round_trip).await;
            }
            let slot = session.acquire_slot(class).await.ok()?;
            let mut members = leader.close();
            let targets: Vec<_> = members.iter().map(|(id, _)| LookupTarget::Object(*id)).collect();
            self.groups.sent.fetch_add(1, Relaxed);
            let _in_flight = InFlight(&self.groups);
            let results = self.lookup_on_slot(by, &targets, want, (slot, capacity));
            let results = match targets.len() {
                1 => results.await,
                _ => {
                    forebay_percore::time::timeout(SLOW_ROUND_TRIPS * round_trip() + SLOW_SLACK, results).await.ok()?
                }
            };
            for (index, result) in results {
                for (user, sender) in members[index].1.drain(..) {
                    if is_conclusive(&result, want, user == by.user) {
                        // The member may have been cancelled.
                        drop(sender.send(result.clone()));
                    }
                }
            }
        }
        reply.await.ok()
    }
}
