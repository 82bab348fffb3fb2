//! The gRPC channels to other nodes. Each has a task, and a fleet of Spot nodes has new members without end.

use std::{
    collections::HashMap,
    hash::Hash,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use tonic::transport::Channel;

/// A channel that has been unused for this long is dropped when another is added. Its calls in flight continue.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Channels by destination, each with the time of its last use.
#[derive(Debug)]
pub struct ChannelCache<K>(Mutex<HashMap<K, (Channel, Instant)>>);

impl<K> Default for ChannelCache<K> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<K: Eq + Hash> ChannelCache<K> {
    /// Returns the channel for `key`, which `create` makes if there is none.
    ///
    /// # Errors
    /// `create` fails.
    pub fn get<E>(&self, key: K, now: Instant, create: impl FnOnce() -> Result<Channel, E>) -> Result<Channel, E> {
        let mut channels = self.0.lock();
        if let Some((channel, used)) = channels.get_mut(&key) {
            *used = now;
            return Ok(channel.clone());
        }
        channels.retain(|_, (_, used)| now.saturating_duration_since(*used) < IDLE_TIMEOUT);
        create().inspect(|channel| drop(channels.insert(key, (channel.clone(), now))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn channels_to_departed_nodes_are_dropped_and_one_in_use_stays() {
        let (cache, start, mut created) = (ChannelCache::default(), Instant::now(), 0);
        for newcomer in 1..=100 {
            for node in [0, newcomer] {
                let create = || {
                    created += 1;
                    Ok::<_, ()>(Channel::from_static("http://127.0.0.1:1").connect_lazy())
                };
                cache.get(node, start + IDLE_TIMEOUT / 2 * newcomer, create).unwrap();
            }
        }
        assert_eq!((created, cache.0.lock().len()), (101, 3));
    }
}
