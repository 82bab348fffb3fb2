//! The demo's job behind a distant source: small files are read one at a time, as by a compiler or an interpreter.

use std::{
    net::SocketAddr,
    path::Path,
    time::{Duration, Instant},
};

use super::{
    ACCESS, LOOPBACK,
    driver::{Driver, SMALL_FILE, pattern},
    link::{self, LinkShape},
    nodes::Process,
};

const ROUND_TRIP: Duration = Duration::from_millis(20);
const DIRECTORIES: u32 = 2;
const FILES: u32 = 100;
/// A step that is coprime to [`FILES`], so that the job visits each file once, in no order of a listing.
const STEP: u32 = 37;
/// The warm run begins after this attribute timeout has expired.
const ATTRIBUTE_TIMEOUT: Duration = Duration::from_secs(3);

/// Creates the job's files below `tree`.
pub(super) fn make_files(tree: &Path) -> std::io::Result<()> {
    for directory in (0..DIRECTORIES).map(|number| tree.join(format!("job/{number}"))) {
        std::fs::create_dir_all(&directory)?;
        for number in 0..FILES {
            super::write_sample(&directory.join(format!("file-{number:05}")), [pattern(number.into(), SMALL_FILE)])?;
        }
    }
    Ok(())
}

/// Runs the job without a cache, and through a new cache twice.
pub(super) async fn show(source: SocketAddr, work_dir: &Path) -> anyhow::Result<()> {
    let distant = link::start(source, LinkShape { delay: ROUND_TRIP / 2, rate: 125_000_000 }).await?;
    println!(
        "\ndistant source: a job reads {} small files one at a time, {ROUND_TRIP:?} from the file server",
        DIRECTORIES * FILES
    );
    let direct = job(distant).await?;
    println!("  {:<22} {direct:6.2} s", "no cache");
    let export = format!("/demo=nfs://{distant}/demo,{ACCESS},actimeo={}s", ATTRIBUTE_TIMEOUT.as_secs());
    let arguments = ["--export".into(), export, "--ram-cache".into(), "128MiB".into()];
    let cache = Process::start(LOOPBACK, &work_dir.join("distant"), &arguments)?;
    for (what, delay) in [("cold", Duration::ZERO), ("warm, timeouts expired", ATTRIBUTE_TIMEOUT)] {
        tokio::time::sleep(delay).await;
        let seconds = job(cache.nfs).await?;
        println!("  {what:<22} {seconds:6.2} s   {:.0} times as fast", direct / seconds);
    }
    Ok(())
}

/// Returns the seconds that the job takes, without the mount.
async fn job(server: SocketAddr) -> anyhow::Result<f64> {
    let driver = Driver::connect(server).await?;
    driver.handle(&[b"demo", b"job"]).await?;
    let started = Instant::now();
    for directory in 0..DIRECTORIES {
        let directory = driver.handle(&[b"demo", b"job", directory.to_string().as_bytes()]).await?;
        for step in 0..FILES {
            driver.read_small_file(&directory, step * STEP % FILES).await?;
        }
    }
    let seconds = started.elapsed().as_secs_f64();
    driver.disconnect().await?;
    Ok(seconds)
}
