//! Writes the mutations of audited exports to the log, from a thread of its own.

use std::{
    sync::OnceLock,
    time::{Duration, Instant},
};

use forebay_telemetry::{metrics::Count, trace::log::AUDIT_TARGET};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};

use super::{record::CallRecord, subject::Change};

const QUEUE_MAX: usize = 64 << 10;
/// A dropped line is a problem for this long.
const LOSS_TTL: Duration = Duration::from_secs(3_600);

#[derive(Debug)]
enum Queued {
    Line(Change, Box<CallRecord>),
    /// Is dropped when the lines before it have been written.
    Flush(oneshot::Sender<()>),
}

#[derive(Debug)]
pub(crate) struct AuditLog {
    queue: OnceLock<mpsc::Sender<Queued>>,
    dropped: Count,
    last_dropped: Mutex<Option<Instant>>,
}

impl Default for AuditLog {
    fn default() -> Self {
        let dropped = Count::new(metrics::counter!("forebay_audit_dropped_total"));
        Self { queue: OnceLock::new(), dropped, last_dropped: Mutex::default() }
    }
}

impl AuditLog {
    pub(crate) fn add(&self, change: Change, record: CallRecord) {
        if self.queue.get_or_init(|| start(write)).try_send(Queued::Line(change, Box::new(record))).is_err() {
            self.dropped.increment(1);
            *self.last_dropped.lock() = Some(Instant::now());
        }
    }

    pub(super) async fn flush(&self) {
        let (done, written) = oneshot::channel();
        if let Some(queue) = self.queue.get()
            && queue.send(Queued::Flush(done)).await.is_ok()
        {
            let _ = written.await;
        }
    }

    pub(super) fn recent_losses(&self) -> Option<u64> {
        self.last_dropped.lock().filter(|at| at.elapsed() < LOSS_TTL).map(|_| self.dropped.sum())
    }
}

fn start(write: impl Fn(Change, &CallRecord) + Send + 'static) -> mpsc::Sender<Queued> {
    let (sender, mut queue) = mpsc::channel(QUEUE_MAX);
    // Without the thread, each line counts as dropped.
    let _ = std::thread::Builder::new().name("audit".into()).spawn(move || {
        while let Some(queued) = queue.blocking_recv() {
            match queued {
                Queued::Line(change, record) => write(change, &record),
                Queued::Flush(done) => drop(done),
            }
        }
    });
    sender
}

fn write(change: Change, record: &CallRecord) {
    let action = match change {
        Change::Create => "create",
        Change::Link => "link",
        Change::Remove => "remove",
        Change::Rename => "rename",
        Change::Truncate => "truncate",
        Change::Permissions => "permissions",
    };
    let CallRecord { client, host, uid, path, file_id, new_path, new_file_id, result, call, .. } = record;
    tracing::info!(target: AUDIT_TARGET, action, client, host, uid, path, file_id, new_path, new_file_id, result, call, "audit");
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn flush_waits_for_the_queued_lines() {
        let (log, (written, lines)) = (AuditLog::default(), std::sync::mpsc::sync_channel(0));
        log.queue.set(start(move |_, _| written.send(()).unwrap())).unwrap();
        (0..2).for_each(|_| log.add(Change::Remove, CallRecord::default()));
        let mut flush = std::pin::pin!(log.flush());
        for _ in 0..2 {
            assert!((&mut flush).now_or_never().is_none());
            lines.recv().unwrap();
        }
        flush.await;
    }

    #[test]
    fn lines_that_the_log_does_not_take_are_counted() {
        let (log, (stalled, _lines)) = (AuditLog::default(), mpsc::channel(2));
        log.queue.set(stalled).unwrap();
        for losses in [None, None, Some(1), Some(2)] {
            log.add(Change::Remove, CallRecord::default());
            assert_eq!(log.recent_losses(), losses);
        }
    }
}
