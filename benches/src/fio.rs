//! The rates of `fio` with direct I/O, as the limit of what a device can deliver.

use std::{path::Path, process::Command};

use anyhow::{Context, Result, ensure};

/// Reads a file of `size` bytes in order with eight threads, and returns bytes per second.
pub(crate) fn sequential(path: &Path, size: u64) -> Result<f64> {
    let part = format!("--size={}", size / 8);
    read(path, size, &["--rw=read", "--bs=1M", "--numjobs=8", "--offset_increment=12%", &part], "bw_bytes")
}

/// Reads 32 KiB at random offsets for two seconds, and returns reads per second.
pub(crate) fn random(path: &Path, size: u64, threads: usize) -> Result<f64> {
    let jobs = format!("--numjobs={threads}");
    read(path, size, &["--rw=randread", "--bs=32k", &jobs, "--time_based", "--runtime=2"], "iops")
}

/// `fio` creates the file if it is missing.
fn read(path: &Path, size: u64, job: &[&str], figure: &str) -> Result<f64> {
    let mut command = Command::new("fio");
    command.args(["--name=read", "--direct=1", "--ioengine=psync", "--output-format=json", "--thread"]);
    command.arg("--group_reporting").args(job).arg(format!("--filename={}", path.display()));
    let output = command.arg(format!("--filesize={size}")).output().context("running fio; apt-get install fio")?;
    ensure!(output.status.success(), "fio failed: {}", String::from_utf8_lossy(&output.stderr));
    let report: serde_json::Value = serde_json::from_slice(&output.stdout).context("cannot parse fio's report")?;
    report["jobs"][0]["read"][figure].as_f64().context("fio's report has no rate")
}
