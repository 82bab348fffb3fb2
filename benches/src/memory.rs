//! Measures Forebay's resident memory when idle and per open file.

use std::{fs, time::Duration};

use anyhow::{Context, Result, bail};
use forebay_proto::nfs4::{Component, open};

use crate::{
    client::Client,
    process::{Scratch, resident_bytes},
    servers::{EXPORT, Server},
};

/// Target for an idle server, in bytes.
const IDLE_MAX: f64 = 64.0 * 1024.0 * 1024.0;
/// Target per open file, in bytes.
const FILE_MAX: f64 = 1024.0;
/// Files opened before the baseline, so that one-time allocations are excluded.
const WARM_UP_FILES: usize = 200;
/// Delay for deferred work to finish and freed memory to be returned.
const IDLE_DELAY: Duration = Duration::from_secs(1);

/// Starts Forebay, opens `count` files and prints the memory used.
///
/// The directory is never listed, because open files would reuse the memory freed after a listing, hiding their cost.
///
/// # Errors
/// Fails if Forebay does not start, an open fails, or memory did not grow, which invalidates the measurement.
pub fn run(count: usize) -> Result<()> {
    let scratch = Scratch::new(&std::env::temp_dir())?;
    for number in 0..count + WARM_UP_FILES {
        fs::write(scratch.path().join(name(number)), b"open").context("creating the files")?;
    }
    let server = Server::forebay(scratch.path())?;
    std::thread::sleep(IDLE_DELAY);
    let idle = resident_bytes(server.pid())?;

    let mut client = Client::connect(server.address, "forebay-benches memory", 16)?;
    let directory = client.resolve(EXPORT)?.handle;
    for number in count..count + WARM_UP_FILES {
        let path = format!("{EXPORT}/{}", name(number));
        let file = client.resolve(&path)?;
        let stateid = client.open(&directory, &file.name, open::ACCESS_READ)?;
        client.close(&file.handle, stateid)?;
    }
    std::thread::sleep(IDLE_DELAY);
    let before = resident_bytes(server.pid())?;
    let mut halfway = before;
    for number in 0..count {
        if number == count / 2 {
            halfway = resident_bytes(server.pid())?;
        }
        let name = Component::new(name(number).into_bytes()).context("a short name")?;
        client.open(&directory, &name, open::ACCESS_READ).with_context(|| format!("open number {number}"))?;
    }
    std::thread::sleep(IDLE_DELAY);
    let after = resident_bytes(server.pid())?;
    if after <= before {
        bail!("invalid measurement: resident memory went from {before} to {after} bytes over {count} opens");
    }
    let per_file = |end: u64, start: u64, files: usize| (end as f64 - start as f64) / files as f64;
    let (overall, second_half) = (per_file(after, before, count), per_file(after, halfway, count - count / 2));

    let mib = |bytes: u64| bytes as f64 / f64::from(1 << 20);
    println!("idle:           {:>8.1} MiB    at most 64 MiB: {}", mib(idle), verdict(idle as f64, IDLE_MAX));
    println!("each open file: {overall:>8.0} bytes  at most 1,024 bytes: {}", verdict(overall, FILE_MAX));
    println!(
        "resident before {count} opens {:.1} MiB, after {:.1} MiB; {second_half:.0} bytes each over the second half",
        mib(before),
        mib(after)
    );
    Ok(())
}

fn name(number: usize) -> String {
    format!("file-{number:07}")
}

/// Returns the text that says whether `value` is within `limit`.
pub fn verdict(value: f64, limit: f64) -> &'static str {
    if value <= limit { "reached" } else { "NOT reached" }
}
