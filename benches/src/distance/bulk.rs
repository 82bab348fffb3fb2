//! Workloads that latency need not slow down: a sequential reader, and many clients that create files.

use std::{
    cell::Cell,
    path::Path,
    time::{Duration, Instant},
};

use anyhow::Result;
use forebay_client::{Session, SessionOptions};
use forebay_fixtures::link::Link;
use futures_util::future::try_join_all;

use super::LINK_RATE;
use crate::{
    operations::{create, putfh_of, read_sequentially},
    process::Scratch,
    report::{Part, Table, Target, rate},
    servers::{CacheSetup, ClusterSetup, Server},
};

const MEASUREMENT_TIME: Duration = Duration::from_secs(6);
/// The progress line divides the measurement into this many intervals.
const STEPS: u32 = 24;
const CREATORS: usize = 100;

fn nodes(link: &Link, count: usize) -> Result<Vec<Server>> {
    match count {
        1 => Ok(vec![Server::cache(&CacheSetup { source: link.address, ram: "4GiB", store: None, options: "" })?]),
        _ => Server::cluster(&ClusterSetup::new(link.address), &vec![4 << 30; count]),
    }
}

/// The growth per second of `count` while `workload` runs, after `warm_up`.
async fn steady_rate(warm_up: Duration, count: &Cell<u64>, workload: impl Future<Output = Result<()>>) -> Result<f64> {
    let measure = async {
        tokio::time::sleep(warm_up).await;
        let (started, before, mut steps) = (Instant::now(), count.get(), Vec::new());
        for _ in 0..STEPS {
            let last = count.get();
            tokio::time::sleep(MEASUREMENT_TIME / STEPS).await;
            steps.push(count.get() - last);
        }
        let mean = (count.get() - before) as f64 / f64::from(STEPS);
        let profile: Vec<_> = steps.iter().map(|step| format!("{:.1}", *step as f64 / mean)).collect();
        eprintln!("    rate over time, relative to the mean: {}", profile.join(" "));
        (count.get() - before) as f64 / started.elapsed().as_secs_f64()
    };
    tokio::select! {
        rate = measure => Ok(rate),
        result = workload => result.and(Err(anyhow::anyhow!("the workload ended before it was measured"))),
    }
}

pub(super) fn stream() -> Result<Part> {
    let mut part = Part::new("distance-stream", "One cold sequential reader of a distant source", false);
    let mut table = Table::new("Share of the link's rate", &["round trip", "1 node", "3 nodes"]);
    let tree = Scratch::new(Path::new("/dev/shm"))?;
    std::fs::File::create(tree.path().join("file"))?.set_len(64 << 30)?;
    crate::tree::settle(tree.path())?;
    let source = Server::forebay(tree.path())?;
    let (runtime, mut worst) = (tokio::runtime::Builder::new_current_thread().enable_all().build()?, f64::MAX);
    for delay in [20, 70, 200].map(Duration::from_millis) {
        let mut row = vec![format!("{} ms", delay.as_millis())];
        for count in [1, 3] {
            let (link, received) = (Link::to(&[source.address])?, Cell::new(0));
            link.shape_replies(delay, LINK_RATE);
            let nodes = nodes(&link, count)?;
            let bytes_per_s = runtime.block_on(async {
                let session = Session::open(&SessionOptions::new(nodes[0].address, "reader", 0, 0)).await?;
                let file = putfh_of(&session, "file").await?;
                let reader = read_sequentially(&session, &file, |bytes| received.set(received.get() + bytes));
                steady_rate(Duration::from_secs(1).max(5 * delay), &received, reader).await
            })?;
            worst = worst.min(bytes_per_s / LINK_RATE as f64);
            row.push(format!("{:.2}", bytes_per_s / LINK_RATE as f64));
        }
        table.row(row);
    }
    part.tables.push(table);
    part.targets.push(Target::new("a sequential reader gets 0.9 of the link", format!("{worst:.2}"), worst >= 0.9));
    part.how.push(format!(
        "The reader sends one READ of 1 MiB at a time over a link of {}. The first second, or five round trips, are not counted.",
        rate(LINK_RATE as f64)
    ));
    Ok(part)
}

pub(super) fn creates() -> Result<Part> {
    let mut part = Part::new("distance-creates", "Creating files at a distant source", false);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    for count in [1, 3] {
        let tree = Scratch::new(Path::new("/dev/shm"))?;
        std::fs::create_dir(tree.path().join("directory"))?;
        let source = Server::forebay(tree.path())?;
        let (link, created) = (Link::to(&[source.address])?, Cell::new(0));
        let nodes = nodes(&link, count)?;
        link.shape_replies(Duration::from_millis(200), LINK_RATE);
        let creator = async |(client, node): (usize, &Server)| -> Result<()> {
            let session = Session::open(&SessionOptions::new(node.address, format!("client {client}"), 0, 0)).await?;
            let directory = putfh_of(&session, "directory").await?;
            for number in 0_u64.. {
                create(&session, &directory, &format!("{client}-{number}")).await?;
                created.set(created.get() + 1);
            }
            Ok(())
        };
        let all = async { try_join_all((0..CREATORS).zip(nodes.iter().cycle()).map(creator)).await.map(drop) };
        let per_s = runtime.block_on(steady_rate(Duration::from_secs(3), &created, all))?;
        let description = format!("{CREATORS} clients create 200 files a second at 200 ms, through {count} node(s)");
        part.targets.push(Target::new(&description, format!("{per_s:.0} a second"), per_s >= 200.0));
    }
    part.how.push("Each client creates and closes one empty file at a time, all in one directory.".into());
    Ok(part)
}
