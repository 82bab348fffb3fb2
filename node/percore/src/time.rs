//! Timers that are usually cancelled, such as the timeouts of calls.
//!
//! Tokio starts and cancels every timer under one lock. These timers first wait for a *tick* that those of a worker share,
//! and most are cancelled by then. The others expire exactly when Tokio's would.

use std::{
    cell::RefCell,
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use futures_util::FutureExt as _;
use tokio::{
    task::coop::{Unconstrained, unconstrained},
    time::Instant,
};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

/// A new tick is this far ahead. It is replaced when half of that has passed.
const TICK: Duration = Duration::from_millis(200);
/// The deadline of a longer timer.
const NEVER: Duration = Duration::from_secs(30 * 365 * 86_400);

/// A task that has used up its budget must still see its deadline.
type Timer = Unconstrained<tokio::time::Sleep>;

thread_local!(static NEXT_TICK: RefCell<Option<(Instant, CancellationToken)>> = const { RefCell::new(None) });

/// The calling thread's tick, if that comes before `deadline`. Only a worker has one, since it never changes its runtime.
fn tick_before(deadline: Instant) -> Option<CancellationToken> {
    let now = crate::adder::is_worker().then(Instant::now)?;
    NEXT_TICK.with_borrow_mut(|next| {
        next.take_if(|(at, _)| *at < now + TICK / 2);
        let (at, tick) = next.get_or_insert_with(|| {
            let (at, tick) = (now + TICK, CancellationToken::new());
            let guard = tick.clone().drop_guard();
            tokio::spawn(tokio::time::sleep_until(at).map(|()| drop(guard)));
            (at, tick)
        });
        (*at < deadline).then(|| tick.clone())
    })
}

enum Phase {
    New,
    Tick(Pin<Box<WaitForCancellationFutureOwned>>),
    Own(Pin<Box<Timer>>),
}

/// Completes at its deadline.
#[must_use = "a timer does nothing unless it is awaited"]
pub struct Sleep {
    deadline: Instant,
    phase: Phase,
}

pub fn sleep_until(deadline: Instant) -> Sleep {
    Sleep { deadline, phase: Phase::New }
}

pub fn sleep(time: Duration) -> Sleep {
    sleep_until(Instant::now() + time.min(NEVER))
}

impl Future for Sleep {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        let Self { deadline, phase } = &mut *self;
        let own = || Phase::Own(Box::pin(unconstrained(tokio::time::sleep_until(*deadline))));
        loop {
            *phase = match phase {
                Phase::New => {
                    tick_before(*deadline).map_or_else(own, |tick| Phase::Tick(Box::pin(tick.cancelled_owned())))
                }
                Phase::Tick(tick) => {
                    ready!(tick.poll_unpin(context));
                    own()
                }
                Phase::Own(timer) => return timer.poll_unpin(context),
            }
        }
    }
}

/// The time was up before the work had ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Elapsed;

pin_project_lite::pin_project! {
    /// The result of [`timeout`].
    #[must_use = "a timeout does nothing unless it is awaited"]
    pub struct Timeout<F> {
        #[pin]
        work: F,
        limit: Sleep,
    }
}

/// Runs `work` for at most `limit`. It is polled at least once.
pub fn timeout<F: Future>(limit: Duration, work: F) -> Timeout<F> {
    Timeout { work, limit: sleep(limit) }
}

impl<F: Future> Future for Timeout<F> {
    type Output = Result<F::Output, Elapsed>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.project();
        match this.work.poll(context) {
            Poll::Ready(output) => Poll::Ready(Ok(output)),
            Poll::Pending => this.limit.poll_unpin(context).map(|()| Err(Elapsed)),
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn timers_of_a_worker_share_a_tick_and_expire_at_their_own_deadlines() {
        crate::claim_shard();
        let mut waiting = [TICK * 2, Duration::MAX].map(sleep);
        assert!(waiting.iter_mut().all(|timer| timer.now_or_never().is_none()));
        assert!(waiting.iter().all(|timer| matches!(timer.phase, Phase::Tick(_))));
        assert_eq!(tokio::runtime::Handle::current().metrics().num_alive_tasks(), 1);
        let time_out = async |(delay, limit)| {
            tokio::time::sleep(TICK * delay / 8).await;
            let (began, limit) = (Instant::now(), TICK * limit / 8);
            assert_eq!(timeout(limit, std::future::pending::<()>()).await, Err(Elapsed));
            assert_eq!(began.elapsed(), limit);
        };
        join_all((0..20).flat_map(|delay| (0..20).map(move |limit| (delay, limit))).map(time_out)).await;
        assert_eq!(timeout(Duration::ZERO, async { 7 }).await, Ok(7));
    }
}
