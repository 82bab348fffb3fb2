//! Kills a process while it writes. Flushed chunks must survive, and no wrong data may be returned.

use std::{
    io::{BufRead, BufReader},
    path::Path,
    process::{Command, Stdio},
};

use super::{
    content, durable,
    files::{SPAWNING, at},
    key,
};
use crate::Cache;

const DIRECTORY: &str = "FOREBAY_TEST_KILL_DIRECTORY";

fn length_of(index: u32) -> usize {
    (index as usize * 7919) % 300_000
}

#[tokio::test]
#[ignore = "runs as a child process"]
async fn child_that_writes_until_it_is_killed() {
    let directory = std::env::var_os(DIRECTORY).unwrap();
    let cache = Cache::open(at(directory.as_ref(), 64 << 20)).unwrap();
    for index in 0.. {
        let bytes = content(u64::from(index), length_of(index));
        cache.insert(key(1, index), bytes, durable()).await.unwrap();
        if index % 7 == 3 {
            // The replaced content of these chunks must not reappear.
            println!("replacing {index}");
            cache.insert(key(2, index), content(1, 5000), durable()).await.unwrap();
            cache.replace_in_ram(key(2, index), content(2, 5000), durable()).await;
            println!("replaced {index}");
        }
        if index % 10 == 9 {
            cache.flush().await.unwrap();
            println!("flushed {index}");
        }
    }
}

/// Runs the child until it has flushed chunk `wanted`, and kills it. Returns the last chunk that it flushed, and the
/// chunk whose replacement was interrupted, if any.
fn write_and_kill(directory: &Path, wanted: u32) -> (u32, Option<u32>) {
    let _spawning = SPAWNING.lock();
    let mut child = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", "tests::kill::child_that_writes_until_it_is_killed", "--ignored", "--nocapture"])
        .env(DIRECTORY, directory)
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines().map_while(Result::ok);
    let seen = lines.by_ref().filter_map(|line| index_after("flushed ", &line)).find(|index| *index >= wanted);
    child.kill().unwrap();
    child.wait().unwrap();
    // The child may have written much more before the signal arrived.
    let rest: Vec<String> = lines.collect();
    let last = rest.iter().rev().find_map(|line| index_after("flushed ", line)).or(seen);
    (last.expect("the child did not write"), rest.last().and_then(|line| index_after("replacing ", line)))
}

fn index_after(prefix: &str, line: &str) -> Option<u32> {
    line.split(prefix).nth(1)?.parse().ok()
}

#[tokio::test]
async fn killed_process_loses_only_unflushed_chunks() {
    let dir = tempfile::tempdir().unwrap();
    for round in 0..3 {
        let (last, interrupted) = write_and_kill(dir.path(), 100 + 60 * round);
        let cache = Cache::open(at(dir.path(), 64 << 20)).unwrap();
        // The newest hundred chunks are certain to fit in the store.
        for index in last - 99..=last {
            let (bytes, _) = cache.get(&key(1, index)).await.expect("flushed, and not there");
            assert!(bytes == content(u64::from(index), length_of(index)), "wrong bytes");
        }
        for index in 0..last + 200 {
            if let Some((bytes, _)) = cache.get(&key(2, index)).await {
                assert_eq!(Some(index), interrupted, "replaced content came back");
                assert!(bytes == content(1, 5000), "wrong bytes");
            }
            if let Some((bytes, _)) = cache.get(&key(1, index)).await {
                assert!(bytes == content(u64::from(index), length_of(index)), "wrong bytes");
            }
        }
        cache.close().await;
    }
}
