//! The events of a run. Two runs of one seed must have the same digest.

use std::{
    fmt,
    hash::{DefaultHasher, Hash, Hasher as _},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::Instant;
use tracing_subscriber::fmt::{format::Writer, time::FormatTime, writer::BoxMakeWriter};

#[derive(Debug)]
pub(crate) struct Trace {
    began: Instant,
    digest: Mutex<DefaultHasher>,
}

struct SinceStart(Instant);

impl FormatTime for SinceStart {
    fn format_time(&self, writer: &mut Writer<'_>) -> fmt::Result {
        write!(writer, "{:8.3}", self.0.elapsed().as_secs_f64())
    }
}

impl Trace {
    /// The log is formatted even if it is not printed, so that printing cannot change the run.
    pub(crate) fn start(is_printed: bool) -> Arc<Self> {
        let began = Instant::now();
        let output = if is_printed { BoxMakeWriter::new(std::io::stdout) } else { BoxMakeWriter::new(std::io::sink) };
        let log = tracing_subscriber::fmt().with_env_filter("info,openraft=off").with_ansi(false);
        log.with_timer(SinceStart(began)).with_writer(output).init();
        Arc::new(Self { began, digest: Mutex::default() })
    }

    pub(crate) fn now(&self) -> Duration {
        self.began.elapsed()
    }

    /// Adds an event to the digest only.
    pub(crate) fn count(&self, event: impl Hash) {
        (self.now(), event).hash(&mut *self.digest.lock());
    }

    pub(crate) fn log(&self, event: String) {
        tracing::info!(target: "simulation", "{event}");
        self.count(event);
    }

    pub(crate) fn digest(&self) -> u64 {
        self.digest.lock().finish()
    }
}
