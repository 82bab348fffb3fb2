//! Cache disk faults: a full disk and corrupted data.

use std::{
    fs::{self, File, OpenOptions},
    io::Write,
    os::unix::fs::FileExt,
    path::PathBuf,
    time::Duration,
};

use anyhow::{Context, Result};

use crate::stage::Stage;

/// Maximum number of bits flipped in a node's cache.
const FLIPS: u64 = 2000;

/// Fills a node's cache disk for 12 s.
pub fn full(stage: &mut Stage<'_>) -> Result<()> {
    let node = stage.any_node();
    let fault = stage.begins("the cache's disk is full:", &[node]);
    let filler = stage.fleet.cache(node).join("filler");
    let mut file = File::create(&filler)?;
    let block = vec![1; 64 << 10];
    while file.write_all(&block).is_ok() {}
    stage.pass(Duration::from_secs(12))?;
    fs::remove_file(&filler)?;
    stage.is_over(fault);
    Ok(())
}

/// Kills a node, flips bits in its cache files and restarts it.
pub fn bit_rot(stage: &mut Stage<'_>) -> Result<()> {
    let node = stage.any_node();
    let fault = stage.begins("kill -9 and flipped bits in the cache:", &[node]);
    stage.fleet.kill_node(node);
    let mut files = Vec::new();
    files_below(stage.fleet.cache(node), &mut files)?;
    let flipped = flip(stage, &files)?;
    eprintln!("           {flipped} bits flipped in {} files", files.len());
    stage.fleet.start_node(node)?;
    stage.is_over(fault);
    Ok(())
}

fn files_below(directory: PathBuf, files: &mut Vec<PathBuf>) -> Result<()> {
    for entry in fs::read_dir(&directory).with_context(|| directory.display().to_string())? {
        let path = entry?.path();
        if path.is_dir() { files_below(path, files)? } else { files.push(path) }
    }
    Ok(())
}

fn flip(stage: &mut Stage<'_>, files: &[PathBuf]) -> Result<u64> {
    let mut flipped = 0;
    for path in files {
        let file = OpenOptions::new().read(true).write(true).open(path)?;
        let length = file.metadata()?.len();
        // A new store is mostly empty, so skip zero bytes and try another offset.
        for _ in 0..FLIPS * 20 {
            if length == 0 || flipped >= FLIPS {
                break;
            }
            let (place, mut byte) = (stage.random.below(length), [0]);
            file.read_exact_at(&mut byte, place)?;
            if byte[0] != 0 {
                file.write_all_at(&[byte[0] ^ (1 << stage.random.below(8))], place)?;
                flipped += 1;
            }
        }
    }
    Ok(flipped)
}
