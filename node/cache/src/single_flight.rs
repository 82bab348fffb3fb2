//! Request coalescing: concurrent callers that need the same result share one request.
//!
//! The first caller for a key becomes the [`Leader`] and makes the request. Later callers wait for its [`Flight`].
//!
//! # Cancellation
//! * Dropping a flight affects no other caller.
//! * Dropping the leader frees the key. If it has published no result, its flights return `Unavailable`. A request that
//!   must outlive its caller therefore moves the leader into a task.

use std::{collections::BTreeMap, ops::RangeInclusive, sync::Arc};

use forebay_vfs::SourceError;
use futures_util::{
    FutureExt,
    future::{BoxFuture, Shared},
};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};

/// The result of a request in flight. Every clone receives it.
pub(crate) type Flight<V> = Shared<BoxFuture<'static, Result<V, SourceError>>>;

type Joined<K, V> = (Vec<(K, Flight<V>)>, Vec<(K, Leader<K, V>)>);

struct Flights<K, V> {
    by_key: Mutex<BTreeMap<K, Flight<V>>>,
    key_freed: Notify,
}

/// The flight of a task or channel, which returns `Unavailable` if that ends without a result.
fn flight_of<V: Clone, E>(
    result: impl Future<Output = Result<Result<V, SourceError>, E>> + Send + 'static,
) -> Flight<V> {
    result.map(|result| result.unwrap_or(Err(SourceError::Unavailable))).boxed().shared()
}

/// Runs a request as a task, for a caller that stores the flight in its own state rather than under a key.
pub(crate) fn spawn<V: Clone + Send + 'static>(
    request: impl Future<Output = Result<V, SourceError>> + Send + 'static,
) -> Flight<V> {
    flight_of(tokio::spawn(request))
}

/// The requests in flight, by key. Clones share them.
#[derive(Clone)]
pub(crate) struct SingleFlight<K, V>(Arc<Flights<K, V>>);

impl<K, V> Default for SingleFlight<K, V> {
    fn default() -> Self {
        Self(Arc::new(Flights { by_key: Mutex::default(), key_freed: Notify::new() }))
    }
}

impl<K: Clone + Ord, V: Clone + Send + 'static> SingleFlight<K, V> {
    /// The flight for a key, if there is one.
    pub(crate) fn get(&self, key: &K) -> Option<Flight<V>> {
        self.0.by_key.lock().get(key).cloned()
    }

    /// Joins the flight for a key, or begins one. Only the caller that begins it gets the leader.
    pub(crate) fn join(&self, key: K) -> (Flight<V>, Option<Leader<K, V>>) {
        let mut flights = self.0.by_key.lock();
        if let Some(flight) = flights.get(&key) {
            return (flight.clone(), None);
        }
        let (flight, leader) = self.begin(&mut flights, key);
        (flight, Some(leader))
    }

    /// The flights for a range of keys.
    pub(crate) fn within(&self, keys: RangeInclusive<K>) -> Vec<(K, Flight<V>)> {
        self.0.by_key.lock().range(keys).map(|(key, flight)| (key.clone(), flight.clone())).collect()
    }

    /// Waits until no key of a range has a leader. That may be later than their results.
    pub(crate) async fn until_free(&self, keys: RangeInclusive<K>) {
        loop {
            let freed = self.0.key_freed.notified();
            if self.0.by_key.lock().range(keys.clone()).next().is_none() {
                return;
            }
            freed.await;
        }
    }

    /// Returns the flights for those keys of a range that `is_wanted` accepts, after it has begun those that `missing`
    /// names, given the present ones. Also returns the leaders of the new ones.
    pub(crate) fn join_within(
        &self,
        keys: RangeInclusive<K>,
        is_wanted: impl Fn(&K) -> bool,
        missing: impl FnOnce(&[(K, Flight<V>)]) -> Vec<K>,
    ) -> Joined<K, V> {
        let mut flights = self.0.by_key.lock();
        let present = flights.range(keys).filter(|(key, _)| is_wanted(key));
        let (mut joined, mut leaders): (Vec<_>, _) =
            (present.map(|it| (it.0.clone(), it.1.clone())).collect(), Vec::new());
        for key in missing(&joined) {
            let (flight, leader) = self.begin(&mut flights, key.clone());
            joined.push((key.clone(), flight));
            leaders.push((key, leader));
        }
        (joined, leaders)
    }

    fn begin(&self, flights: &mut BTreeMap<K, Flight<V>>, key: K) -> (Flight<V>, Leader<K, V>) {
        let (sender, receiver) = oneshot::channel();
        let flight = flight_of(receiver);
        flights.insert(key.clone(), flight.clone());
        (flight, Leader { flights: self.0.clone(), key: Some(key), sender: Some(sender) })
    }
}

/// The right and the duty to make the request for a key.
pub(crate) struct Leader<K: Ord, V> {
    flights: Arc<Flights<K, V>>,
    /// `None` once the key is free, when it may belong to another leader.
    key: Option<K>,
    sender: Option<oneshot::Sender<Result<V, SourceError>>>,
}

impl<K: Ord, V> Leader<K, V> {
    /// Delivers the result. Until the leader is dropped, new callers also receive a value, which bridges the time that
    /// it takes to cache it. An error frees the key first, so that a caller's retry begins a new request.
    pub(crate) fn publish(&mut self, result: Result<V, SourceError>) {
        if result.is_err() {
            self.free_key();
        }
        if let Some(sender) = self.sender.take() {
            // All callers may have stopped waiting.
            let _ = sender.send(result);
        }
    }

    fn free_key(&mut self) {
        if let Some(key) = self.key.take() {
            let flight = self.flights.by_key.lock().remove(&key);
            // The flight may hold the last reference to a large result, so it is dropped outside the lock.
            drop(flight);
            self.flights.key_freed.notify_waiters();
        }
    }
}

impl<K: Ord, V> Drop for Leader<K, V> {
    fn drop(&mut self) {
        self.free_key();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn value_is_shared_until_the_leader_is_dropped() {
        let flights = SingleFlight::default();
        let (first, leader) = flights.join("key");
        let mut leader = leader.unwrap();
        assert!(flights.join("other").1.is_some());
        leader.publish(Ok(7));
        let (late, second_leader) = flights.join("key");
        assert!(second_leader.is_none());
        assert_eq!((first.await, late.await), (Ok(7), Ok(7)));
        drop(leader);
        assert!(flights.0.by_key.lock().is_empty());
    }

    #[tokio::test]
    async fn cancelled_leader_frees_the_key_and_fails_its_followers() {
        let flights = SingleFlight::<_, ()>::default();
        let leader = flights.join("key").1;
        let follower = flights.get(&"key").unwrap();
        drop(leader);
        assert_eq!(follower.await, Err(SourceError::Unavailable));
        assert!(flights.get(&"key").is_none());
    }

    #[tokio::test]
    async fn retry_after_an_error_begins_a_flight_that_outlives_the_failed_leader() {
        let flights = SingleFlight::<_, ()>::default();
        let (first, failed) = flights.join("key");
        let mut failed = failed.unwrap();
        failed.publish(Err(SourceError::Stale));
        assert_eq!(first.await, Err(SourceError::Stale));
        let retry = flights.join("key").1;
        drop(failed);
        assert!(retry.is_some() && flights.get(&"key").is_some());
    }
}
