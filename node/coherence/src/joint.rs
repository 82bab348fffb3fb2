//! Shared write intents. Concurrent and consecutive mutations of one object through one node use one intent
//! ([`super::holds`]), since each WRITE would otherwise cost two RPCs to the file owner.
//!
//! Invariants: a mutation is acknowledged either while its intent is valid or after the release. An idle intent is
//! released soon, because all nodes get the object's attributes from the source while it exists.

use std::{
    collections::HashMap,
    future::Future,
    sync::Arc,
    time::{Duration, Instant},
};

use forebay_meta::state::FileKey;
use forebay_vfs::{FileAttributes, SourceError};
use parking_lot::Mutex;
use tokio::sync::{Notify, OnceCell, watch};

use super::holds::Hold;

/// How long an intent lingers after a mutation. A synchronous writer sends its next WRITE sooner. A longer time would
/// send more readers to the source, for example those that follow a log file.
const KEPT: Duration = Duration::from_millis(20);
/// How long an intent accepts new mutations. Each must end well before the intent expires at the file owner.
const JOINED: Duration = Duration::from_secs(2);
/// How long a member of an intent that became invalid waits for the other members before it repeats the invalidation
/// itself. The source may have lost one of their calls.
const PATIENCE: Duration = Duration::from_secs(1);

/// A write intent and the mutations that share it.
#[derive(Debug)]
struct Joint {
    since: Instant,
    hold: OnceCell<Result<Mutex<Option<Hold>>, SourceError>>,
    is_over: watch::Sender<bool>,
    members: Mutex<Members>,
    /// Notified when the intent is closed to new members, and when the last member leaves after that.
    wake: Notify,
}

#[derive(Debug)]
struct Members {
    under_way: usize,
    ever: usize,
    is_closed: bool,
    /// When the last member left.
    idle_since: Instant,
    /// The post-operation attributes, if there was only one mutation.
    after: Option<FileAttributes>,
}

type Open = Arc<Mutex<HashMap<FileKey, Arc<Joint>>>>;

/// The write intents that may still be joined.
#[derive(Debug, Default)]
pub struct JointHolds(Open);

/// A mutation that shares an intent. Dropping it ends the mutation, whatever the outcome.
struct Member<'a> {
    open: &'a Open,
    key: FileKey,
    joint: Arc<Joint>,
    after: Option<FileAttributes>,
}

impl JointHolds {
    /// Runs `change` under an existing write intent, or under one that `hold` acquires. `after` extracts the
    /// post-operation attributes from the result.
    ///
    /// # Errors
    ///
    /// The error of `hold`, in which case nothing was mutated, or that of `change`.
    pub async fn change<T, H: Future<Output = Result<Hold, SourceError>>>(
        &self,
        key: FileKey,
        hold: impl Fn() -> H,
        change: impl Future<Output = Result<T, SourceError>>,
        after: impl FnOnce(&T) -> FileAttributes,
    ) -> Result<T, SourceError> {
        let mut member = self.join(key);
        let joint = member.joint.clone();
        let take = || async {
            let hold = hold().await?;
            tokio::spawn(keep(self.0.clone(), key, joint.clone(), hold.turns()));
            Ok(Mutex::new(Some(hold)))
        };
        if let Err(error) = joint.hold.get_or_init(take).await {
            return Err(*error);
        }
        let done = change.await;
        member.after = done.as_ref().ok().map(after);
        let is_in_force = joint.is_in_force();
        drop(member);
        if is_in_force {
            return done;
        }
        // Ownership may have changed. The current file owner must learn of the mutation before the reply.
        let mut over = joint.is_over.subscribe();
        joint.close();
        tokio::select! {
            biased;
            _ = over.wait_for(|is_over| *is_over) => {}
            () = make_sure(hold) => {}
        }
        done
    }

    /// Closes the object's shared intent, because no further mutation is expected soon.
    pub fn finish(&self, key: FileKey) {
        let joint = self.0.lock().get(&key).cloned();
        joint.into_iter().for_each(|joint| joint.close());
    }

