//! Turns signals into a flag, for commands that must clean up or print a summary before they exit.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use futures_util::future::select_all;
use tokio::signal::unix::{SignalKind, signal};

/// Returns a flag that the first of these signals sets. `kinds` must not be empty.
pub(super) fn watch(kinds: &[SignalKind]) -> std::io::Result<Arc<AtomicBool>> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let mut signals = {
        let _guard = runtime.enter();
        kinds.iter().map(|kind| signal(*kind)).collect::<Result<Vec<_>, _>>()?
    };
    let is_set = Arc::new(AtomicBool::new(false));
    let flag = is_set.clone();
    std::thread::spawn(move || {
        let mut wait = || drop(runtime.block_on(select_all(signals.iter_mut().map(|signal| Box::pin(signal.recv())))));
        wait();
        flag.store(true, Ordering::Relaxed);
        // A later signal ends a command that is blocked, as on its input. timeout(1) sends two at once.
        let first = std::time::Instant::now();
        while first.elapsed().as_secs() < 1 {
            wait();
        }
        std::process::exit(130);
    });
    Ok(is_set)
}
