//! Shared write intents. Concurrent and consecutive mutations of one object through one node use one intent
//! ([`super::intent`]), since each WRITE would otherwise cost two RPCs to the file owner.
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
use forebay_vfs::{FileAttributes, SourceError, Time};
use parking_lot::Mutex;
use tokio::sync::{Notify, OnceCell, watch};

use super::intent::WriteIntent;

/// How long an intent lingers after a mutation. A synchronous writer sends its next WRITE sooner. A longer time would
/// send more readers to the source, for example those that follow a log file.
const LINGER: Duration = Duration::from_millis(20);
/// How long an intent accepts new mutations. Each must end well before the intent expires at the file owner.
const MAX_SHARED_AGE: Duration = Duration::from_secs(2);
/// How long a member of an intent that became invalid waits for the other members before it repeats the invalidation
/// itself. The source may have lost one of their calls.
const REINVALIDATE_DELAY: Duration = Duration::from_secs(1);

/// A write intent and the mutations that share it.
#[derive(Debug)]
struct SharedIntent {
    since: Instant,
    intent: OnceCell<Result<Mutex<Option<WriteIntent>>, SourceError>>,
    is_released: watch::Sender<bool>,
    members: Mutex<Members>,
    /// Notified when the intent is closed to new members, and when the last member leaves after that.
    wake: Notify,
}

#[derive(Debug)]
struct Members {
    in_flight: usize,
    total: usize,
    is_closed: bool,
    /// When the last member left.
    idle_since: Instant,
    /// The post-operation attributes, if there was only one mutation.
    after: Option<FileAttributes>,
    /// The latest mtime after any of them.
    modified: Option<Time>,
}

type OpenIntents = Arc<Mutex<HashMap<FileKey, Arc<SharedIntent>>>>;

/// The write intents that may still be joined.
#[derive(Debug, Default)]
pub struct SharedIntents(OpenIntents);

/// A mutation that shares an intent. Dropping it ends the mutation, whatever the outcome.
struct Member<'a> {
    open: &'a OpenIntents,
    key: FileKey,
    shared: Arc<SharedIntent>,
    after: Option<FileAttributes>,
}

impl SharedIntents {
    /// Runs `mutation` under an existing write intent, or under one that `acquire` acquires. `after` extracts the
    /// post-operation attributes from the result.
    ///
    /// # Errors
    ///
    /// The error of `acquire`, in which case nothing was mutated, or that of `mutation`.
    pub async fn change<T, H: Future<Output = Result<WriteIntent, SourceError>>>(
        &self,
        key: FileKey,
        acquire: impl Fn() -> H,
        mutation: impl Future<Output = Result<T, SourceError>>,
        after: impl FnOnce(&T) -> FileAttributes,
    ) -> Result<T, SourceError> {
        let mut member = self.join(key);
        let shared = member.shared.clone();
        let init = || async {
            let intent = acquire().await?;
            tokio::spawn(release_when_idle(self.0.clone(), key, shared.clone(), intent.ring_changes()));
            Ok(Mutex::new(Some(intent)))
        };
        if let Err(error) = shared.intent.get_or_init(init).await {
            return Err(*error);
        }
        let result = mutation.await;
        member.after = result.as_ref().ok().map(after);
        let is_valid = shared.is_valid();
        drop(member);
        if is_valid {
            return result;
        }
        // Ownership may have changed. The current file owner must learn of the mutation before the reply.
        let mut released = shared.is_released.subscribe();
        shared.close();
        tokio::select! {
            biased;
            _ = released.wait_for(|is_released| *is_released) => {}
            () = reinvalidate(acquire) => {}
        }
        result
    }

    /// Closes the object's shared intent, because no further mutation is expected soon.
    pub fn finish(&self, key: FileKey) {
        let shared = self.0.lock().get(&key).cloned();
        shared.into_iter().for_each(|shared| shared.close());
    }

    fn join(&self, key: FileKey) -> Member<'_> {
        let mut open = self.0.lock();
        let shared = match open.get(&key).filter(|shared| shared.try_join()) {
            Some(shared) => shared.clone(),
            None => {
                let shared = Arc::new(SharedIntent::new());
                open.insert(key, shared.clone());
                shared
            }
        };
        Member { open: &self.0, key, shared, after: None }
    }
}

