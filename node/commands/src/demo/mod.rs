//! `forebay demo`: runs a file server, a cache in front of it, and a client, over real TCP.
//!
//! All printed numbers are measured, and all data is verified.

mod cluster;
mod distance;
mod driver;
mod link;
mod nodes;

use std::{
    future::Future,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use anyhow::Context as _;

use self::{
    driver::{Driver, SMALL_FILE, is_pattern, pattern},
    link::LinkShape,
    nodes::{Process, Served},
};
use forebay_vfs::units;

const EXAMPLES: &str = "\
Examples:
  forebay demo
  forebay demo --megabytes 2048 --files 5000 --source-delay 5ms --source-rate 20MB
  forebay demo --nodes 3
  forebay demo --keep        (keeps serving, so that you can mount it)";

/// Wait for the source's clock to advance, so that the sample files have stable versions.
const STABLE_VERSION_DELAY: Duration = Duration::from_millis(2200);
/// Loopback, with any free port.
const LOOPBACK: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 0);
/// Only the listening address limits the clients. Without root, the demo's processes cannot use reserved ports.
const ACCESS: &str = "*,rw,insecure,no_root_squash";
/// RAM cache in addition to the size of the large file.
const RAM_HEADROOM: u64 = 128 << 20;

/// Arguments.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Arguments {
    /// Size of the large file in MiB.
    #[arg(long, default_value_t = 256, value_parser = clap::value_parser!(u32).range(1..=65_536))]
    megabytes: u32,
    /// Number of 4 KiB files.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    files: u32,
    /// One-way latency between cache and source.
    #[arg(long, value_name = "TIME", default_value = "1ms", value_parser = units::duration)]
    source_delay: Duration,
    /// Bytes per second on each connection between cache and source.
    #[arg(long, value_name = "SIZE", default_value = "30M", value_parser = units::size)]
    source_rate: u64,
    /// Directory for the sample tree and the cache [default: a temporary directory].
    #[arg(long, value_name = "DIR")]
    directory: Option<PathBuf>,
    /// Address on which the cache serves NFS.
    #[arg(long, value_name = "ADDR:PORT", default_value = "127.0.0.1:0")]
    listen: SocketAddr,
    /// Number of cache nodes: 1, or 3 to 9 for a cluster behind one address.
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = parse_nodes)]
    nodes: usize,
    /// Keep serving until Ctrl-C.
    #[arg(long)]
    keep: bool,
}

fn parse_nodes(text: &str) -> Result<usize, String> {
    match text.parse() {
        Ok(nodes @ (1 | 3..=9)) => Ok(nodes),
        _ => Err("expected 1, or 3 to 9: two nodes lose their quorum if one fails".into()),
    }
}

/// Runs the demo.
pub fn run(arguments: &Arguments) -> anyhow::Result<()> {
    super::log("warn");
    let work_dir = match &arguments.directory {
        Some(directory) => tempfile::Builder::new().prefix("forebay-demo-").tempdir_in(directory),
        None => tempfile::Builder::new().prefix("forebay-demo-").tempdir(),
    }
    .context("cannot create a directory for the sample tree")?;
    let caches = match arguments.nodes {
        1 => "a cache in front of it, a client".to_owned(),
        nodes => format!("a cluster of {nodes} caches in front of it, clients"),
    };
    println!("forebay {} demo: a file server, {caches}; NFSv4.2 over loopback\n", env!("CARGO_PKG_VERSION"));
    let tree = work_dir.path().join("tree");
    step("sample tree", || make_tree(&tree, arguments))?;
    let runtime = super::runtime(true)?;
    let result = runtime.block_on(async {
        match arguments.nodes {
            1 => show(arguments, &tree, work_dir.path()).await,
            _ => cluster::show(arguments, &tree, work_dir.path()).await,
        }
    });
    runtime.shutdown_timeout(Duration::from_millis(500));
    result?;
    drop(work_dir);
    println!("Stopped; the sample tree is removed.");
    Ok(())
}

async fn show(arguments: &Arguments, tree: &Path, work_dir: &Path) -> anyhow::Result<()> {
    let (source, proxy) = start_source(arguments, tree, work_dir).await?;
    let store = work_dir.join("cache");
    let start = || {
        let ram = (u64::from(arguments.megabytes) << 20) + RAM_HEADROOM;
        let parts = [
            "--export".to_owned(),
            format!("/demo=nfs://{proxy}/demo,{ACCESS}"),
            "--ram-cache".to_owned(),
            ram.to_string(),
            "--cache".to_owned(),
            store.display().to_string(),
            "--cache-size".to_owned(),
            (2 * ram).to_string(),
        ];
        Process::start(arguments.listen, &work_dir.join("node"), &parts)
    };
    let cache = start()?;
    println!("  {:<22} {} serves nfs://{proxy}/demo", "cache", cache.nfs);
    pass("cold: the cache is empty", &cache, arguments).await?;
    pass("warm: the same reads again", &cache, arguments).await?;
    // Let the most recently read data reach the disk.
    tokio::time::sleep(Duration::from_secs(1)).await;
    drop(cache);
    let cache = start()?;
    pass("restarted: the cache was killed with SIGKILL and started again", &cache, arguments).await?;
    write_through(&cache, tree, arguments).await?;
    distance::show(source.nfs, work_dir).await?;
    println!("\nTo mount a cache that runs with --listen 0.0.0.0:2049 from a Linux host:");
    println!("  mount -t nfs -o vers=4.2,hard HOST:/demo /mnt");
    if arguments.keep {
        println!("This cache serves at {} until Ctrl-C:", cache.nfs);
        println!("  mount -t nfs -o vers=4.2,hard,port={} {}:/demo /mnt", cache.nfs.port(), cache.nfs.ip());
        tokio::signal::ctrl_c().await?;
    }
    Ok(())
}

