//! Measures the source's traffic while the cache is full and its data is on disk.
//!
//! The sizes are scaled down and the figures are counts: bytes from the source for each byte that clients read.

pub(crate) mod policies;
pub(crate) mod traces;

use std::{
    path::{Path, PathBuf},
    sync::atomic::{AtomicUsize, Ordering},
};

use anyhow::{Context, Result, anyhow, bail, ensure};
use forebay_proto::nfs4::{Op, OpReply, open, ops::read::ReadArgs};

use self::traces::{CHUNK, Pattern, Read, Trace};
use crate::{
    client::{Client, putfh},
    process::Scratch,
    report::{Bar, Bars, Chart, Hue, Machine, Panel, Part, Table, progress},
    server_metrics::ServerMetrics,
    servers::{CacheSetup, ClusterSetup, EXPORT, Server},
};

const READERS: usize = 4;
const FILES_PER_DIRECTORY: usize = 250;
/// With these options, the smallest RAM cache has 21 MiB for data.
const RAM: (&str, u64) = ("64MiB", 64 << 20);
const MODES: [(&str, &str); 2] = [("default", ",metadata=32MiB"), ("prefetch=off", ",metadata=32MiB,prefetch=off")];

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    #[arg(long, value_delimiter = ',', default_value = "shuffle,zipf,loop,scan,cold")]
    patterns: Vec<Pattern>,
    /// Sizes of the files in KiB
    #[arg(long, value_delimiter = ',', default_value = "250,4096", value_parser = clap::value_parser!(u64).range(1..=65_536))]
    kib: Vec<u64>,
    /// Numbers of nodes
    #[arg(long, value_delimiter = ',', default_value = "1,3", value_parser = clap::value_parser!(u64).range(1..=16))]
    nodes: Vec<u64>,
    /// Size of each node's store in MiB
    #[arg(long, default_value_t = 256, value_parser = clap::value_parser!(u64).range(256..1 << 30))]
    store: u64,
    /// Play this file in place of the patterns; each line has a file's name, an offset and a length
    #[arg(long, value_name = "FILE")]
    trace: Option<PathBuf>,
    /// Directory for results and the report
    #[arg(long, default_value = "bench-results")]
    out: PathBuf,
}

/// Runs the benchmark, and publishes its table and chart.
pub(crate) fn run(options: &Options) -> Result<()> {
    Machine::check();
    let given = options.trace.as_deref().map(Trace::read).transpose()?;
    let labels: Vec<&str> = MODES.map(|mode| mode.0).into_iter().chain(policies::ALL.map(|policy| policy.0)).collect();
    let mut table = Table::new("source bytes for each byte read", &[&["reads"], &labels[..]].concat());
    let mut panels = Vec::new();
    for nodes in &options.nodes {
        // An eighth of a small store is free segments and the ends of segments.
        let space = nodes * (options.store << 20) / 8 * 7;
        let generate = |kib: &u64| {
            let (size, held) = (kib << 10, space / ((kib << 10) + 128).next_multiple_of(4096));
            options.patterns.iter().map(move |pattern| pattern.trace(size, held as usize))
        };
        for trace in given.clone().map_or_else(|| options.kib.iter().flat_map(generate).collect(), |it| vec![it]) {
            let title = format!("{}, {nodes} {}", trace.name, if *nodes == 1 { "node" } else { "nodes" });
            let mut ratios = measure(&trace, *nodes as usize, options.store << 20).context(title.clone())?;
            ratios.extend(simulate(&trace, space));
            progress(&format!("{title}: {ratios:.2?}"));
            table.row([title.clone()].into_iter().chain(ratios.iter().map(|ratio| format!("{ratio:.2}"))));
            let hues = [Hue::Forebay, Hue::ForebayToo, Hue::Other, Hue::OtherToo, Hue::Limit];
            let bar = |((label, hue), ratio): ((&&str, Hue), f64)| Bar {
                label: (*label).into(),
                hue,
                value: Some(ratio),
                text: format!("{ratio:.2}"),
            };
            panels.push(Panel::Bars(Bars { title, bars: labels.iter().zip(hues).zip(ratios).map(bar).collect() }));
        }
    }
    let mut part = Part::new("full", "A full cache", false);
    part.how.push(format!(
        "{READERS} readers open and read files at random nodes, each with a store of {} MiB and 21 MiB of RAM for data. \
         No cache at all would give 1. The last three columns are simulated on the same reads.",
        options.store
    ));
    let title = "A full cache: source bytes for each byte read".into();
    part.charts.push(Chart { name: "full".into(), title, columns: 2, panels });
    part.tables.push(table);
    part.publish(&options.out)
}

