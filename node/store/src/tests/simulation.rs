//! Checks the store against a model through crashes, power cuts and bit errors. A lookup must return the content last
//! stored under the key, and removed or replaced content must not reappear.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
};

use super::{Rng, TestDevice, content, durable, formatted, key, opener, options, superblock};
use crate::{Cache, ChunkKey, Placement, store::layout::BLOCK};

const FILES: u64 = 6;
const CHUNKS: u64 = 8;

#[derive(Default)]
struct KeyState {
    /// Identifies the key's current content.
    generation: u64,
    /// Generations whose removal is not flushed, and may be undone by a crash.
    unflushed: HashSet<u64>,
}

struct Model {
    seed: u64,
    keys: HashMap<ChunkKey, KeyState>,
    hits: u64,
}

fn length_of(key: &ChunkKey, generation: u64) -> usize {
    let mut rng = Rng::with_seed(key.file as u64 * 1000 + u64::from(key.index) * 31 + generation);
    match rng.u64(..4) {
        0 => 0,
        1 => rng.u64(..3000) as usize,
        2 => rng.u64(..20_000) as usize,
        _ => rng.u64(..150_000) as usize,
    }
}

impl Model {
    fn bytes(&self, key: &ChunkKey, generation: u64) -> bytes::Bytes {
        content(
            self.seed ^ (key.file as u64) << 40 ^ u64::from(key.index) << 20 ^ generation,
            length_of(key, generation),
        )
    }

    fn state(&mut self, key: &ChunkKey) -> &mut KeyState {
        self.keys.entry(*key).or_default()
    }

    /// Advances the key to a new generation of content.
    fn change(&mut self, key: &ChunkKey) -> u64 {
        let state = self.state(key);
        state.unflushed.insert(state.generation);
        state.generation += 1;
        state.generation
    }

    async fn check(&mut self, cache: &Arc<Cache>, key: &ChunkKey) {
        if let Some((bytes, _)) = cache.get(key).await {
            let generation = self.state(key).generation;
            assert_eq!(bytes, self.bytes(key, generation), "seed {}: {key:?} generation {generation}", self.seed);
            self.hits += 1;
        }
    }

    /// Checks that each chunk that survived a crash has a content that its key had since the last flush. Then durably
    /// removes the keys that had unflushed changes.
    async fn after_crash(&mut self, cache: &Arc<Cache>) {
        let keys: Vec<ChunkKey> = self.keys.keys().copied().collect();
        for key in &keys {
            let KeyState { generation, unflushed } = self.keys.get(key).unwrap();
            let (generation, allowed) = (*generation, unflushed.clone());
            if let Some((bytes, _)) = cache.get(key).await {
                let same = |generation: &u64| bytes == self.bytes(key, *generation);
                let is_valid = same(&generation) || allowed.iter().any(same);
                assert!(is_valid, "seed {}: {key:?} came back, generation {generation}", self.seed);
            }
            if !allowed.is_empty() {
                cache.remove(key).await;
            }
        }
        cache.flush().await.unwrap();
        self.keys.values_mut().for_each(|state| state.unflushed.clear());
    }

    async fn step(&mut self, cache: &Arc<Cache>, rng: &mut Rng) {
        let (file, index) = (u128::from(rng.u64(..FILES)), rng.u64(..CHUNKS) as u32);
        let key = key(file, index);
        match rng.u64(..100) {
            0..50 => {
                let generation = self.state(&key).generation;
                let pinned = rng.u64(..20) == 0;
                let placement = Placement { pinned, ..durable() };
                cache.insert(key, self.bytes(&key, generation), placement).await.ok();
            }
            50..75 => self.check(cache, &key).await,
            75..83 => {
                let generation = self.change(&key);
                cache.replace_in_ram(key, self.bytes(&key, generation), durable()).await;
                self.state(&key).unflushed.clear();
            }
            83..90 => {
                self.change(&key);
                cache.remove(&key).await;
            }
            90..92 => {
                (0..CHUNKS as u32).for_each(|index| {
                    self.change(&super::key(file, index));
                });
                cache.remove_file(file).await;
            }
            92..95 => {
                cache.pin_file(file, rng.u64(..3) == 0).await.ok();
            }
            _ => {
                cache.flush().await.unwrap();
                self.keys.values_mut().for_each(|state| state.unflushed.clear());
            }
        }
    }
}

