//! Shares read-only calls among concurrent callers, without making any result older than it would have been.
//!
//! A caller takes only the result of a call that began after its own arrival. Callers that arrive during a call wait for
//! its end and share the next one. If the operation begins by checking a cache, that next call usually sends no request.
//! A call that takes long lets the next one begin beside it, up to a few for each key.

use std::{
    any::Any,
    collections::HashMap,
    fmt,
    hash::Hash,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use tokio::{
    sync::watch,
    time::{Instant, timeout_at},
};

/// A call holds up the next one for at most this long, because the source may have lost or postponed it.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(1);
/// The calls of one key that may run at once. Each takes a slot at the source, also if the object hangs there.
const RUNNING_MAX: usize = 4;

type Outcome = Option<Arc<dyn Any + Send + Sync>>;

/// The calls in progress. A key must contain everything that the result depends on, including the user.
pub struct SharedCalls<K>(Mutex<Table<K>>);

struct Table<K> {
    running: HashMap<K, OfKey>,
    /// The number of calls that have begun. Unlike a clock, it orders any two events.
    begun: u64,
}

#[derive(Default)]
struct OfKey {
    /// The oldest first.
    calls: Vec<Running>,
    ended: watch::Sender<()>,
}

struct Running {
    number: u64,
    began: Instant,
    outcome: watch::Sender<Outcome>,
}

enum Turn<'a, K: Eq + Hash> {
    Lead(Leader<'a, K>),
    /// The call began after the caller arrived.
    Join(watch::Receiver<Outcome>),
    /// The calls are too old for the caller, who waits until one ends, or until the given time.
    Wait(watch::Receiver<()>, Option<Instant>),
}

/// The caller that runs a call. If it is cancelled, one of its followers runs another.
struct Leader<'a, K: Eq + Hash> {
    calls: &'a SharedCalls<K>,
    key: &'a K,
    number: u64,
    outcome: watch::Sender<Outcome>,
}

impl<K> Default for SharedCalls<K> {
    fn default() -> Self {
        Self(Mutex::new(Table { running: HashMap::new(), begun: 0 }))
    }
}

impl<K> fmt::Debug for SharedCalls<K> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SharedCalls").finish_non_exhaustive()
    }
}

impl<K> SharedCalls<K> {
    fn table(&self) -> MutexGuard<'_, Table<K>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<K: Clone + Eq + Hash> SharedCalls<K> {
    /// Runs `operation`, or returns the result of another caller's with the same key that began after this call did.
    /// The operation must therefore validate cached state as of the time at which it runs, not as of its caller's arrival.
    pub fn share<V, F>(&self, key: K, operation: impl FnOnce() -> F) -> impl Future<Output = V>
    where
        V: Clone + Send + Sync + 'static,
        F: Future<Output = V>,
    {
        self.share_spaced(key, (WAIT_TIMEOUT, None), operation)
    }

    /// As [`SharedCalls::share`], but a call holds up the next one only for `spacing`. With `since`, the caller
    /// also takes the result of a running call that began no earlier than that.
    pub async fn share_spaced<V, F>(
        &self,
        key: K,
        (spacing, since): (Duration, Option<std::time::Instant>),
        operation: impl FnOnce() -> F,
    ) -> V
    where
        V: Clone + Send + Sync + 'static,
        F: Future<Output = V>,
    {
        let mut arrived = None;
        let leader = loop {
            match self.take_turn(&key, (spacing, since), &mut arrived) {
                Turn::Lead(leader) => break leader,
                Turn::Wait(mut ended, Some(until)) => drop(timeout_at(until, ended.changed()).await),
                Turn::Wait(mut ended, None) => drop(ended.changed().await),
                Turn::Join(mut outcome) => {
                    let _ = outcome.changed().await;
                    let shared = outcome.borrow().clone();
                    if let Some(value) = shared.as_deref().and_then(|value| value.downcast_ref::<V>()) {
                        return value.clone();
                    }
                }
            }
        };
        let value = operation().await;
        let outcome = leader.outcome.clone();
        // Followers that wake up must find the key free.
        drop(leader);
        if outcome.receiver_count() > 0 {
            outcome.send_replace(Some(Arc::new(value.clone())));
        }
        value
    }

