//! Ties mutations to the node's lease.
//!
//! Once a node's lease has ended, its clients may have repeated their calls at another node and written newer data.
//! The server therefore runs each mutation in the scope of a [`Permit`], and the NFS clients that talk to sources
//! check [`Permit::current`] before they send or retransmit anything.

use std::{
    future::{Future, poll_fn},
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    task::Poll,
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use forebay_percore::time::sleep_until;

use crate::Time;

/// The expiry of a node that is not in a cluster.
const NEVER: u64 = u64::MAX;

tokio::task_local! {
    static CURRENT: Permit;
}

/// The time until which a node may send mutations. It does not expire before its first renewal.
#[derive(Debug)]
pub struct MutationLease {
    origin: Instant,
    /// Milliseconds since `origin`.
    expiry_ms: AtomicU64,
    /// Counts the gaps in the lease.
    term: AtomicU64,
}

impl Default for MutationLease {
    fn default() -> Self {
        Self { origin: Instant::now(), expiry_ms: AtomicU64::new(NEVER), term: AtomicU64::new(0) }
    }
}

impl MutationLease {
    /// Whether the lease covers the instant `at`.
    pub fn is_valid_at(&self, at: Instant) -> bool {
        self.milliseconds(at) < self.expiry_ms.load(Ordering::Acquire)
    }

    /// Records a renewal that was requested at `sent`. After a gap, all earlier permits stay invalid.
    pub fn renew(&self, sent: Instant, valid: Duration) {
        if !self.is_valid_at(sent) {
            self.term.fetch_add(1, Ordering::AcqRel);
        }
        self.expiry_ms.store(self.milliseconds(sent + valid), Ordering::Release);
    }

    /// Identifies the current period of uninterrupted renewals.
    pub fn term(&self) -> u64 {
        self.term.load(Ordering::Acquire)
    }

    /// A permit for a call that arrived in `term`.
    pub fn permit(self: &Arc<Self>, term: u64) -> Permit {
        Permit { lease: self.clone(), term, caller: None }
    }

    fn milliseconds(&self, at: Instant) -> u64 {
        u64::try_from(at.saturating_duration_since(self.origin).as_millis()).unwrap_or(NEVER - 1)
    }
}

/// The right of one call to mutate the source.
#[derive(Clone, Debug)]
pub struct Permit {
    lease: Arc<MutationLease>,
    term: u64,
    caller: Option<Arc<dyn Caller>>,
}

/// The client of a mutation.
#[async_trait::async_trait]
pub trait Caller: std::fmt::Debug + Send + Sync {
    /// Resolves when a call that waits for other clients must give up, because they may be waiting for its end.
    async fn must_give_way(&self);
}

impl Permit {
    #[must_use]
    pub fn of(self, caller: Option<Arc<dyn Caller>>) -> Self {
        Self { caller, ..self }
    }

    /// As [`Caller::must_give_way`], for the mutation that the current task is running.
    pub async fn must_give_way() {
        match Self::current().and_then(|permit| permit.caller) {
            Some(caller) => caller.must_give_way().await,
            None => std::future::pending().await,
        }
    }

    /// The permit of the mutation that the current task is running, if any.
    pub fn current() -> Option<Self> {
        CURRENT.try_with(Self::clone).ok()
    }

    /// Runs `mutation` with this permit as the current one.
    pub async fn scope<T>(self, mutation: impl Future<Output = T>) -> T {
        CURRENT.scope(self, mutation).await
    }

    pub fn is_valid(&self) -> bool {
        // The expiry is read first: `renew` raises the term before it extends the expiry.
        self.lease.is_valid_at(Instant::now()) && self.lease.term() == self.term
    }

    /// Runs `work` while the permit is valid. The permit is checked before each poll, so that a process which was
    /// suspended does not take one more step. `None`: the permit expired, and `work` was dropped.
    pub async fn guard<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let (mut work, mut expiry) = (pin!(work), pin!(self.expired()));
        poll_fn(|context| {
            if !self.is_valid() || expiry.as_mut().poll(context).is_ready() {
                return Poll::Ready(None);
            }
            work.as_mut().poll(context).map(Some)
        })
        .await
    }

    async fn expired(&self) {
        while self.is_valid() {
            match self.lease.expiry_ms.load(Ordering::Acquire) {
                NEVER => std::future::pending().await,
                expiry => sleep_until((self.lease.origin + Duration::from_millis(expiry)).into()).await,
            }
        }
    }
}

/// An access time that identifies one attempt to create an object: a random microsecond of the second before `now`.
/// If the reply is lost, an object with this atime proves that the attempt succeeded.
pub fn creation_mark(now: SystemTime, random: u64) -> Time {
    let seconds = now.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs().saturating_sub(1).cast_signed();
    // Never a whole second, which is all that a source with coarse timestamps stores of any mark.
    Time { seconds, nanoseconds: (random % 999_999 + 1) as u32 * 1_000 }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LONG: Duration = Duration::from_secs(3_600);

    #[tokio::test]
    async fn permit_survives_renewals_but_not_a_gap() {
        let lease = Arc::new(MutationLease::default());
        let permit = lease.permit(lease.term());
        lease.renew(Instant::now(), LONG);
        assert_eq!(permit.guard(async { 7 }).await, Some(7));
        lease.renew(Instant::now(), Duration::from_millis(20));
        assert_eq!(permit.guard(std::future::pending::<()>()).await, None);
        lease.renew(Instant::now(), LONG);
        assert!(!permit.is_valid() && lease.permit(lease.term()).is_valid());
    }
}
