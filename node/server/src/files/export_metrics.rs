//! The calls of one export. An export that no client has used has no metrics, and takes no memory for them.

use std::{
    fmt::Write as _,
    sync::{
        OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use forebay_telemetry::metrics::Histogram;

#[derive(Debug, Default)]
pub(crate) struct ExportMetrics {
    calls: OnceLock<Histogram>,
    errors: AtomicU64,
    written_bytes: AtomicU64,
}

impl ExportMetrics {
    pub(super) fn is_used(&self) -> bool {
        self.calls.get().is_some()
    }

    pub(crate) fn record(&self, duration: Duration, has_failed: bool, written_bytes: u64) {
        self.calls.get_or_init(Histogram::default).record(duration);
        for (counter, amount) in [(&self.errors, u64::from(has_failed)), (&self.written_bytes, written_bytes)] {
            if amount > 0 {
                counter.fetch_add(amount, Ordering::Relaxed);
            }
        }
    }
}

pub(super) fn render<'a>(exports: impl Iterator<Item = (&'a str, &'a ExportMetrics)>) -> String {
    let names = ["forebay_export_call_seconds", "forebay_export_call_errors_total", "forebay_export_write_bytes_total"];
    let [mut calls, mut errors, mut written] = [0, 1, 2]
        .map(|index| format!("# TYPE {} {}\n", names[index], if index == 0 { "histogram" } else { "counter" }));
    for (name, metrics) in exports {
        let Some(histogram) = metrics.calls.get() else { continue };
        let label = format!("export=\"{}\"", name.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n"));
        histogram.render(&mut calls, names[0], &label);
        let _ = writeln!(errors, "{}{{{label}}} {}", names[1], metrics.errors.load(Ordering::Relaxed));
        let _ = writeln!(written, "{}{{{label}}} {}", names[2], metrics.written_bytes.load(Ordering::Relaxed));
    }
    calls + &errors + &written
}
