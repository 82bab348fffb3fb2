//! Cache disk faults: a full disk and corrupted data.

use std::{
    fs::{self, File, OpenOptions},
    io::Write,
    os::unix::fs::FileExt,
    path::PathBuf,
    time::Duration,
};

use anyhow::{Context, Result};

use crate::harness::Harness;

/// Maximum number of bits flipped in a node's cache.
const MAX_FLIPS: u64 = 2000;

/// Fills a node's cache disk for 12 s.
pub fn full(harness: &mut Harness<'_>) -> Result<()> {
    let node = harness.random_node();
    let fault = harness.begin_fault("the cache's disk is full:", &[node]);
    let filler = harness.cluster.cache_dir(node).join("filler");
    let mut file = File::create(&filler)?;
    let block = vec![1; 64 << 10];
    while file.write_all(&block).is_ok() {}
    harness.sleep(Duration::from_secs(12))?;
    fs::remove_file(&filler)?;
    harness.end_fault(fault);
    Ok(())
}

/// Kills a node, flips bits in its cache files and restarts it.
pub fn bit_rot(harness: &mut Harness<'_>) -> Result<()> {
    let node = harness.random_node();
    let fault = harness.begin_fault("kill -9 and flipped bits in the cache:", &[node]);
    harness.cluster.kill_node(node);
    let mut files = Vec::new();
    collect_files(harness.cluster.cache_dir(node), &mut files)?;
    let flipped = flip_bits(harness, &files)?;
    eprintln!("           {flipped} bits flipped in {} files", files.len());
    harness.cluster.start_node(node)?;
    harness.end_fault(fault);
    Ok(())
}

fn collect_files(directory: PathBuf, files: &mut Vec<PathBuf>) -> Result<()> {
    for entry in fs::read_dir(&directory).with_context(|| directory.display().to_string())? {
        let path = entry?.path();
        if path.is_dir() { collect_files(path, files)? } else { files.push(path) }
    }
    Ok(())
}

fn flip_bits(harness: &mut Harness<'_>, files: &[PathBuf]) -> Result<u64> {
    let mut flipped = 0;
    for path in files {
        let file = OpenOptions::new().read(true).write(true).open(path)?;
        let length = file.metadata()?.len();
        // A new store is mostly empty, so skip zero bytes and try another offset.
        for _ in 0..MAX_FLIPS * 20 {
            if length == 0 || flipped >= MAX_FLIPS {
                break;
            }
            let (offset, mut byte) = (harness.random.below(length), [0]);
            file.read_exact_at(&mut byte, offset)?;
            if byte[0] != 0 {
                file.write_all_at(&[byte[0] ^ (1 << harness.random.below(8))], offset)?;
                flipped += 1;
            }
        }
    }
    Ok(flipped)
}
