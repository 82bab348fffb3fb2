//! Benchmarks of Forebay as a cache, compared with direct access to the source.
//!
//! The source is another Forebay, so both sides use the same server. Where it matters, an emulated link between them
//! models the network and the filer. Results are printed with their targets.

use std::{
    fs,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail};
use forebay_fixtures::link::Link;

use crate::{
    fio,
    load::{self, Plan},
    pattern::PAGE,
    process::{Scratch, resident_bytes},
    server_metrics::ServerMetrics,
    servers::{CacheSetup, ClusterSetup, EXPORT, Server},
    summary::median,
    tree::write_file,
    workloads::Kind,
};

/// The benchmark names that `--only` accepts.
pub const ALL: [&str; 7] = ["cold", "stream", "write", "ram", "nvme", "tree", "memory"];

/// Rounds of paired measurements.
const ROUNDS: usize = 5;

/// Data sizes and the duration of a measurement.
#[derive(Clone, Copy, Debug)]
struct Sizes {
    stream: u64,
    files: u32,
    time: Duration,
}

/// The files and servers that all measurements share.
struct Bench {
    sizes: Sizes,
    source: Server,
    link: Link,
    disk: Scratch,
    tree: Scratch,
}

/// Runs the benchmarks in `only` and prints the results.
///
/// # Errors
/// Fails if a server does not start, an operation fails, or a name is unknown.
pub fn run(quick: bool, only: &[String], minutes: f64) -> Result<()> {
    let full = Sizes { stream: 512 << 20, files: 20_000, time: Duration::from_secs(3) };
    let small = Sizes { stream: 64 << 20, files: 2000, time: Duration::from_secs(1) };
    let bench = Bench::new(if quick { small } else { full })?;
    for name in only {
        match name.as_str() {
            "cold" => bench.cold()?,
            "stream" => bench.stream()?,
            "write" => bench.write()?,
            "ram" => bench.ram()?,
            "nvme" => bench.nvme()?,
            "tree" => bench.tree()?,
            "memory" => bench.memory(minutes)?,
            other => bail!("unknown measurement `{other}` in --only: expected {}", ALL.join(", ")),
        }
    }
    Ok(())
}

impl Bench {
    fn new(sizes: Sizes) -> Result<Self> {
        let tree = Scratch::new(Path::new("/dev/shm"))?;
        write_file(&tree.path().join("ten"), 10 << 20)?;
        write_file(&tree.path().join("stream"), sizes.stream)?;
        fs::create_dir(tree.path().join("names"))?;
        for number in 0..sizes.files {
            write_file(&tree.path().join(format!("names/file-{number:06}.c")), PAGE as u64)?;
        }
        crate::tree::settle(tree.path())?;
        let source = Server::forebay(tree.path())?;
        let link = Link::to(&[source.address])?;
        let disk = Scratch::new(Path::new("/var/tmp"))?;
        Ok(Self { sizes, source, link, disk, tree })
    }

    fn setup(&self, ram: &'static str) -> CacheSetup {
        CacheSetup { source: self.link.address, ram, store: None, options: "" }
    }

    /// Creates an empty directory for an NVMe store.
    fn store(&self) -> Result<PathBuf> {
        let store = self.disk.path().join("store");
        let _ = fs::remove_dir_all(&store);
        fs::create_dir(&store)?;
        Ok(store)
    }

    fn plan(&self, server: &Server, name: &str, workload: Kind) -> Plan {
        Plan::new(server.address, format!("{EXPORT}/{name}"), workload, self.sizes.time)
    }

    /// Reads a 10 MiB file over a 5 ms, 20 MB/s link: cold, warm, in 4 KiB pages, and after SIGKILL and a restart.
    fn cold(&self) -> Result<()> {
        self.link.shape_replies(Duration::from_millis(5), 20_000_000);
        let store = self.store()?;
        let setup = CacheSetup { store: Some(store), ..self.setup("256MiB") };
        let cache = Server::cache(&setup)?;
        let plan = self.plan(&cache, "ten", Kind::SequentialRead);
        let cold = load::once(&plan)?.elapsed;
        let warm = (0..ROUNDS).map(|_| Ok(load::once(&plan)?.elapsed.as_secs_f64()));
        let warm = median_or_nan(warm.collect::<Result<_>>()?);
        let ratio = cold.as_secs_f64() / warm;
        println!("cold 10 MiB over 5 ms, 20 MB/s   {:8.1} ms", cold.as_secs_f64() * 1e3);
        println!("the same from RAM                {:8.2} ms   {ratio:.0}x (target: 50x)", warm * 1e3);
        let before = metrics(&cache)?;
        let random = load::run(&self.plan(&cache, "ten", Kind::RandomRead))?;
        let calls =
            metrics(&cache)?.sum("forebay_source_calls_total", "") - before.sum("forebay_source_calls_total", "");
        println!(
            "4 KiB reads of it                {:8.1} us at the median, {} reads, {calls} source calls",
            random.latency.value_at_quantile(0.5) as f64 / 1e3,
            random.units
        );
        // Let the write queue reach the disk.
        std::thread::sleep(Duration::from_secs(1));
        drop(cache);
        let cache = Server::cache(&setup)?;
        let restarted = load::once(&self.plan(&cache, "ten", Kind::SequentialRead))?.elapsed;
        let after = metrics(&cache)?;
        println!(
            "after kill -9 and a restart      {:8.2} ms   {} source data bytes, {} from NVMe (target: 0)",
            restarted.as_secs_f64() * 1e3,
            after.sum("forebay_source_read_bytes_total", ""),
            after.sum("forebay_read_bytes_total", "nvme"),
        );
        self.link.shape_replies(Duration::ZERO, 0);
        Ok(())
    }

