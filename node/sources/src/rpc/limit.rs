//! The limit on calls in flight. It doubles with each round trip while calls wait for it and the server answers as
//! promptly as when it is idle, and shrinks as fast when the server slows down.

/// The highest limit that a connection can have.
pub(crate) const CALLS_MAX: usize = 1024;
/// The initial limit, unless the server grants fewer slots.
pub(crate) const CALLS_INITIAL: usize = 128;

#[derive(Debug)]
pub(crate) struct Limit {
    calls: usize,
    min: usize,
    max: usize,
}

impl Limit {
    /// A limit that starts at `min`, and stays between that and `max`.
    pub fn new(min: usize, max: usize) -> Self {
        let max = max.clamp(1, CALLS_MAX);
        let min = min.clamp(1, max);
        Self { calls: min, min, max }
    }

    pub fn calls(&self) -> usize {
        self.calls
    }

    pub fn max(&self) -> usize {
        self.max
    }

    /// Records a reply. `is_short`: further calls of its kind wait for the limit, and a higher one could be used.
    pub(crate) fn on_reply(&mut self, is_prompt: bool, is_short: bool) {
        let calls = if is_prompt { self.calls + usize::from(is_short) } else { self.calls - 1 };
        self.calls = calls.clamp(self.min, self.max);
    }
}
