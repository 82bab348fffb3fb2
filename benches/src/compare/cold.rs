//! Compares cold and warm reads over an emulated link to the source, directly and through each cache.

use std::{collections::BTreeMap, fs, time::Duration};

use anyhow::{Context, Result};
use forebay_fixtures::link::Link;
use serde::Serialize;

use super::candidates::Candidates;
use crate::{
    load::{self, Plan},
    pattern::PAGE,
    report::{Bar, Bars, Chart, Hue, Panel, Part, Table, amount, progress, rate},
    servers::EXPORT,
    summary::median,
    tree::{self, write_file},
    workloads::Kind,
};

/// The link's delay for each reply.
const DELAY: Duration = Duration::from_millis(1);
/// The link's bandwidth.
const BYTES_PER_S: u64 = 250_000_000;
/// One server's rates: bytes/s for the large file, and files/s for the small ones.
#[derive(Clone, Copy, Debug, Serialize)]
struct Pass {
    large: f64,
    small: f64,
}

/// The cold and warm pass of each round, by server key.
type Passes = BTreeMap<&'static str, Vec<[Pass; 2]>>;

/// Reads all files twice through each server.
///
/// # Errors
/// Fails if a server does not start or a Forebay operation fails.
pub fn run(quick: bool, skip_ganesha: bool) -> Result<Part> {
    let mut part = Part::new("cold", "Cold and warm reads from a slow source", quick);
    let (rounds, bytes, files) = if quick { (1, 16 << 20, 50) } else { (3, 64 << 20, 200) };
    let tree = tree::small()?;
    for round in 0..rounds {
        write_file(&tree.path().join(format!("large-{round}")), bytes)?;
        fs::create_dir(tree.path().join(format!("small-{round}")))?;
        for file in 0..files {
            write_file(&tree.path().join(format!("small-{round}/file-{file:04}")), PAGE as u64)?;
        }
    }
    crate::tree::settle(tree.path())?;
    progress("cold: starting servers");
    let link = Link::to(&[])?;
    let candidates = Candidates::start(tree.path(), Some(&link), skip_ganesha)?;
    link.shape_replies(DELAY, BYTES_PER_S);
    let mut all: Passes = BTreeMap::new();
    for round in 0..rounds {
        progress(&format!("cold: round {} of {rounds}", round + 1));
        let source = [("source", vec![link.address])];
        let others = candidates.all.iter().map(|candidate| (candidate.key, candidate.addresses(round)));
        for (key, servers) in source.into_iter().chain(others) {
            let pass = || read(&servers, round);
            match pass().and_then(|first| Ok([first, pass()?])) {
                Ok(passes) => all.entry(key).or_default().push(passes),
                Err(error)
                    if candidates.all.iter().any(|candidate| candidate.key == key && candidate.is_third_party()) =>
                {
                    let failed = format!("{} failed: {error:#}", candidates.label(key));
                    eprintln!("{failed}");
                    part.how.push(failed);
                }
                Err(error) => return Err(error).with_context(|| format!("reading through {key}")),
            }
        }
    }
    render(&mut part, &all, &candidates);
    part.how.push(format!(
        "{rounds} rounds, each with new files: {} MiB read sequentially with eight READs in flight, and {files} \
         files of 4 KiB opened, read and closed one at a time. The emulated link to the source delays each reply by \
         {} ms and carries {}.",
        bytes >> 20,
        DELAY.as_millis(),
        rate(BYTES_PER_S as f64)
    ));
    part.how.extend(candidates.notes.iter().cloned());
    part.figures = serde_json::to_value(&all)?;
    Ok(part)
}

fn read(servers: &[std::net::SocketAddr], round: usize) -> Result<Pass> {
    let plan = |name: &str, workload| Plan {
        servers: servers.to_vec(),
        ..Plan::new(servers[0], format!("{EXPORT}/{name}-{round}"), workload, Duration::ZERO)
    };
    let large = load::once(&plan("large", Kind::SequentialRead))?;
    let small = load::once(&Plan { depth: Some(1), ..plan("small", Kind::OpenReadClose) })?;
    Ok(Pass {
        large: large.bytes as f64 / large.elapsed.as_secs_f64(),
        small: small.units as f64 / small.elapsed.as_secs_f64(),
    })
}

fn render(part: &mut Part, all: &Passes, candidates: &Candidates) {
    type Metric = (&'static str, fn(&[Pass; 2]) -> f64, fn(f64) -> String);
    let files: fn(f64) -> String = |value| format!("{}/s", amount(value));
    let metrics: [Metric; 4] = [
        ("Large file, cold", |passes| passes[0].large, rate),
        ("Large file, warm", |passes| passes[1].large, rate),
        ("Small files/s, cold", |passes| passes[0].small, files),
        ("Small files/s, warm", |passes| passes[1].small, files),
    ];
    let source = ("source", "direct to the source", Hue::Limit);
    let servers: Vec<_> = std::iter::once(source)
        .chain(candidates.all.iter().map(|candidate| (candidate.key, candidate.label, candidate.hue)))
        .collect();
    let columns: Vec<&str> = std::iter::once("server").chain(metrics.iter().map(|(title, ..)| *title)).collect();
    let mut table = Table::new("Throughput over a slow link", &columns);
    for (key, label, _) in &servers {
        let cells = metrics.iter().map(|(_, metric, format)| {
            let value = all.get(key).and_then(|rounds| median(rounds.iter().map(metric)));
            value.map_or_else(|| "failed".into(), format)
        });
        table.row(std::iter::once((*label).to_owned()).chain(cells));
    }
    part.tables.push(table);
    let panels = metrics.iter().map(|(title, metric, format)| {
        let bars = servers.iter().map(|(key, label, hue)| {
            let value = all.get(key).and_then(|rounds| median(rounds.iter().map(metric)));
            let text = value.map_or_else(|| "failed; see the report".into(), format);
            Bar { label: (*label).into(), hue: *hue, value, text }
        });
        Panel::Bars(Bars { title: (*title).into(), bars: bars.collect() })
    });
    let title = "Over a link of 1 ms and 250 MB/s; longer is faster".into();
    part.charts.push(Chart { name: "cold".into(), title, columns: 2, panels: panels.collect() });
}
