//! A number in a file, which the workstation and some of the farm's clients increment under a lock.

use std::{
    collections::BTreeSet,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use bytes::Bytes;
use forebay_chaos::{
    random::Random,
    record::Kind,
    workload::{
        client::{Client, Open},
        corpus::jitter,
        ops,
    },
};
use forebay_proto::nfs4::{OpReply, StableHow, Status, open};

use super::WORKSTATION;

pub(super) const PATH: &str = "projects/counter";
/// The mean time between reading and writing, and between attempts to lock.
const HOLD: Duration = Duration::from_millis(500);
const BYTES: u64 = size_of::<u64>() as u64;

#[derive(Debug, Default)]
pub(super) struct Counter(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// The number of writes that were sent, which no value can exceed.
    attempts: u64,
    /// The client and value of each acknowledged write.
    updates: Vec<(u16, u64)>,
    /// How long the next holder in the farm waits before it writes.
    delay: Option<Duration>,
}

/// The acknowledged increments of a day.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Updates {
    pub(super) by_farm: usize,
    pub(super) by_workstation: usize,
    pub(super) lost: usize,
}

impl Counter {
    /// Errors are in the client's record.
    pub(super) async fn increment(&self, client: &Client, random: &mut Random) -> Result<(), Status> {
        let open = client
            .open(PATH, open::ACCESS_BOTH, false)
            .await
            .inspect_err(|status| client.record_error(PATH, *status))?;
        while !client.try_lock(&open, 0, BYTES).await? {
            tokio::time::sleep(jitter(random, HOLD)).await;
        }
        let delay = self.state().delay.take_if(|_| client.number != WORKSTATION);
        if let Some(value) = self.add_one(client, &open, delay.unwrap_or_else(|| jitter(random, HOLD))).await {
            self.state().updates.push((client.number, value));
        }
        client.unlock(&open).await;
        client.close(open).await;
        Ok(())
    }

    /// Returns the value whose write was acknowledged.
    async fn add_one(&self, client: &Client, open: &Open, pause: Duration) -> Option<u64> {
        let mut read = client.call_under_lock(Kind::Read, open, |stateid| ops::read(stateid, 0, BYTES as u32)).await;
        let OpReply::Read(Ok(read)) = read.replies.pop()? else { return None };
        let found = value(&read.data);
        if found > self.state().attempts {
            client.record_error("the counter has a value that nobody wrote", Status::Io);
            return None;
        }
        tokio::time::sleep(pause).await;
        self.state().attempts += 1;
        let next = Bytes::copy_from_slice(&(found + 1).to_le_bytes());
        let write = |stateid| ops::write(stateid, 0, next.clone(), StableHow::FileSync);
        let mut written = client.call_under_lock(Kind::Write, open, write).await;
        matches!(written.replies.pop()?, OpReply::Write(Ok(_))).then_some(found + 1)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Makes the next client of the farm that gets the lock wait this long between reading and writing.
    pub(super) fn delay_next_holder(&self, delay: Duration) {
        self.state().delay = Some(delay);
    }

    /// Whether no client has begun that wait yet.
    pub(super) fn awaits_holder(&self) -> bool {
        self.state().delay.is_some()
    }

    /// An update is lost if another has written the same value, or if the file's final value, `found`, is lower.
    pub(super) fn audit(&self, found: u64) -> Updates {
        let updates = &self.state().updates;
        let kept: BTreeSet<u64> = updates.iter().map(|(_, value)| *value).filter(|value| *value <= found).collect();
        let by_workstation = updates.iter().filter(|(client, _)| *client == WORKSTATION).count();
        Updates { by_farm: updates.len() - by_workstation, by_workstation, lost: updates.len() - kept.len() }
    }
}

/// The value in the file's content, which is empty at first.
pub(super) fn value(content: &[u8]) -> u64 {
    content.try_into().map_or(0, u64::from_le_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_values_and_values_beyond_the_last_are_lost_updates() {
        let audit = |updates: &[(u16, u64)], found| {
            Counter(State { updates: updates.to_vec(), ..State::default() }.into()).audit(found)
        };
        // The write of 2 was executed, but not acknowledged.
        assert_eq!(audit(&[(1, 1), (WORKSTATION, 3)], 3), Updates { by_farm: 1, by_workstation: 1, lost: 0 });
        assert_eq!(audit(&[(1, 1), (WORKSTATION, 1)], 1).lost, 1);
        assert_eq!(audit(&[(WORKSTATION, 1), (WORKSTATION, 2), (1, 3)], 1).lost, 2);
    }
}