impl SharedIntent {
    /// Creates a shared intent with one member.
    fn new() -> Self {
        let now = Instant::now();
        let members =
            Members { in_flight: 1, total: 1, is_closed: false, idle_since: now, after: None, modified: None };
        Self {
            since: now,
            intent: OnceCell::new(),
            is_released: watch::Sender::new(false),
            members: Mutex::new(members),
            wake: Notify::new(),
        }
    }

    /// Adds a member. Returns `false`, and closes the intent, if it cannot cover another mutation.
    fn try_join(&self) -> bool {
        let mut members = self.members.lock();
        let can_join = !members.is_closed
            && self.since.elapsed() < MAX_SHARED_AGE
            && match self.intent.get() {
                None => true,
                Some(Ok(intent)) => intent.lock().as_ref().is_some_and(WriteIntent::try_reuse),
                Some(Err(_)) => false,
            };
        if can_join {
            members.in_flight += 1;
            members.total += 1;
        } else {
            members.is_closed = true;
            self.wake.notify_one();
        }
        can_join
    }

    fn is_valid(&self) -> bool {
        let Some(Ok(intent)) = self.intent.get() else { return false };
        intent.lock().as_ref().is_some_and(WriteIntent::is_valid)
    }

    /// Closes the intent to new members.
    fn close(&self) {
        self.members.lock().is_closed = true;
        self.wake.notify_one();
    }

    /// Returns how much longer the intent lingers if no member joins, or `None` if it is due for release.
    fn linger_left(&self) -> Option<Duration> {
        let members = self.members.lock();
        match members.in_flight {
            0 if members.is_closed => None,
            0 => LINGER.checked_sub(members.idle_since.elapsed()).filter(|left| !left.is_zero()),
            _ => Some(LINGER),
        }
    }
}

/// Waits until an intent is idle, then releases it.
async fn release_when_idle(
    open: OpenIntents,
    key: FileKey,
    shared: Arc<SharedIntent>,
    mut ring_changes: watch::Receiver<u64>,
) {
    loop {
        let left = shared.linger_left().unwrap_or_default();
        tokio::select! {
            () = tokio::time::sleep(left) => {}
            () = shared.wake.notified() => {}
            // The handoff to a new file owner waits for this intent to end.
            _ = ring_changes.changed() => shared.close(),
        }
        let mut open = open.lock();
        // Checked under the lock, so that no member joins meanwhile.
        if shared.linger_left().is_none() && shared.intent.initialized() {
            if open.get(&key).is_some_and(|open| Arc::ptr_eq(open, &shared)) {
                open.remove(&key);
            }
            break;
        }
    }
    let intent = shared.intent.get().and_then(|intent| intent.as_ref().ok()?.lock().take());
    let (after, modified) = {
        let mut members = shared.members.lock();
        (members.after.take(), members.modified)
    };
    if let Some(intent) = intent {
        if let (None, Some(modified)) = (&after, modified) {
            intent.report_written(modified);
        }
        intent.release(after.as_ref()).await;
    }
    shared.is_released.send_replace(true);
}

/// Repeats the invalidation after a mutation, by acquiring and releasing a new intent.
async fn reinvalidate<H: Future<Output = Result<WriteIntent, SourceError>>>(acquire: impl Fn() -> H) {
    loop {
        tokio::time::sleep(REINVALIDATE_DELAY).await;
        if let Ok(intent) = acquire().await {
            return intent.release(None).await;
        }
    }
}

impl Drop for Member<'_> {
    fn drop(&mut self) {
        let mut open = self.open.lock();
        let mut members = self.shared.members.lock();
        members.in_flight -= 1;
        members.modified = members.modified.max(self.after.as_ref().map(|after| after.modified));
        if members.in_flight > 0 {
            return;
        }
        members.idle_since = Instant::now();
        // With several mutations, their order at the source is unknown.
        members.after = self.after.take().filter(|_| members.total == 1);
        match self.shared.intent.get() {
            Some(Ok(intent)) => intent.lock().iter().for_each(WriteIntent::mark_executed),
            // No intent was acquired.
            _ if open.get(&self.key).is_some_and(|shared| Arc::ptr_eq(shared, &self.shared)) => {
                drop(open.remove(&self.key))
            }
            _ => {}
        }
        if members.is_closed {
            self.shared.wake.notify_one();
        }
    }
}