    fn take_turn<'a>(
        &'a self,
        key: &'a K,
        (spacing, since): (Duration, Option<std::time::Instant>),
        arrived: &mut Option<u64>,
    ) -> Turn<'a, K> {
        let (mut table, now) = (self.table(), Instant::now());
        let arrived = *arrived.get_or_insert(table.begun);
        if let Some(OfKey { calls, ended }) = table.running.get(key) {
            let is_recent = |call: &Running| since.is_some_and(|since| call.began.into_std() >= since);
            if let Some(call) = calls.iter().find(|call| call.number > arrived || is_recent(call)) {
                return Turn::Join(call.outcome.subscribe());
            }
            if calls.len() >= RUNNING_MAX {
                return Turn::Wait(ended.subscribe(), None);
            }
            if let Some(due) = calls.last().map(|call| call.began + spacing).filter(|due| now < *due) {
                return Turn::Wait(ended.subscribe(), Some(due));
            }
        }
        table.begun += 1;
        let (number, outcome) = (table.begun, watch::Sender::new(None));
        table.running.entry(key.clone()).or_default().calls.push(Running {
            number,
            began: now,
            outcome: outcome.clone(),
        });
        Turn::Lead(Leader { calls: self, key, number, outcome })
    }
}

impl<K: Eq + Hash> Drop for Leader<'_, K> {
    fn drop(&mut self) {
        let mut table = self.calls.table();
        let Some(OfKey { calls, ended }) = table.running.get_mut(self.key) else { return };
        calls.retain(|call| call.number != self.number);
        ended.send_replace(());
        if calls.is_empty() {
            table.running.remove(self.key);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use tokio::{task::JoinSet, time::sleep};

    use super::*;

    const ROUND_TRIP: Duration = Duration::from_millis(70);

    /// Each caller changes the source before it calls, so a result from before its arrival would be detected.
    #[tokio::test(start_paused = true)]
    async fn no_result_is_older_than_its_call_although_callers_are_cancelled_and_requests_hang() {
        for seed in 0..50 {
            println!("seed {seed}");
            let mut random = fastrand::Rng::with_seed(seed);
            let state = Arc::new((SharedCalls::default(), AtomicU64::new(0), AtomicU64::new(0)));
            let mut callers = JoinSet::new();
            for _ in 0..300 {
                let (state, arrival) = (state.clone(), Duration::from_millis(random.u64(..700)));
                let latency = if random.u8(..20) == 0 { 5 * WAIT_TIMEOUT } else { ROUND_TRIP };
                let limit = if random.u8(..5) == 0 { ROUND_TRIP / 2 } else { 7 * WAIT_TIMEOUT };
                callers.spawn(async move {
                    let (calls, version, requests) = &*state;
                    sleep(arrival).await;
                    let written = version.fetch_add(1, Ordering::Relaxed) + 1;
                    let read = calls.share((), || async {
                        requests.fetch_add(1, Ordering::Relaxed);
                        let seen = version.load(Ordering::Relaxed);
                        sleep(latency).await;
                        seen
                    });
                    match tokio::time::timeout(limit, read).await {
                        Ok(seen) => assert!(seen >= written, "version {seen} after {written}"),
                        Err(_) => assert!(limit < ROUND_TRIP, "a caller waited for more than one slow request"),
                    }
                });
            }
            callers.join_all().await;
            assert!(state.2.load(Ordering::Relaxed) <= 30, "{:?} requests", state.2);
            assert!(state.0.table().running.is_empty());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn key_that_hangs_has_few_calls_and_the_other_callers_share_the_next() {
        let state = Arc::new((SharedCalls::default(), AtomicU64::new(0), watch::Sender::new(false)));
        let mut callers = JoinSet::new();
        for _ in 0..100 {
            let state = state.clone();
            callers.spawn(async move {
                let (calls, requests, is_answering) = &*state;
                let request = || async {
                    requests.fetch_add(1, Ordering::Relaxed);
                    is_answering.subscribe().wait_for(|it| *it).await.unwrap();
                    sleep(ROUND_TRIP).await;
                };
                calls.share_spaced((), (ROUND_TRIP / 4, None), request).await;
            });
            sleep(WAIT_TIMEOUT).await;
        }
        assert_eq!(state.1.load(Ordering::Relaxed), RUNNING_MAX as u64);
        state.2.send_replace(true);
        callers.join_all().await;
        assert_eq!(state.1.load(Ordering::Relaxed), RUNNING_MAX as u64 + 1);
    }

    #[tokio::test(start_paused = true)]
    async fn request_that_hangs_delays_the_next_briefly_and_other_keys_not_at_all() {
        let (calls, start) = (SharedCalls::default(), Instant::now());
        let call = async |key| calls.share(key, || async { start.elapsed() }).await;
        tokio::select! {
            biased;
            _ = calls.share("a", std::future::pending::<Duration>) => unreachable!(),
            waits = async { (call("b").await, call("a").await) } => assert_eq!(waits, (Duration::ZERO, WAIT_TIMEOUT)),
        }
    }
}
