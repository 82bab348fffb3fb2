//! Makes panics visible. Every panic is logged and counted, and one in a permanent task ends the node.
//!
//! A node that has lost a permanent task, such as the expiry of leases, would otherwise pass its health checks while it
//! no longer works. When it exits instead, its clients fail over.

use std::{
    backtrace::Backtrace,
    sync::{
        LazyLock,
        atomic::{AtomicU64, Ordering},
    },
};

use tokio::sync::watch;

static COUNT: AtomicU64 = AtomicU64::new(0);
/// The name of the first permanent task that has panicked.
static LOST_TASK: LazyLock<watch::Sender<Option<&'static str>>> = LazyLock::new(watch::Sender::default);

/// Logs and counts the panics of all threads from now on, in place of the default message.
pub fn log_and_count() {
    std::panic::set_hook(Box::new(|panic| {
        COUNT.fetch_add(1, Ordering::Relaxed);
        let (location, reason) = (panic.location().map(ToString::to_string), panic.payload_as_str());
        tracing::error!(location, reason, backtrace = %Backtrace::capture(), "a task panicked; this is a bug");
    }));
}

/// The number of panics since [`log_and_count`].
pub fn count() -> u64 {
    COUNT.load(Ordering::Relaxed)
}

/// Marks a task without which the node cannot work. It may complete or be cancelled, but a panic ends the node.
pub async fn permanent<T>(name: &'static str, task: impl Future<Output = T>) -> T {
    let _guard = Guard(name);
    task.await
}

/// As [`permanent`], for the body of a thread.
pub fn permanent_thread<T>(name: &'static str, body: impl FnOnce() -> T) -> T {
    let _guard = Guard(name);
    body()
}

/// Waits until a permanent task has panicked, and returns its name.
pub async fn lost_task() -> &'static str {
    let mut lost = LOST_TASK.subscribe();
    lost.wait_for(Option::is_some).await.ok().and_then(|name| *name).expect("the sender is static")
}

struct Guard(&'static str);

impl Drop for Guard {
    fn drop(&mut self) {
        if std::thread::panicking() {
            LOST_TASK.send_modify(|lost| *lost = lost.or(Some(self.0)));
        }
    }
}