/// Starts the file server behind an emulated link. Returns its process and the link's address.
async fn start_source(arguments: &Arguments, tree: &Path, work_dir: &Path) -> anyhow::Result<(Process, SocketAddr)> {
    let export = format!("/demo=file://{},{ACCESS}", tree.display().to_string().replace(',', "%2C"));
    let source = Process::start(LOOPBACK, &work_dir.join("source"), &["--export".into(), export])?;
    println!("  {:<22} {} serves {}", "source", source.nfs, tree.display());
    let shape = LinkShape { delay: arguments.source_delay, rate: arguments.source_rate.max(1) };
    let proxy = link::start(source.nfs, shape).await?;
    let rate = units::show_size(shape.rate);
    println!("  {:<22} {:?} each way, {rate}/s on each connection", "link to the source", shape.delay);
    tokio::time::sleep(STABLE_VERSION_DELAY).await;
    Ok((source, proxy))
}

/// Reads everything once, and prints the rates and the tiers that served the data.
async fn pass(what: &str, cache: &Process, arguments: &Arguments) -> anyhow::Result<()> {
    println!("\n{what}");
    let driver = Driver::connect(cache.nfs).await?;
    let (megabytes, files) = (f64::from(arguments.megabytes), f64::from(arguments.files));
    let root = driver.handle(&[b"demo"]).await?;
    let large = driver.open(&root, b"large", false).await?;
    rate(cache, "sequential read", megabytes, "MiB/s", driver.read(&large, arguments.megabytes.into())).await?;
    driver.close(&large).await?;
    let small = driver.handle(&[b"demo", b"small"]).await?;
    rate(cache, "list directory", files, "entries/s", driver.list(&small, arguments.files)).await?;
    rate(cache, "open, read, close", files, "files/s", driver.read_small(&small, arguments.files)).await?;
    driver.disconnect().await
}

/// Writes a file through the cache, and verifies it at the source.
async fn write_through(cache: &Process, tree: &Path, arguments: &Arguments) -> anyhow::Result<()> {
    println!("\nwrite-through: committed data is at the source");
    let driver = Driver::connect(cache.nfs).await?;
    let root = driver.handle(&[b"demo"]).await?;
    let file = driver.open(&root, b"written", true).await?;
    let megabytes = (arguments.megabytes / 4).max(1);
    let work = driver.write(&file, megabytes.into());
    rate(cache, "sequential write", megabytes.into(), "MiB/s", work).await?;
    driver.close(&file).await?;
    let at_source = std::fs::read(tree.join("written"))?;
    let matches = at_source.chunks(1 << 20).zip(0..).all(|(chunk, seed)| is_pattern(chunk, seed, 0));
    anyhow::ensure!(
        matches && at_source.len() == (megabytes as usize) << 20,
        "the file at the source differs from what was written"
    );
    driver.disconnect().await
}

async fn rate(
    cache: &Process,
    what: &str,
    units: f64,
    unit: &str,
    work: impl Future<Output = anyhow::Result<()>>,
) -> anyhow::Result<()> {
    let before = cache.served()?;
    let started = Instant::now();
    work.await.with_context(|| what.to_owned())?;
    let seconds = started.elapsed().as_secs_f64();
    let from = tier_shares(before, cache.served()?);
    println!("  {what:<22} {:>9.0} {unit:<10} {seconds:6.2} s   {from}", units / seconds);
    Ok(())
}

/// Formats each tier's share of the bytes, and the number of source calls.
fn tier_shares(before: Served, after: Served) -> String {
    let tiers =
        [("RAM", after.ram - before.ram), ("NVMe", after.nvme - before.nvme), ("source", after.source - before.source)];
    let all: f64 = tiers.iter().map(|(_, bytes)| bytes).sum();
    // Omit tiers that served nothing, which also avoids a division by zero.
    let shares = tiers.iter().filter(|(_, bytes)| *bytes > 0.0);
    let mut parts: Vec<_> = shares.map(|(tier, bytes)| format!("{:.0} % {tier}", bytes / all * 100.0)).collect();
    parts.push(format!("{:.0} source calls", after.calls - before.calls));
    parts.join(", ")
}

/// Runs one preparation step and prints its duration.
fn step(what: &str, work: impl FnOnce() -> anyhow::Result<String>) -> anyhow::Result<()> {
    let started = Instant::now();
    let done = work()?;
    println!("  {what:<22} {done} in {:.1} s", started.elapsed().as_secs_f64());
    Ok(())
}

/// Writes a file and dates it back, because the data of one that has just been written at the source is not kept.
fn write_sample(path: &Path, pieces: impl IntoIterator<Item: AsRef<[u8]>>) -> std::io::Result<()> {
    use std::io::Write;
    let mut file = std::fs::File::create(path)?;
    pieces.into_iter().try_for_each(|piece| file.write_all(piece.as_ref()))?;
    file.set_modified(std::time::SystemTime::now() - Duration::from_secs(3_600))
}

fn make_tree(tree: &Path, arguments: &Arguments) -> anyhow::Result<String> {
    let small = tree.join("small");
    std::fs::create_dir_all(&small)?;
    for number in 0..arguments.files {
        write_sample(&small.join(format!("file-{number:05}")), [pattern(u64::from(number), SMALL_FILE)])?;
    }
    distance::make_files(tree)?;
    write_sample(&tree.join("large"), (0..arguments.megabytes).map(|chunk| pattern(chunk.into(), 1 << 20)))?;
    Ok(format!("a file of {} MiB and {} of 4 KiB", arguments.megabytes, arguments.files))
}