fn flip_bits(image: &mut [u8], rng: &mut Rng, count: u64) {
    // Spare the superblocks: losing both would leave no store to test.
    let first = 2 * BLOCK as u64;
    for _ in 0..count {
        let at = first + rng.u64(..image.len() as u64 - first);
        image[usize::try_from(at).unwrap()] ^= 1 << rng.u64(..8);
    }
}

/// Simulates a crash, possibly with corruption, and returns the resulting device image.
async fn crash(cache: Arc<Cache>, device: &TestDevice, rng: &mut Rng) -> Vec<u8> {
    let power_cut = rng.u64(..2) == 0;
    if rng.u64(..4) == 0 {
        cache.close().await;
    }
    let mut image = if power_cut { device.after_power_cut(rng) } else { device.bytes() };
    match rng.u64(..4) {
        0 => flip_bits(&mut image, rng, 40),
        // Overwrite a range of the device. Not after a power cut, when the checkpoint may be too old to reveal a lost
        // log tail: see docs/internals/formats.md.
        1 if !power_cut => {
            let start = 2 * BLOCK + rng.u64(..image.len() as u64 - 65 * BLOCK as u64) as usize;
            let length = rng.u64(..60) as usize * BLOCK;
            image[start..start + length].fill(0xa5);
        }
        _ => {}
    }
    image
}

async fn simulate(seed: u64, steps: u64) -> (u64, u64, u64) {
    println!("seed {seed}");
    let mut rng = Rng::with_seed(seed);
    let shape = superblock(96 + 32 * rng.u64(..4) as u32, 4 + rng.u64(..5) as u32);
    let mut device = formatted(&shape);
    let ram = if rng.u64(..2) == 0 { 1 } else { 400_000 };
    let open = |device: &Arc<TestDevice>| {
        Cache::open_with(&options(ram), Some(opener(device)), super::now, std::time::Duration::from_secs(1))
    };
    let mut cache = open(&device).unwrap();
    let mut model = Model { seed, keys: HashMap::new(), hits: 0 };
    let (mut failures, mut evictions) = (0, 0);
    for step in 0..steps {
        model.step(&cache, &mut rng).await;
        if step % 97 == 96 {
            failures += cache.stats().checksum_failures;
            evictions += cache.stats().nvme.evictions;
            let image = crash(cache, &device, &mut rng).await;
            device = Arc::new(TestDevice::new(image));
            cache = open(&device).unwrap();
            model.after_crash(&cache).await;
        }
    }
    assert_usage(&cache);
    (model.hits, failures, evictions)
}

/// Checks that the usage totals are consistent with the cached chunks.
fn assert_usage(cache: &Arc<Cache>) {
    let stats = cache.stats();
    let chunks: usize = (0..u128::from(FILES)).map(|file| cache.file_presence(file, 7).count()).sum();
    assert!(stats.nvme.chunks as usize <= chunks + 64);
    assert_eq!(stats.exports.iter().map(|usage| usage.bytes).sum::<u64>(), stats.nvme.bytes);
}

#[tokio::test]
async fn wrong_data_is_never_returned_after_crashes_or_corruption() {
    let base: u64 = std::env::var("FOREBAY_SEED").ok().and_then(|seed| seed.parse().ok()).unwrap_or(1);
    let seeds: u64 = std::env::var("FOREBAY_SEEDS").ok().and_then(|seeds| seeds.parse().ok()).unwrap_or(24);
    let (mut hits, mut failures, mut evictions) = (0, 0, 0);
    for seed in base..base + seeds {
        let (more, failed, evicted) = simulate(seed, 800).await;
        hits += more;
        failures += failed;
        evictions += evicted;
    }
    println!("{hits} hits, {failures} checksum failures, {evictions} evictions");
    assert!(hits > seeds * 20, "the simulation read next to nothing");
    assert!(evictions > 0, "the simulation never filled the store");
}
