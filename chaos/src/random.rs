//! The seeded random number generator behind every random choice of a run.

#[derive(Clone, Debug)]
pub struct Random(u64);

impl Random {
    /// Creates a generator. Each `stream` gives an independent stream for the same seed.
    pub fn new(seed: u64, stream: u64) -> Self {
        // SplitMix64 decorrelates adjacent seeds.
        let mut mixed =
            seed.wrapping_add(stream.wrapping_mul(0x9e37_79b9_7f4a_7c15)).wrapping_add(0x9e37_79b9_7f4a_7c15);
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        Self((mixed ^ (mixed >> 31)) | 1)
    }

    /// Returns a number in `0..below`, or 0 if `below` is 0.
    pub fn below(&mut self, bound: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0 % bound.max(1)
    }

    /// Returns a number in `0.0..1.0`.
    pub fn fraction(&mut self) -> f64 {
        self.below(1 << 32) as f64 / (1_u64 << 32) as f64
    }

    pub fn pick<'list, T>(&mut self, items: &'list [T]) -> &'list T {
        &items[self.below(items.len() as u64) as usize]
    }
}