    /// Compares cold sequential reads through the cache with direct reads, in paired rounds.
    fn stream(&self) -> Result<()> {
        for (delay, rate, label) in [
            (0, 0, "unlimited link          "),
            (1, 0, "1 ms                    "),
            (1, 250_000_000, "1 ms, 250 MB/s          "),
            (5, 100_000_000, "5 ms, 100 MB/s          "),
        ] {
            self.link.shape_replies(Duration::from_millis(delay), rate);
            let mut ratios = Vec::new();
            for _ in 0..ROUNDS {
                let cache = Server::cache(&self.setup("1GiB"))?;
                let cached = load::once(&self.plan(&cache, "stream", Kind::SequentialRead))?;
                let mut plan = self.plan(&self.source, "stream", Kind::SequentialRead);
                plan.servers = vec![self.link.address];
                let direct = load::once(&plan)?;
                ratios.push(direct.elapsed.as_secs_f64() / cached.elapsed.as_secs_f64());
            }
            let ratio = median_or_nan(ratios);
            println!("cold sequential, {label} {ratio:8.2} of the direct rate (target: 0.9)");
        }
        self.link.shape_replies(Duration::ZERO, 0);
        Ok(())
    }

    /// Compares sequential writes through one node and through three with direct writes, in paired rounds.
    fn write(&self) -> Result<()> {
        write_file(&self.tree.path().join("written"), self.sizes.stream / 2)?;
        for (rate, label) in [(125_000_000, "1 ms, 125 MB/s"), (250_000_000, "1 ms, 250 MB/s"), (0, "1 ms")] {
            self.link.shape_replies(Duration::from_millis(1), rate);
            self.link.shape(|calls, _| calls.bytes_per_s = rate);
            let cache = Server::cache(&self.setup("1GiB"))?;
            let nodes = Server::cluster(&ClusterSetup::new(self.link.address), &[1 << 30; 3])?;
            let plan = Plan { verify: false, ..self.plan(&cache, "written", Kind::SequentialWrite) };
            let seconds = |server| -> Result<f64> {
                Ok(load::once(&Plan { servers: vec![server], ..plan.clone() })?.elapsed.as_secs_f64())
            };
            let (mut one, mut three) = (Vec::new(), Vec::new());
            for node in nodes.iter().cycle().take(ROUNDS) {
                let direct = seconds(self.link.address)?;
                one.push(direct / seconds(cache.address)?);
                three.push(direct / seconds(node.address)?);
            }
            let (one, three) = (median_or_nan(one), median_or_nan(three));
            println!("written, {label:<23} {one:8.2} of the direct rate, three nodes {three:.2} (target: 0.9)");
        }
        self.link.shape_replies(Duration::ZERO, 0);
        Ok(())
    }

    /// Compares RAM cache hits with a Forebay that serves a local directory, in paired rounds.
    fn ram(&self) -> Result<()> {
        let cache = Server::cache(&self.setup("1GiB"))?;
        for (workload, name, label) in [
            (Kind::SequentialRead, "stream", "sequential from RAM"),
            (Kind::RandomRead, "ten", "4 KiB from RAM"),
            (Kind::Getattr, "names", "GETATTR"),
            (Kind::Lookup, "names", "LOOKUP"),
            (Kind::OpenReadClose, "names", "open, read, close"),
        ] {
            let (mut rates, mut medians) = (Vec::new(), Vec::new());
            for _ in 0..ROUNDS {
                let cached = load::run(&self.plan(&cache, name, workload))?;
                let direct = load::run(&self.plan(&self.source, name, workload))?;
                rates.push(cached.units_per_s / direct.units_per_s);
                let p50 = |measured: &load::Measurement| measured.latency.value_at_quantile(0.5) as f64;
                medians.push(p50(&cached) / p50(&direct));
            }
            let (rate, p50) = (median_or_nan(rates), median_or_nan(medians));
            println!("{label:<32} {rate:8.2} of a local directory's rate, {p50:.2} of its median latency");
        }
        Ok(())
    }

