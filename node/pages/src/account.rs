//! The accounts of the memory that buffers hold.
//!
//! An [`Account`] has one limit for the whole node. Each user, such as an export, draws on it through a
//! [child](Account::child) with a lower limit. One whose buffers are stuck therefore leaves the rest to the others, and the
//! total does not depend on the number of children. Waiters are served in order: first by their child, then by its parent.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering::SeqCst},
};

use tokio::sync::{Mutex, Notify};

#[derive(Debug, Default)]
struct Level {
    limit: AtomicUsize,
    used: AtomicUsize,
    waiters: AtomicUsize,
    /// Only the first waiter has this lock, and waits for `released`.
    queue: Mutex<()>,
    released: Notify,
}

/// Bytes under a limit. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct Account {
    own: Arc<Level>,
    parent: Option<Arc<Level>>,
}

/// Bytes of an account, which are released on drop. It stays with the buffer that it stands for.
#[derive(Debug)]
pub struct Charge {
    own: Part,
    parent: Option<Part>,
}

#[derive(Debug)]
struct Part {
    level: Arc<Level>,
    bytes: usize,
}

struct Waiter<'a>(&'a Level);

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        self.0.waiters.fetch_sub(1, SeqCst);
    }
}

impl Level {
    fn take(self: &Arc<Self>, bytes: usize) -> Option<Part> {
        let limit = self.limit.load(SeqCst);
        self.used.fetch_update(SeqCst, SeqCst, |used| Some(used + bytes).filter(|used| *used <= limit)).ok()?;
        Some(Part { level: self.clone(), bytes })
    }

    fn take_unless_awaited(self: &Arc<Self>, bytes: usize) -> Option<Part> {
        if self.waiters.load(SeqCst) > 0 { None } else { self.take(bytes) }
    }

    async fn wait_for(self: &Arc<Self>, bytes: usize) -> Part {
        if let Some(part) = self.take_unless_awaited(bytes) {
            return part;
        }
        self.waiters.fetch_add(1, SeqCst);
        let _waiter = Waiter(self);
        let _turn = self.queue.lock().await;
        loop {
            let released = self.released.notified();
            if let Some(part) = self.take(bytes) {
                return part;
            }
            released.await;
        }
    }
}

impl Part {
    fn resize(&mut self, bytes: usize) {
        let (level, before) = (&self.level, std::mem::replace(&mut self.bytes, bytes));
        if bytes != before {
            level.used.fetch_add(bytes.wrapping_sub(before), SeqCst);
        }
        if bytes < before && level.waiters.load(SeqCst) > 0 {
            level.released.notify_waiters();
        }
    }
}

impl Drop for Part {
    fn drop(&mut self) {
        self.resize(0);
    }
}

impl Account {
    pub fn new(limit: usize) -> Self {
        let account = Self::default();
        account.set_limit(limit);
        account
    }

    /// A child has no children.
    pub fn child(&self, limit: usize) -> Self {
        debug_assert!(self.parent.is_none());
        Self { parent: Some(self.own.clone()), ..Self::new(limit) }
    }

    pub fn limit(&self) -> usize {
        self.own.limit.load(SeqCst)
    }

    pub fn set_limit(&self, limit: usize) {
        self.own.limit.store(limit, SeqCst);
        self.own.released.notify_waiters();
    }

    pub fn used(&self) -> usize {
        self.own.used.load(SeqCst)
    }

    /// Whether the account has other handles, charges or waiters.
    pub fn is_shared(&self) -> bool {
        Arc::strong_count(&self.own) > 1
    }

    /// Counts bytes that exist already, whatever the limit.
    pub fn force(&self, bytes: usize) -> Charge {
        let empty = |level: &Arc<Level>| Part { level: level.clone(), bytes: 0 };
        let mut charge = Charge { own: empty(&self.own), parent: self.parent.as_ref().map(empty) };
        charge.resize(bytes);
        charge
    }

    /// `None` if the bytes do not fit, or others wait.
    pub fn try_charge(&self, bytes: usize) -> Option<Charge> {
        let own = self.own.take_unless_awaited(bytes)?;
        let parent = match &self.parent {
            Some(parent) => Some(parent.take_unless_awaited(bytes)?),
            None => None,
        };
        Some(Charge { own, parent })
    }

    /// Waits until the bytes fit. Cancel-safe.
    pub async fn charge(&self, bytes: usize) -> Charge {
        let own = self.own.wait_for(bytes).await;
        let parent = match &self.parent {
            Some(parent) => Some(parent.wait_for(bytes).await),
            None => None,
        };
        Charge { own, parent }
    }
}

impl Charge {
    pub fn bytes(&self) -> usize {
        self.own.bytes
    }

    /// Follows the buffer's size, whatever the limit.
    pub fn resize(&mut self, bytes: usize) {
        self.parent.iter_mut().chain([&mut self.own]).for_each(|part| part.resize(bytes));
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    fn take_all(account: &Account) -> Vec<Charge> {
        std::iter::from_fn(|| account.try_charge(10)).collect()
    }

    #[test]
    fn any_number_of_children_stays_within_one_limit() {
        let account = Account::new(60);
        let charges: Vec<_> = (0..50).map(|_| take_all(&account.child(50))).collect();
        assert_eq!((charges[0].len(), charges[1].len(), account.used()), (5, 1, 60));
        drop(charges);
        assert_eq!(account.used(), 0);
    }

    #[test]
    fn waiters_of_a_full_child_are_served_in_order_and_delay_no_other_child() {
        let account = Account::new(60);
        let (stuck, other) = (account.child(50), account.child(50));
        let mut held = take_all(&stuck);
        let (mut large, mut small) = (stuck.charge(20).boxed(), stuck.charge(1).boxed());
        assert!((&mut large).now_or_never().is_none() && other.try_charge(10).is_some());
        held.pop();
        assert!((&mut small).now_or_never().is_none() && (&mut large).now_or_never().is_none());
        held[0].resize(0);
        assert!(large.now_or_never().is_some() && small.now_or_never().is_some());
    }

    #[test]
    fn busy_child_does_not_starve_one_that_holds_much() {
        let account = Account::new(60);
        let (hung, busy) = (account.child(50), account.child(50));
        let (_running, mut streaming) = (hung.force(40), take_all(&busy));
        let mut next = hung.charge(10).boxed();
        assert!((&mut next).now_or_never().is_none());
        streaming.pop();
        assert!(busy.try_charge(10).is_none() && next.now_or_never().is_some());
    }

    #[test]
    fn forced_bytes_exceed_the_limit_and_block_others() {
        let account = Account::new(10);
        let mut reply = account.force(25);
        assert!(account.used() == 25 && account.try_charge(1).is_none());
        reply.resize(4);
        assert!(account.try_charge(7).is_none() && account.try_charge(6).is_some());
    }
}
