//! A bounded table of GSS contexts by handle.
//!
//! It has a total limit and a limit per client address, and evicts the least recently used entries.

use std::{
    net::IpAddr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Instant,
};

use ahash::HashMap;

/// A context handle: the boot epoch of the creating process, followed by random bytes.
pub type Handle = [u8; 16];

/// At a limit, one in this many entries is evicted, which amortizes the search for the oldest.
const EVICT_ONE_IN: usize = 16;

#[derive(Debug)]
struct Entry<T> {
    address: IpAddr,
    expires: Instant,
    /// The value of the table's use counter at the last use.
    used: AtomicU64,
    value: Arc<T>,
}

#[derive(Debug)]
pub struct Table<T> {
    entries: HashMap<Handle, Entry<T>>,
    per_address: HashMap<IpAddr, usize>,
    uses: AtomicU64,
    /// The total limit and the limit per address.
    limits: (usize, usize),
}

impl<T> Table<T> {
    pub fn new(total_max: usize, address_max: usize) -> Self {
        Self {
            entries: HashMap::default(),
            per_address: HashMap::default(),
            uses: AtomicU64::new(1),
            limits: (total_max, address_max),
        }
    }

    pub fn len(&self) -> usize {
        self.entries.len()
    }

    pub fn find(&self, handle: &Handle, now: Instant) -> Option<&Arc<T>> {
        let entry = self.entries.get(handle).filter(|entry| entry.expires > now)?;
        entry.used.store(self.uses.fetch_add(1, Ordering::Relaxed), Ordering::Relaxed);
        Some(&entry.value)
    }

    /// Inserts an entry unless the handle has an unexpired one. Returns the entry that is in the table.
    pub fn add(
        &mut self,
        handle: Handle,
        (address, expires): (IpAddr, Instant),
        value: Arc<T>,
        now: Instant,
    ) -> Arc<T> {
        if let Some(existing) = self.find(&handle, now) {
            return existing.clone();
        }
        self.remove(&handle);
        let (total_max, address_max) = self.limits;
        if self.per_address.get(&address).is_some_and(|count| *count >= address_max) {
            self.evict(address_max / EVICT_ONE_IN, |entry| entry.address == address, now);
        }
        if self.entries.len() >= total_max {
            self.evict(total_max / EVICT_ONE_IN, |_| true, now);
        }
        let used = AtomicU64::new(self.uses.fetch_add(1, Ordering::Relaxed));
        *self.per_address.entry(address).or_default() += 1;
        self.entries.insert(handle, Entry { address, expires, used, value: value.clone() });
        value
    }

    pub fn remove(&mut self, handle: &Handle) {
        let Some(entry) = self.entries.remove(handle) else { return };
        if let Some(count) = self.per_address.get_mut(&entry.address) {
            *count -= 1;
            if *count == 0 {
                self.per_address.remove(&entry.address);
            }
        }
    }

    /// Evicts the expired entries among those `filter`, then the least recently used until `count` are gone.
    fn evict(&mut self, count: usize, filter: impl Fn(&Entry<T>) -> bool, now: Instant) {
        let candidates = self.entries.iter().filter(|(_, entry)| filter(entry));
        let last_use = |entry: &Entry<T>| if entry.expires > now { entry.used.load(Ordering::Relaxed) } else { 0 };
        let mut candidates: Vec<(u64, Handle)> = candidates.map(|(handle, entry)| (last_use(entry), *handle)).collect();
        candidates.sort_unstable();
        let expired = candidates.iter().take_while(|(used, _)| *used == 0).count();
        candidates.truncate(expired.max(count).max(1));
        candidates.iter().for_each(|(_, handle)| self.remove(handle));
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn handle(number: u32) -> Handle {
        let mut handle = Handle::default();
        handle[..4].copy_from_slice(&number.to_be_bytes());
        handle
    }

    #[test]
    fn eviction_is_lru_and_limited_per_address() {
        let now = Instant::now();
        let (one, other) = ("10.0.0.1".parse().unwrap(), "10.0.0.2".parse().unwrap());
        let mut table = Table::new(64, 32);
        let add = |table: &mut Table<u32>, address: IpAddr, number: u32| {
            table.add(handle(number), (address, now + Duration::from_secs(9)), Arc::new(number), now);
        };
        (0..20).for_each(|number| add(&mut table, one, number));
        for number in 100..1000 {
            add(&mut table, other, number);
            assert!(table.find(&handle(100), now).is_some(), "it is used all the time");
            assert!(table.len() <= 20 + 32);
        }
        assert!((0..20).all(|number| table.find(&handle(number), now).is_some()), "the limit is per address");
        assert!(table.find(&handle(999), now).is_some() && table.find(&handle(900), now).is_none());
        for number in 1000..2000 {
            add(&mut table, [10, 0, (number >> 8) as u8, number as u8].into(), number);
            assert!(table.len() <= 64);
        }
        assert_eq!(table.per_address.values().sum::<usize>(), table.len());
    }

    #[test]
    fn expired_contexts_are_not_found_and_are_evicted_first() {
        let (now, address) = (Instant::now(), "fd00::1".parse().unwrap());
        let mut table = Table::new(32, 32);
        let expires = |number: u32| now + Duration::from_secs(if number < 10 { 1 } else { 100 });
        (0..32).for_each(|number| drop(table.add(handle(number), (address, expires(number)), Arc::new(number), now)));
        let later = now + Duration::from_secs(2);
        assert!(table.find(&handle(3), now).is_some() && table.find(&handle(3), later).is_none());
        table.add(handle(50), (address, expires(50)), Arc::new(50), later);
        assert_eq!(table.len(), 23);
        // An existing entry is not replaced.
        assert_eq!(*table.add(handle(50), (address, expires(50)), Arc::new(51), later), 50);
        table.remove(&handle(50));
        table.remove(&handle(50));
        assert_eq!((table.len(), table.per_address[&address]), (22, 22));
    }
}
