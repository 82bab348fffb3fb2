//! Linux kernel clients on hard mounts, which append to a log under a lock, and read and verify files.
//!
//! The workload is in `kernel_client.py` and `kernel_jobs.py`. This module converts its console output into the same
//! records that light clients produce. A guest that does not stop on request counts as a hung application.

use std::{fs, net::Ipv4Addr, ops::Range, path::Path, time::Duration};

use anyhow::Result;

use super::encryption::{AUTHORITY_FILE, NAME};
use crate::{
    lab::{
        cluster::Cluster,
        kernel::Kernel,
        kernel_client::{Guest, KernelClient},
        tls::with_tlshd,
    },
    plan::Plan,
    record::{Kind, Operation, Outcome, Recorder, Refusal, WrongBlock},
};

/// Timeout for a guest to stop on request.
const STOP_TIMEOUT: Duration = Duration::from_secs(180);

#[derive(Debug)]
pub struct KernelClients<'net> {
    guests: Vec<(u16, Guest<'net>)>,
}

impl<'net> KernelClients<'net> {
    /// Boots the plan's kernel clients to read the corpus files in `files`, and waits until their workload runs.
    ///
    /// # Errors
    /// Fails if a guest does not boot or mount.
    pub fn boot(cluster: &Cluster<'net>, plan: &Plan, files: Range<u32>, certificates: &Path) -> Result<Self> {
        // A run exceeds its planned duration by the time needed to recover from faults.
        let timeout = Duration::from_secs(plan.seconds * 3 + 900);
        let mut guests = Vec::new();
        for index in 0..plan.kernels {
            let number = plan.clients + index;
            let version = if index + plan.nfs3_kernels < plan.kernels { "4.2" } else { "3" };
            // The balancer picks a node by the source port, which Linux reuses if it is reserved.
            let ports = if plan.floating { "resvport" } else { "noresvport,proto=tcp" };
            let mut client = KernelClient::new(include_str!("kernel-client.sh"))
                .file("work.py", include_str!("kernel_client.py"))
                .file("kernel_jobs.py", include_str!("kernel_jobs.py"))
                .variable("SERVER", cluster.frontend(number).ip())
                .variable("OPTIONS", format!("vers={version},{ports}"))
                .memory_mb(128)
                .variable("NUMBER", number)
                .variable("PLACE", index)
                .variable("KERNELS", plan.kernels)
                .variable("NCONNECT", plan.nconnect)
                .variable("SEED", plan.seed.wrapping_add(number.into()))
                .variable("FIRST", files.start)
                .variable("END", files.end);
            if plan.kernel_tls {
                let authority = fs::read_to_string(certificates.join(AUTHORITY_FILE))?;
                client = client.kernel(Kernel::V6_12).memory_mb(512).variable("TLS_NAME", NAME);
                client = with_tlshd(client.file(AUTHORITY_FILE, &authority))?;
            }
            guests.push((number, client.limit(timeout).boot(cluster.net())?));
        }
        for (_, guest) in &mut guests {
            guest.wait_for("MARK works")?;
        }
        Ok(Self { guests })
    }

    /// Returns each guest's client number and address.
    pub fn addresses(&self) -> impl Iterator<Item = (u16, Ipv4Addr)> {
        self.guests.iter().map(|(number, guest)| (*number, guest.address()))
    }

    /// Stops all guests and records their results.
    pub fn finish(self, recorder: &Recorder, tree: &Path) {
        for (number, guest) in &self.guests {
            if let Err(error) = guest.signal("stop") {
                eprintln!("kernel client {number}: {error:#}");
            }
        }
        for (number, mut guest) in self.guests {
            let has_stopped = guest.wait_for_timeout("acked ", STOP_TIMEOUT).is_some();
            let console = guest.console();
            record_output(number, &console, recorder);
            if has_stopped {
                audit(number, &console, recorder, tree);
            } else {
                let now = recorder.now_us();
                recorder.with_record(|record| record.hung_clients.push((now, number)));
            }
        }
    }
}

fn record_output(client: u16, console: &str, recorder: &Recorder) {
    for line in console.lines() {
        match line.split(' ').collect::<Vec<_>>()[..] {
            [word @ ("did" | "failed" | "revoked"), kind, start, elapsed, detail] => {
                let (Ok(start), Ok(elapsed)) = (start.parse::<f64>(), elapsed.parse::<f64>()) else { continue };
                let kind = match kind {
                    "open" => Kind::Open,
                    "read" => Kind::Read,
                    _ => Kind::Write,
                };
                let (start_us, latency_us) = (recorder.us_at(start), (elapsed * 1e6) as u64);
                let (succeeded, bytes) = (word == "did", detail.parse().unwrap_or(0));
                let outcome = if succeeded { Outcome::Acked } else { Outcome::Failed };
                let operation = Operation { client, kind, outcome, start_us, latency_us, bytes };
                recorder.with_record(|record| {
                    record.operations.push(operation);
                    if !succeeded {
                        let locked_us = detail.parse().ok().filter(|_| word == "revoked").map(|at| recorder.us_at(at));
                        let what = format!("kernel client, {kind:?}: {}", locked_us.map_or(detail, |_| "EIO"));
                        record.errors.push(Refusal { at_us: start_us + latency_us, client, what, locked_us });
                    } else if kind == Kind::Read {
                        record.blocks_checked += 8;
                    }
                });
            }
            ["wrong", file, offset] => {
                let (file, offset) = (file.parse().unwrap_or(0), offset.parse().unwrap_or(0));
                let what = "a kernel client read wrong data".to_owned();
                let at_us = recorder.now_us();
                recorder
                    .with_record(|record| record.wrong_blocks.push(WrongBlock { at_us, client, file, offset, what }));
            }
            ["jobs", done, refetched] => {
                let (done, refetched) = (done.parse::<u64>().unwrap_or(0), refetched.parse::<u64>().unwrap_or(0));
                recorder.with_record(|record| record.jobs = (record.jobs.0 + done, record.jobs.1 + refetched));
            }
            ["error", time, ..] => {
                let at_us = time.parse().map_or_else(|_| recorder.now_us(), |time| recorder.us_at(time));
                let what = format!("kernel client: {line}");
                recorder.record_refusal(Refusal { at_us, client, what, locked_us: None });
            }
            _ => {}
        }
    }
}

/// Records a ledger that compares a guest's log at the source with its acknowledged lines.
fn audit(client: u16, console: &str, recorder: &Recorder, tree: &Path) {
    let acked = console.lines().find_map(|line| line.strip_prefix("acked ")?.parse::<u64>().ok()).unwrap_or(0);
    let expected: String = (0..acked).map(|line| format!("line {line} of kernel {client}\n")).collect();
    let found = fs::read(tree.join(format!("logs/kernel-{client}"))).unwrap_or_default();
    let wrong_at = expected.bytes().enumerate().position(|(offset, byte)| found.get(offset) != Some(&byte));
    let length = expected.len() as u64;
    let wrong_at = wrong_at.map(|offset| offset as u64);
    let ledger =
        crate::record::Ledger { client, acked: length, attempted: length, found: found.len() as u64, wrong_at };
    recorder.with_record(|record| record.ledgers.push(ledger));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn guest_job_counts_and_errors_are_recorded() {
        let recorder = Recorder::default();
        record_output(3, "jobs 7 4096\nerror Database: disk I/O error", &recorder);
        let record = recorder.take();
        assert_eq!(record.jobs, (7, 4096));
        assert!(record.errors.iter().any(|refusal| refusal.client == 3 && refusal.what.contains("disk I/O error")));
    }
}