    fn join(&self, key: FileKey) -> Member<'_> {
        let mut open = self.0.lock();
        let joint = match open.get(&key).filter(|joint| joint.take_in()) {
            Some(joint) => joint.clone(),
            None => {
                let joint = Arc::new(Joint::new());
                open.insert(key, joint.clone());
                joint
            }
        };
        Member { open: &self.0, key, joint, after: None }
    }
}

impl Joint {
    /// Creates a shared intent with one member.
    fn new() -> Self {
        let now = Instant::now();
        let members = Members { under_way: 1, ever: 1, is_closed: false, idle_since: now, after: None };
        Self {
            since: now,
            hold: OnceCell::new(),
            is_over: watch::Sender::new(false),
            members: Mutex::new(members),
            wake: Notify::new(),
        }
    }

    /// Adds a member. Returns `false`, and closes the intent, if it cannot cover another mutation.
    fn take_in(&self) -> bool {
        let mut members = self.members.lock();
        let serves = !members.is_closed
            && self.since.elapsed() < JOINED
            && match self.hold.get() {
                None => true,
                Some(Ok(hold)) => hold.lock().as_ref().is_some_and(Hold::serve_again),
                Some(Err(_)) => false,
            };
        if serves {
            members.under_way += 1;
            members.ever += 1;
        } else {
            members.is_closed = true;
            self.wake.notify_one();
        }
        serves
    }

    fn is_in_force(&self) -> bool {
        let Some(Ok(hold)) = self.hold.get() else { return false };
        hold.lock().as_ref().is_some_and(Hold::is_in_force)
    }

    /// Closes the intent to new members.
    fn close(&self) {
        self.members.lock().is_closed = true;
        self.wake.notify_one();
    }

    /// Returns how much longer the intent lingers if no member joins, or `None` if it is due for release.
    fn rest(&self) -> Option<Duration> {
        let members = self.members.lock();
        match members.under_way {
            0 if members.is_closed => None,
            0 => KEPT.checked_sub(members.idle_since.elapsed()).filter(|rest| !rest.is_zero()),
            _ => Some(KEPT),
        }
    }
}

/// Waits until an intent is idle, then releases it.
async fn keep(open: Open, key: FileKey, joint: Arc<Joint>, mut turns: watch::Receiver<u64>) {
    loop {
        let rest = joint.rest().unwrap_or_default();
        tokio::select! {
            () = tokio::time::sleep(rest) => {}
            () = joint.wake.notified() => {}
            // The handoff to a new file owner waits for this intent to end.
            _ = turns.changed() => joint.close(),
        }
        let mut open = open.lock();
        // Checked under the lock, so that no member joins meanwhile.
        if joint.rest().is_none() && joint.hold.initialized() {
            if open.get(&key).is_some_and(|open| Arc::ptr_eq(open, &joint)) {
                open.remove(&key);
            }
            break;
        }
    }
    let hold = joint.hold.get().and_then(|hold| hold.as_ref().ok()?.lock().take());
    let after = joint.members.lock().after.take();
    if let Some(hold) = hold {
        hold.release(after.as_ref()).await;
    }
    joint.is_over.send_replace(true);
}

/// Repeats the invalidation after a mutation, by acquiring and releasing a new intent.
async fn make_sure<H: Future<Output = Result<Hold, SourceError>>>(hold: impl Fn() -> H) {
    loop {
        tokio::time::sleep(PATIENCE).await;
        if let Ok(hold) = hold().await {
            return hold.release(None).await;
        }
    }
}

impl Drop for Member<'_> {
    fn drop(&mut self) {
        let mut open = self.open.lock();
        let mut members = self.joint.members.lock();
        members.under_way -= 1;
        if members.under_way > 0 {
            return;
        }
        members.idle_since = Instant::now();
        // With several mutations, their order at the source is unknown.
        members.after = self.after.take().filter(|_| members.ever == 1);
        match self.joint.hold.get() {
            Some(Ok(hold)) => hold.lock().iter().for_each(Hold::rests),
            // No intent was acquired.
            _ if open.get(&self.key).is_some_and(|joint| Arc::ptr_eq(joint, &self.joint)) => {
                drop(open.remove(&self.key))
            }
            _ => {}
        }
        if members.is_closed {
            self.joint.wake.notify_one();
        }
    }
}
