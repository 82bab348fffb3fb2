//! What the layers below the server note about a call.

use std::time::Duration;

#[derive(Clone, Copy, Debug, Default)]
pub struct Notes {
    /// The cause of the longest wait.
    pub cause: Option<&'static str>,
    pub tier: Option<&'static str>,
    longest_us: u32,
    total_us: u32,
}

impl Notes {
    pub fn add_wait(&mut self, cause: &'static str, time: Duration) {
        let micros = u32::try_from(time.as_micros()).unwrap_or(u32::MAX);
        if micros >= self.longest_us {
            (self.cause, self.longest_us) = (Some(cause), micros);
        }
        self.total_us = self.total_us.saturating_add(micros);
    }

    /// The sum of the waits, which may have been concurrent.
    pub fn waited(&self) -> Duration {
        Duration::from_micros(self.total_us.into())
    }
}
