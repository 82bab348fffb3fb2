//! The progress of one delegation recall, as a pure state machine that decides when to stop waiting for the holder.

use std::time::{Duration, Instant};

use forebay_proto::nfs4::Status;

/// A holder that does not answer a recall loses its delegation after this fraction of a lease. A holder that answers,
/// or that may have buffered writes, has the whole lease.
const UNRESPONSIVE_DIVISOR: u32 = 4;
/// Time passes this many times more slowly for a holder whose calls and replies the node does not read. With 500 writers
/// on 1 Gbit/s, each gets a megabyte through in 4 s, and a return waits behind its holder's writes.
const HELD_BACK_DIVISOR: u32 = 10;
/// How long a client must deny having an adopted read delegation, whose grant cannot be on its way any more. Linux also
/// denies one that it is returning, but then claims its opens first, or flushes its writes.
const ADOPTED_DENIAL: Duration = Duration::from_secs(2);

/// What the server knows when it checks a recall.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Situation {
    /// The client lease.
    pub(crate) lease: Duration,
    /// The holder may have buffered writes, or is being migrated to a node that can call it.
    pub(crate) needs_whole_lease: bool,
    /// The delegation is a read delegation that was adopted, and that its holder has not used here.
    pub(crate) is_unconfirmed: bool,
    /// The file no longer exists, so the holder cannot return the delegation.
    pub(crate) is_removed: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    Wait,
    /// The holder no longer uses the delegation, which counts as returned.
    Forget,
    Revoke,
}

#[derive(Debug, Default)]
pub(crate) struct Recall {
    /// The time that has passed under a node lease. Without one the holder cannot flush, and another node may have
    /// adopted it.
    waited: Duration,
    /// The time of the last check, if the node had a lease then.
    checked: Option<Instant>,
    was_held_back: bool,
    is_acknowledged: bool,
    /// The first and the last of the holder's consecutive denials that it has the delegation.
    denials: Option<(Instant, Instant)>,
}

impl Recall {
    pub(crate) fn new(now: Instant) -> Self {
        Self { checked: Some(now), ..Self::default() }
    }

    pub(crate) fn is_acknowledged(&self) -> bool {
        self.is_acknowledged
    }

    /// Whether to send CB_RECALL. It is sent once more at the end, in case the holder's return was not accepted.
    pub(crate) fn is_due(&self, lease: Duration) -> bool {
        !self.is_acknowledged || self.waited >= lease
    }

    /// Records the status of a CB_RECALL, or `None` if there was no reply.
    pub(crate) fn on_reply(&mut self, status: Option<Status>, now: Instant) {
        self.is_acknowledged |= status == Some(Status::Ok);
        let is_denied = matches!(status, Some(Status::BadStateid | Status::BadHandle));
        self.denials = is_denied.then(|| (self.denials.map_or(now, |(first, _)| first), now));
    }

    /// Counts the time since the last call, if the node had a lease at both. It counts less if the holder was held back at
    /// either.
    pub(crate) fn advance(&mut self, has_node_lease: bool, is_held_back: bool, now: Instant) {
        let last = std::mem::replace(&mut self.checked, has_node_lease.then_some(now));
        let is_slowed = std::mem::replace(&mut self.was_held_back, is_held_back) || is_held_back;
        if let Some(last) = last.filter(|_| has_node_lease) {
            self.waited += now.saturating_duration_since(last) / if is_slowed { HELD_BACK_DIVISOR } else { 1 };
        }
    }

    pub(crate) fn outcome(&self, situation: Situation) -> Outcome {
        let Situation { lease, needs_whole_lease, is_unconfirmed, is_removed } = situation;
        let timeout = if self.is_acknowledged || needs_whole_lease { lease } else { lease / UNRESPONSIVE_DIVISOR };
        let is_timed_out = self.checked.is_some() && self.waited >= timeout;
        // A client may deny having a delegation whose grant it has not processed yet. If it still does at the deadline,
        // it has returned it with a stale filehandle. After a revocation it would search for the delegation forever.
        let is_unknown =
            self.denials.is_some_and(|(first, last)| is_timed_out || is_unconfirmed && last - first >= ADOPTED_DENIAL);
        if is_unknown || self.is_acknowledged && is_removed {
            Outcome::Forget
        } else if is_timed_out {
            Outcome::Revoke
        } else {
            Outcome::Wait
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const USUAL: Situation = Situation {
        lease: Duration::from_secs(60),
        needs_whole_lease: false,
        is_unconfirmed: false,
        is_removed: false,
    };

    /// Checks a recall once a second, and returns the second and the outcome with which it ends.
    fn end(reply: Option<Status>, situation: Situation, has_node_lease: fn(u64) -> bool) -> Option<(u64, Outcome)> {
        let start = Instant::now();
        let mut recall = Recall::new(start);
        (0..1_000).find_map(|second| {
            let now = start + Duration::from_secs(second);
            recall.advance(has_node_lease(second), false, now);
            if recall.is_due(situation.lease) {
                recall.on_reply(reply, now);
            }
            Some((second, recall.outcome(situation))).filter(|(_, outcome)| *outcome != Outcome::Wait)
        })
    }

    #[test]
    fn reply_decides_when_and_how_a_recall_ends() {
        for (reply, situation, expected) in [
            (None, USUAL, (15, Outcome::Revoke)),
            (None, Situation { needs_whole_lease: true, ..USUAL }, (60, Outcome::Revoke)),
            (None, Situation { is_removed: true, ..USUAL }, (15, Outcome::Revoke)),
            (Some(Status::Ok), USUAL, (60, Outcome::Revoke)),
            (Some(Status::Ok), Situation { is_removed: true, ..USUAL }, (0, Outcome::Forget)),
            (Some(Status::BadStateid), USUAL, (15, Outcome::Forget)),
            (Some(Status::BadHandle), Situation { is_unconfirmed: true, ..USUAL }, (2, Outcome::Forget)),
        ] {
            assert_eq!(end(reply, situation, |_| true), Some(expected), "{reply:?}, {situation:?}");
        }
    }

    #[test]
    fn only_time_under_a_node_lease_counts() {
        let when = |has_node_lease: fn(u64) -> bool| end(None, USUAL, has_node_lease);
        assert_eq!(when(|at| at < 15), None);
        assert_eq!(when(|at| at <= 10 || at >= 100), Some((105, Outcome::Revoke)));
        assert_eq!(when(|at| at % 10 <= 5), Some((25, Outcome::Revoke)), "a lease that comes and goes");
    }

    #[test]
    fn holder_that_is_held_back_gets_ten_times_as_long() {
        let start = Instant::now();
        let mut recall = Recall::new(start);
        for (second, expected) in [(149, Outcome::Wait), (150, Outcome::Revoke)] {
            recall.advance(true, true, start + Duration::from_secs(second));
            assert_eq!(recall.outcome(USUAL), expected);
        }
    }
}
