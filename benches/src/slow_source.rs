//! Measures cold readers of a source whose bandwidth is far below their demand.
//!
//! Each reader has its own session and reads its own file sequentially, 1 MiB at a time. The results are the fraction
//! of the source's bytes that reaches the readers, and the link's utilization.

use std::{cell::Cell, path::Path, time::Duration};

use anyhow::Result;
use forebay_client::{Session, SessionOptions};
use forebay_fixtures::link::Link;
use forebay_proto::nfs4::Op;
use futures_util::future::try_join_all;

use crate::{
    operations::{putfh_of, read_sequentially},
    process::Scratch,
    servers::{CacheSetup, ClusterSetup, Server},
};

const RATES: [u64; 3] = [1_000_000, 4_000_000, 40_000_000];
const DELAY: Duration = Duration::from_millis(20);
/// More than any reader gets in a run. The files are sparse.
const FILE_BYTES: u64 = 8 << 30;
/// Measures and prints.
///
/// # Errors
/// A node does not start, or fails an operation.
pub fn run(duration: Duration, readers: usize) -> Result<()> {
    let tree = Scratch::new(Path::new("/dev/shm"))?;
    (0..readers)
        .try_for_each(|reader| std::fs::File::create(tree.path().join(reader.to_string()))?.set_len(FILE_BYTES))?;
    crate::tree::settle(tree.path())?;
    let source = Server::forebay(tree.path())?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    println!("{readers} readers for {} s, over a link of {} ms", duration.as_secs(), DELAY.as_millis());
    for (rate, count) in RATES.into_iter().flat_map(|rate| [(rate, 1), (rate, 3)]) {
        let link = Link::to(&[source.address])?;
        let nodes = match count {
            1 => vec![Server::cache(&CacheSetup { source: link.address, ram: "2GiB", store: None, options: "" })?],
            _ => Server::cluster(&ClusterSetup::new(link.address), &vec![2 << 30; count])?,
        };
        let (received, sent) = runtime.block_on(measure(&nodes, (&link, rate), readers, duration))?;
        println!(
            "{:2} MB/s, {count} node(s): the source sent {:5.0} MB, readers got {:.3} of it, the link was {:.3} busy",
            rate / 1_000_000,
            sent / 1e6,
            received / sent,
            sent / rate as f64 / duration.as_secs_f64(),
        );
    }
    Ok(())
}

/// Returns the bytes that the readers received and the bytes that the link carried.
async fn measure(
    nodes: &[Server],
    (link, rate): (&Link, u64),
    readers: usize,
    duration: Duration,
) -> Result<(f64, f64)> {
    let mut clients = Vec::new();
    for (reader, node) in (0..readers).zip(nodes.iter().cycle()) {
        let session = Session::open(&SessionOptions::new(node.address, format!("reader {reader}"), 0, 0)).await?;
        let file = putfh_of(&session, &reader.to_string()).await?;
        clients.push((session, file));
    }
    link.shape_replies(DELAY, rate);
    let (before, received) = (link.reply_bytes(), Cell::new(0));
    let read = async |(session, file): &(Session, Op)| {
        read_sequentially(session, file, |bytes| received.set(received.get() + bytes)).await
    };
    if let Ok(result) = tokio::time::timeout(duration, try_join_all(clients.iter().map(read))).await {
        result?;
    }
    Ok((received.into_inner() as f64, (link.reply_bytes() - before) as f64))
}
