//! Writes the mutations of audited exports to the log, from a thread of its own.

use std::{
    sync::{
        OnceLock,
        mpsc::{SyncSender, sync_channel},
    },
    time::{Duration, Instant},
};

use forebay_telemetry::{internal::AUDIT_TARGET, metrics::Count};
use parking_lot::Mutex;

use super::{record::CallRecord, subject::Change};

const QUEUE_MAX: usize = 64 << 10;
/// A dropped line is a problem for this long.
const LOSS_TTL: Duration = Duration::from_secs(3_600);

#[derive(Debug)]
pub(crate) struct AuditLog {
    queue: OnceLock<SyncSender<Box<(Change, CallRecord)>>>,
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
        let queue = self.queue.get_or_init(|| {
            let (sender, lines) = sync_channel::<Box<(Change, CallRecord)>>(QUEUE_MAX);
            // Without the thread, each line counts as dropped.
            let _ = std::thread::Builder::new()
                .name("audit".into())
                .spawn(|| lines.into_iter().for_each(|it| write(it.0, &it.1)));
            sender
        });
        if queue.try_send(Box::new((change, record))).is_err() {
            self.dropped.increment(1);
            *self.last_dropped.lock() = Some(Instant::now());
        }
    }

    pub(super) fn recent_losses(&self) -> Option<u64> {
        self.last_dropped.lock().filter(|at| at.elapsed() < LOSS_TTL).map(|_| self.dropped.sum())
    }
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
    use super::*;

    #[test]
    fn lines_that_the_log_does_not_take_are_counted() {
        let (log, (stalled, _lines)) = (AuditLog::default(), sync_channel(2));
        log.queue.set(stalled).unwrap();
        for losses in [None, None, Some(1), Some(2)] {
            log.add(Change::Remove, CallRecord::default());
            assert_eq!(log.recent_losses(), losses);
        }
    }
}