fn path_of(file: usize) -> (String, String) {
    (format!("d{}", file / FILES_PER_DIRECTORY), format!("f{file:07}.dat"))
}

fn bytes_of(reads: &[Read]) -> f64 {
    reads.iter().map(|read| read.length as f64).sum()
}

fn simulate(trace: &Trace, space: u64) -> Vec<f64> {
    let warm_up = trace.chunks(&trace.warm_up).count();
    let (chunks, lengths): (Vec<u64>, Vec<u64>) =
        trace.chunks(&trace.warm_up).chain(trace.chunks(&trace.measured)).unzip();
    let mean = lengths.iter().sum::<u64>() / lengths.len() as u64;
    let size = (space / (mean + 128).next_multiple_of(4096)) as usize;
    let ratio = |(_, policy): (&str, policies::Policy)| {
        let missed = policy(&chunks, size).into_iter().zip(&lengths).skip(warm_up).filter(|(is_miss, _)| *is_miss);
        missed.map(|(_, length)| *length).sum::<u64>() as f64 / bytes_of(&trace.measured)
    };
    policies::ALL.map(ratio).into()
}

/// The ratio in each of the [`MODES`].
fn measure(trace: &Trace, nodes: usize, store_bytes: u64) -> Result<Vec<f64>> {
    let tree = Scratch::new(Path::new("/dev/shm"))?;
    for (file, size) in trace.sizes.iter().enumerate() {
        let (directory, name) = path_of(file);
        std::fs::create_dir_all(tree.path().join(&directory))?;
        crate::pattern::write_sparse(&tree.path().join(directory).join(name), *size)?;
    }
    crate::tree::settle(tree.path())?;
    let source = Server::forebay(tree.path())?;
    let sent = || -> Result<f64> {
        let admin = source.admin.context("a Forebay node has an admin port")?;
        Ok(ServerMetrics::read(admin)?.sum("forebay_nfs_read_bytes_total", ""))
    };
    let ratio = |(_, options): (&str, &'static str)| {
        let (source, store_bytes) = (source.address, Some(store_bytes));
        let servers = match nodes {
            1 => vec![Server::cache_with_store(&CacheSetup { source, ram: RAM.0, store: None, options }, store_bytes)?],
            _ => Server::cluster(
                &ClusterSetup { options, store_bytes, ..ClusterSetup::new(source) },
                &vec![RAM.1; nodes],
            )?,
        };
        play(&servers, &trace.warm_up)?;
        let before = sent()?;
        play(&servers, &trace.measured)?;
        Ok((sent()? - before) / bytes_of(&trace.measured))
    };
    MODES.into_iter().map(ratio).collect()
}

fn play(servers: &[Server], reads: &[Read]) -> Result<()> {
    let (next, addresses) = (AtomicUsize::new(0), servers.iter().map(|server| server.address).collect::<Vec<_>>());
    let reader = |number: usize| -> Result<()> {
        let connect = |address| Client::connect(address, &format!("forebay-benches full {number} {address}"), 1);
        let mut clients = addresses.iter().copied().map(connect).collect::<Result<Vec<_>>>()?;
        let mut rng = fastrand::Rng::with_seed((number + reads.len()) as u64);
        while let Some(read) = reads.get(next.fetch_add(1, Ordering::Relaxed)) {
            open_and_read(&mut clients[rng.usize(..addresses.len())], read)?;
        }
        clients.into_iter().try_for_each(Client::destroy)
    };
    std::thread::scope(|scope| {
        let readers: Vec<_> = (0..READERS).map(|number| scope.spawn(move || reader(number))).collect();
        readers.into_iter().try_for_each(|reader| reader.join().map_err(|_| anyhow!("a reader has panicked"))?)
    })
}

fn open_and_read(client: &mut Client, read: &Read) -> Result<()> {
    let (directory, name) = path_of(read.file);
    let parent = client.resolve(&format!("{EXPORT}/{directory}"))?;
    let file = client.resolve(&format!("{EXPORT}/{directory}/{name}"))?;
    let (stateid, end) = (client.open(&parent.handle, &file.name, open::ACCESS_READ)?, read.offset + read.length);
    for offset in (read.offset..end).step_by(CHUNK as usize) {
        let count = (end - offset).min(CHUNK) as u32;
        let replies = client.call(vec![putfh(&file.handle), Op::Read(ReadArgs { stateid, offset, count })])?;
        let Some(OpReply::Read(Ok(reply))) = replies.get(1) else { bail!("READ: unexpected result type") };
        ensure!(reply.data.len() == count as usize, "a short READ of {name} at {offset}");
    }
    client.close(&file.handle, stateid)
}
