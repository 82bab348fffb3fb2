//! The reads that `full` plays: generated patterns, and trace files.

use std::{collections::HashMap, path::Path};

use anyhow::{Context, Result, bail, ensure};
use clap::ValueEnum;
use fastrand::Rng;

pub(crate) const CHUNK: u64 = 1 << 20;

/// Zipf's distribution with exponent 0.9.
#[derive(Debug)]
pub(crate) struct Zipf {
    sums: Vec<f64>,
}

impl Zipf {
    pub(crate) fn new(ranks: usize) -> Self {
        let add = |sum: &mut f64, rank: usize| {
            *sum += (rank as f64).powf(-0.9);
            Some(*sum)
        };
        Self { sums: (1..=ranks).scan(0.0, add).collect() }
    }

    /// The rank, counted from 0, for a uniform random number below 1.
    pub(crate) fn rank(&self, uniform: f64) -> usize {
        let point = uniform * self.sums.last().copied().unwrap_or_default();
        self.sums.partition_point(|sum| *sum < point)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Read {
    pub(super) file: usize,
    pub(super) offset: u64,
    pub(super) length: u64,
}

#[derive(Clone, Debug)]
pub(super) struct Trace {
    pub(super) name: String,
    /// The size of each file.
    pub(super) sizes: Vec<u64>,
    pub(super) warm_up: Vec<Read>,
    pub(super) measured: Vec<Read>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Pattern {
    /// Shuffled passes over 1.2 times the store.
    Shuffle,
    /// Zipf 0.9 over twice the store.
    Zipf,
    /// Ordered passes over 1.2 times the store.
    Loop,
    /// A hot set of half the store, after one scan of twice the store.
    Scan,
    /// Random opens of cold files, once the store is full.
    Cold,
}

impl Pattern {
    /// The trace for files of `size` bytes, of which the stores hold `held`.
    pub(super) fn trace(self, size: u64, held: usize) -> Trace {
        let mut rng = Rng::with_seed(1);
        let files = match self {
            Self::Shuffle | Self::Loop => held * 6 / 5,
            Self::Zipf => 2 * held,
            Self::Scan => held * 5 / 2,
            Self::Cold => 20 * held,
        };
        let mut shuffled = || {
            let mut order: Vec<usize> = (0..files).collect();
            rng.shuffle(&mut order);
            order
        };
        let (order, measured): (Vec<usize>, usize) = match self {
            Self::Shuffle => ([shuffled(), shuffled(), shuffled()].concat(), files),
            Self::Loop => ((0..files).cycle().take(3 * files).collect(), files),
            Self::Scan => ((0..held / 2).chain(0..held / 2).chain(0..files).chain(0..held / 2).collect(), held / 2),
            Self::Cold => (shuffled()[..4 * held].to_vec(), 2 * held),
            Self::Zipf => {
                let (by_rank, zipf) = (shuffled(), Zipf::new(files));
                ((0..12 * held).map(|_| by_rank[zipf.rank(rng.f64())]).collect(), 4 * held)
            }
        };
        let mut warm_up: Vec<Read> = order.into_iter().map(|file| Read { file, offset: 0, length: size }).collect();
        let measured = warm_up.split_off(warm_up.len() - measured);
        let name = format!("{self:?}, {} KiB", size >> 10).to_lowercase().replace("kib", "KiB");
        Trace { name, sizes: vec![size; files], warm_up, measured }
    }
}

impl Trace {
    /// Reads a file whose lines are `NAME OFFSET LENGTH`, separated by spaces or commas.
    pub(super) fn read(path: &Path) -> Result<Self> {
        let text = std::fs::read_to_string(path).with_context(|| format!("reading {}", path.display()))?;
        Self::parse(&text).with_context(|| path.display().to_string())
    }

    fn parse(text: &str) -> Result<Self> {
        let (mut files, mut sizes, mut measured) = (HashMap::new(), Vec::new(), Vec::new());
        let lines = (1..).zip(text.trim_start_matches('\u{feff}').lines().map(str::trim));
        for (number, line) in lines.filter(|(_, line)| !line.is_empty() && !line.starts_with('#')) {
            let fields: Vec<&str> = line.split([' ', '\t', ',']).filter(|field| !field.is_empty()).collect();
            let parsed = fields.split_last_chunk().map(|(name, numbers)| (name, numbers.map(str::parse::<u64>)));
            let Some((name @ [_, ..], [Ok(offset), Ok(length @ 1..)])) = parsed else {
                bail!("line {number}: expected a file's name, an offset and a length in bytes");
            };
            let end = offset.checked_add(length).with_context(|| format!("line {number}: the read ends too far"))?;
            let file = *files.entry(name.join(" ")).or_insert(sizes.len());
            sizes.resize(sizes.len().max(file + 1), 0);
            sizes[file] = end.max(sizes[file]);
            measured.push(Read { file, offset, length });
        }
        ensure!(!measured.is_empty(), "the trace has no reads");
        Ok(Self { name: "trace".into(), sizes, warm_up: Vec::new(), measured })
    }

    /// The number and length of each chunk that these reads touch.
    pub(super) fn chunks<'a>(&'a self, reads: &'a [Read]) -> impl Iterator<Item = (u64, u64)> + 'a {
        reads.iter().flat_map(|read| {
            let chunk =
                |index: u64| ((read.file as u64) << 32 | index, (self.sizes[read.file] - index * CHUNK).min(CHUNK));
            (read.offset / CHUNK..(read.offset + read.length).div_ceil(CHUNK)).map(chunk)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trace_file_gives_reads_and_sizes_or_names_the_bad_line() {
        let trace = Trace::parse("\u{feff}# reads\r\na b 0 10\r\nc,5,5\n\na b 90 10\n").expect("a valid trace");
        assert_eq!((trace.sizes, trace.measured[2]), (vec![100, 10], Read { file: 0, offset: 90, length: 10 }));
        assert!(Trace::parse("a 0 1\na 0\n").is_err_and(|error| error.to_string().starts_with("line 2")));
    }
}
