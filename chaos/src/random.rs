//! The seeded random number generator behind every random choice of a run.

#[derive(Clone, Debug)]
pub struct Random(fastrand::Rng);

impl Random {
    /// Creates a generator. Each `stream` gives an independent stream for the same seed.
    pub fn new(seed: u64, stream: u64) -> Self {
        Self(fastrand::Rng::with_seed(
            fastrand::Rng::with_seed(seed).u64(..) ^ fastrand::Rng::with_seed(!stream).u64(..),
        ))
    }

    /// Returns a number in `0..below`, or 0 if `below` is 0.
    pub fn below(&mut self, bound: u64) -> u64 {
        self.0.u64(..bound.max(1))
    }

    /// Returns a number in `0.0..1.0`.
    pub fn fraction(&mut self) -> f64 {
        self.0.f64()
    }

    pub fn pick<'list, T>(&mut self, items: &'list [T]) -> &'list T {
        &items[self.below(items.len() as u64) as usize]
    }
}