    /// Compares reads from the NVMe store with fio on the same file system.
    fn nvme(&self) -> Result<()> {
        let store = self.store()?;
        let setup = CacheSetup { store: Some(store.clone()), ..self.setup("64MiB") };
        let cache = Server::cache(&setup)?;
        let plan = self.plan(&cache, "stream", Kind::SequentialRead);
        load::once(&plan)?;
        std::thread::sleep(Duration::from_secs(3));
        let mut ratios = Vec::new();
        let mut last = (0.0, 0.0);
        for _ in 0..ROUNDS {
            let before = metrics(&cache)?;
            let totals = load::once(&Plan { verify: false, ..plan.clone() })?;
            let after = metrics(&cache)?;
            let from_source =
                after.sum("forebay_source_read_bytes_total", "") - before.sum("forebay_source_read_bytes_total", "");
            if from_source > 0.0 {
                eprintln!("{from_source} bytes came from the source: the NVMe store did not have all data yet");
            }
            let rate = totals.bytes as f64 / totals.elapsed.as_secs_f64();
            let fio = fio::sequential(&self.disk.path().join("fio"), self.sizes.stream)?;
            ratios.push(rate / fio);
            last = (rate, fio);
        }
        println!(
            "sequential from NVMe             {:8.2} of fio (last: {:.0} and {:.0} MiB/s) (target: 0.8)",
            median_or_nan(ratios),
            last.0 / f64::from(1 << 20),
            last.1 / f64::from(1 << 20)
        );
        Ok(())
    }

    /// Source calls for a tree of small files, cold and warm.
    fn tree(&self) -> Result<()> {
        let files = f64::from(self.sizes.files);
        for (policy, options) in
            [("close-to-open", ""), ("one-second", ",policy=one-second"), ("scratch", ",policy=scratch")]
        {
            let cache = Server::cache(&CacheSetup { options, ..self.setup("1GiB") })?;
            let plan = self.plan(&cache, "names", Kind::OpenReadClose);
            for pass in ["cold", "warm", "warm again"] {
                let before = metrics(&cache)?;
                let totals = load::once(&plan)?;
                let after = metrics(&cache)?;
                let calls = after.sum("forebay_source_calls_total", "") - before.sum("forebay_source_calls_total", "");
                let trips = after.sum("forebay_source_round_trips_total", "")
                    - before.sum("forebay_source_round_trips_total", "");
                println!(
                    "{policy:<14} {pass:<11} {} files   {calls:7.0} source calls, {trips:7.0} round trips, {:.3} a file; {:.2} s",
                    self.sizes.files,
                    calls / files,
                    totals.elapsed.as_secs_f64()
                );
            }
        }
        Ok(())
    }

    /// Measures resident memory under a mixed load whose working set is ten times the RAM cache.
    fn memory(&self, minutes: f64) -> Result<()> {
        let ram = if self.is_quick() { 64_u64 } else { 512 };
        write_file(&self.tree.path().join("large"), (10 * ram) << 20)?;
        write_file(&self.tree.path().join("written"), 64 << 20)?;
        crate::tree::settle(self.tree.path())?;
        let cache = Server::cache(&CacheSetup {
            store: Some(self.store()?),
            ..self.setup(if self.is_quick() { "64MiB" } else { "512MiB" })
        })?;
        let idle = resident_bytes(cache.pid())?;
        let end = Instant::now() + Duration::from_secs_f64(minutes * 60.0);
        let (mut peak, mut rounds) = (0, 0);
        while rounds == 0 || Instant::now() < end {
            std::thread::scope(|scope| {
                let large = scope
                    .spawn(|| load::once(&Plan { verify: false, ..self.plan(&cache, "large", Kind::SequentialRead) }));
                let names = scope.spawn(|| load::once(&self.plan(&cache, "names", Kind::OpenReadClose)));
                let write = scope.spawn(|| {
                    load::once(&Plan { verify: false, ..self.plan(&cache, "written", Kind::SequentialWrite) })
                });
                while !(large.is_finished() && names.is_finished() && write.is_finished()) {
                    peak = peak.max(resident_bytes(cache.pid())?);
                    std::thread::sleep(Duration::from_millis(50));
                }
                for thread in [large, names, write] {
                    thread.join().map_err(|_| anyhow::anyhow!("a load generator thread panicked"))??;
                }
                Ok::<_, anyhow::Error>(())
            })?;
            rounds += 1;
        }
        let (ram, mib) = (ram << 20, |bytes: u64| bytes >> 20);
        println!(
            "resident, {rounds} rounds over ten times the RAM: idle {} MiB, at most {} MiB with {} MiB of RAM \
             cache: {:.2} (target: 1.20)",
            mib(idle),
            mib(peak),
            mib(ram),
            peak as f64 / ram as f64
        );
        fs::remove_file(self.tree.path().join("large"))?;
        Ok(())
    }

    fn is_quick(&self) -> bool {
        self.sizes.files < 20_000
    }
}

fn metrics(server: &Server) -> Result<ServerMetrics> {
    ServerMetrics::read(server.admin.context("only Forebay servers have metrics")?)
}

fn median_or_nan(values: Vec<f64>) -> f64 {
    median(values).unwrap_or(f64::NAN)
}
