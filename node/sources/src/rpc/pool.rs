//! How many connections a file server gets, and which one a call uses.
//!
//! An idle node keeps one, because Linux's server closes its oldest connections once it has too many.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::{
    sync::watch,
    time::{Instant, sleep, sleep_until},
};

use super::{
    lanes::{self, Lane},
    link::Link,
};

/// The number of connections that makes the pool choose it.
const AUTOMATIC: usize = 0;
const CONNECTIONS_MAX: usize = 16;
/// One for small calls and four for transfers.
const CONNECTIONS_BUSY: usize = 5;
/// One for small calls, four for READs and four for WRITEs.
const CONNECTIONS_DUPLEX: usize = 9;
/// Small calls with this weight in flight on one connection get more as well.
const CROWDED_BYTES: usize = 16 << 10;
/// A connection with this many bytes in flight is near the limit of Linux's default socket buffers, or its flow is limited,
/// as in EC2.
const CONNECTION_BYTES: usize = 2 << 20;
/// READs and WRITEs keep to separate connections for this long after the last transfer in the other direction.
const SEPARATE_FOR: Duration = Duration::from_secs(10);
/// Added connections are closed once no call has needed them for this long, and have had this long to become idle.
const KEEP_FOR: Duration = Duration::from_secs(60);
const CLOSE_DELAY: Duration = Duration::from_secs(1);

#[derive(Debug)]
struct Uses {
    read: Option<Instant>,
    write: Option<Instant>,
    /// When a call last needed more than one connection.
    busy: Instant,
}

#[derive(Debug)]
pub(crate) struct Pool {
    /// Locked while `wanted` is changed.
    last: Mutex<Uses>,
    wanted: watch::Sender<usize>,
    min: usize,
    max: usize,
}

impl Pool {
    /// `connections` is a number, or [`AUTOMATIC`].
    pub(crate) fn new(connections: usize) -> Self {
        let (min, max) = match connections.min(CONNECTIONS_MAX) {
            AUTOMATIC => (1, CONNECTIONS_MAX),
            fixed => (fixed, fixed),
        };
        let last = Mutex::new(Uses { read: None, write: None, busy: Instant::now() });
        Self { last, wanted: watch::Sender::new(min), min, max }
    }

    /// The highest number of connections that will ever be wanted.
    pub(crate) fn max(&self) -> usize {
        self.max
    }

    /// Makes the connection with this index wanted for some more time.
    pub(crate) fn keep(&self, index: usize) {
        let mut last = self.last.lock();
        last.busy = Instant::now();
        self.wanted.send_if_modified(|count| std::mem::replace(count, (index + 1).max(*count)) <= index);
    }

    /// Completes when the connection with this index is wanted.
    pub(crate) async fn until_wanted(&self, index: usize) {
        if index >= self.min {
            self.shrink_if_unused();
        }
        let _ = self.wanted.subscribe().wait_for(|wanted| index < *wanted).await;
    }

    /// Completes when the connection with this index has closed. Closes it once it is idle and no longer wanted.
    pub(crate) async fn until_closed(&self, index: usize, link: &Link) {
        let unwanted = async {
            loop {
                sleep_until(self.shrink_if_unused()).await;
                self.shrink_if_unused();
                sleep(CLOSE_DELAY).await;
                if index >= *self.wanted.borrow() && link.is_idle() {
                    return link.closed.cancel();
                }
            }
        };
        match index < self.min {
            true => link.closed.cancelled().await,
            false => drop(link.closed.run_until_cancelled(unwanted).await),
        }
    }

    /// Returns when that is due.
    fn shrink_if_unused(&self) -> Instant {
        let last = self.last.lock();
        if last.busy.elapsed() >= KEEP_FOR {
            self.wanted.send_if_modified(|wanted| std::mem::replace(wanted, self.min) != self.min);
        }
        last.busy + KEEP_FOR
    }

    /// Picks one of the open connections for a call. Asks for more if there are transfers, and again if they go both
    /// ways, or fill all of theirs and `is_path_free` finds that the path would carry more.
    pub(crate) fn choose(
        &self,
        links: &[Arc<Link>],
        lane: Lane,
        is_path_free: impl FnOnce() -> bool,
    ) -> Option<Arc<Link>> {
        let (mut last, now) = (self.last.lock(), Instant::now());
        let opposite = match lane {
            Lane::Small | Lane::Slow => None,
            Lane::Read => {
                last.read = Some(now);
                last.write
            }
            Lane::Write => {
                last.write = Some(now);
                last.read
            }
        };
        let is_duplex = opposite.is_some_and(|at| now - at < SEPARATE_FOR);
        let count = links.len().min(*self.wanted.borrow());
        let link = links[lanes::candidates(count, lane, is_duplex)].iter().min_by_key(|link| link.load())?;
        if lane.is_transfer() || link.load() >= CROWDED_BYTES {
            last.busy = now;
            let is_full = lane.is_transfer() && link.load() >= CONNECTION_BYTES;
            let wanted = if is_duplex { CONNECTIONS_DUPLEX } else { CONNECTIONS_BUSY };
            let wanted = wanted.max(if is_full && is_path_free() { count + 1 } else { 0 }).min(self.max);
            self.wanted.send_if_modified(|count| std::mem::replace(count, wanted.max(*count)) < wanted);
        }
        Some(link.clone())
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn connections_are_added_for_transfers_and_closed_when_those_have_ended() {
        let (pool, peer) = (Pool::new(AUTOMATIC), ([127, 0, 0, 1], 1).into());
        let (streams, _servers): (Vec<_>, Vec<_>) = (0..2).map(|_| tokio::io::duplex(64)).unzip();
        let link = |(reader, writer)| Link::from_stream(peer, reader, writer, tokio::sync::mpsc::channel(1).0);
        let links: Vec<_> = streams.into_iter().map(tokio::io::split).map(link).collect();
        let wanted = || (0..CONNECTIONS_MAX).filter_map(|index| pool.until_wanted(index).now_or_never()).count();
        for _ in 0..2 {
            pool.choose(&links, Lane::Small, || false);
            assert_eq!(wanted(), 1);
            pool.choose(&links, Lane::Read, || false);
            assert_eq!(wanted(), CONNECTIONS_BUSY);
            sleep(KEEP_FOR).await;
        }
        pool.choose(&links, Lane::Read, || false);
        let began = Instant::now();
        tokio::select! {
            () = pool.until_closed(0, &links[0]) => unreachable!(),
            () = pool.until_closed(1, &links[1]) => assert!(began.elapsed() >= KEEP_FOR && links[1].closed.is_cancelled()),
        }
    }
}
