//! Records the machine, time and build of a measurement, and conditions that may have disturbed it.

use std::{fs, process::Command, sync::OnceLock, time::Duration};

use serde::{Deserialize, Serialize};

/// Load average above which other work is assumed to disturb the results.
const BUSY_LOAD_AVERAGE: f64 = 0.7;
/// The load average falls to a twentieth in this time.
const SETTLE_SECONDS: u32 = 180;

/// Where and when something was measured.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Machine {
    /// UTC, to the minute.
    pub when: String,
    /// Number of CPUs available to this process.
    pub processors: usize,
    /// The CPU model name.
    pub model: String,
    /// The machine's total RAM.
    pub memory_bytes: u64,
    pub kernel: String,
    /// The measured commit, with `-dirty` for uncommitted changes. Empty outside a repository.
    pub commit: String,
    /// Whether the build is unoptimized, which makes the results meaningless.
    pub debug_build: bool,
    /// The one-minute load average before the first measurement added its own load.
    pub load_average: f64,
}

impl Machine {
    pub fn now() -> Self {
        let now = time::OffsetDateTime::now_utc();
        let (day, clock) = (now.date(), (now.hour(), now.minute()));
        let read = |path: &str| fs::read_to_string(path).unwrap_or_default();
        let field = |text: &str, name: &str| {
            let line = text.lines().find(|line| line.starts_with(name));
            line.and_then(|line| line.split_once(':')).map(|(_, value)| value.trim().to_owned()).unwrap_or_default()
        };
        let memory = field(&read("/proc/meminfo"), "MemTotal");
        let kib: u64 = memory.split(' ').next().and_then(|kib| kib.parse().ok()).unwrap_or(0);
        Self {
            when: format!("{day} {:02}:{:02} UTC", clock.0, clock.1),
            processors: std::thread::available_parallelism().map_or(0, usize::from),
            model: field(&read("/proc/cpuinfo"), "model name"),
            memory_bytes: kib << 10,
            kernel: read("/proc/sys/kernel/osrelease").trim().into(),
            commit: commit(),
            debug_build: cfg!(debug_assertions),
            load_average: load_average(),
        }
    }

    /// Prints the warnings. A run begins with this, or its report would take its own load for other work.
    pub(crate) fn check() {
        Self::now().warnings().iter().for_each(|warning| eprintln!("{warning}"));
    }

    /// Waits until work that has ended no longer shows in the load average.
    pub(crate) fn settle() {
        for _ in (0..SETTLE_SECONDS).take_while(|_| current_load_average() > BUSY_LOAD_AVERAGE) {
            std::thread::sleep(Duration::from_secs(1));
        }
    }

    pub(crate) fn describe(&self) -> String {
        let memory = super::bytes(self.memory_bytes as f64);
        format!("{} CPUs ({}), {memory} of memory, Linux {}", self.processors, self.model, self.kernel)
    }

    /// Returns warnings about conditions that make the results unreliable.
    pub fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        if self.debug_build {
            warnings.push("not built with --release: these results are not representative".into());
        }
        if self.load_average > BUSY_LOAD_AVERAGE {
            warnings.push(format!(
                "the machine was busy with other work (load {:.1}): these results are unreliable",
                self.load_average
            ));
        }
        warnings
    }
}

fn commit() -> String {
    let describe = ["describe", "--always", "--dirty", "--exclude=*"];
    let output = Command::new("git").args(describe).stderr(std::process::Stdio::null()).output();
    let output = output.ok().filter(|output| output.status.success());
    output.map(|output| String::from_utf8_lossy(&output.stdout).trim().to_owned()).unwrap_or_default()
}

/// Returns the one-minute load average as of the first call, or 0 if it is unavailable.
fn load_average() -> f64 {
    static BEFORE: OnceLock<f64> = OnceLock::new();
    *BEFORE.get_or_init(current_load_average)
}

fn current_load_average() -> f64 {
    let text = fs::read_to_string("/proc/loadavg").unwrap_or_default();
    text.split(' ').next().and_then(|first| first.parse().ok()).unwrap_or(0.0)
}
