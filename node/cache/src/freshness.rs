//! The freshness rule: whether a cache entry may answer a call. `docs/consistency.md` has it as a table.
//!
//! Names, listings and missing names are as fresh as their directory's entry. Permissions and link targets are as fresh
//! as their object's. The module reads no clock and does no I/O.

use std::time::{Duration, Instant};

use forebay_vfs::{FileKind, volume::caching::Client};

use crate::{
    file::{FileState, Freshness},
    policy::{Consistency, LookupCache, OnPartition, Policy, SMALL_FILE_MAX},
};

/// An object that has not changed for this long is *quiet*: unlikely to have changed in the last second.
pub(crate) const QUIET_AFTER: Duration = Duration::from_secs(60);

/// What a call needs an entry for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Operation {
    /// Whatever continues a call for which the entry was validated, or is used under a delegation.
    Read,
    /// Data of an open file.
    Data,
    /// Data that the client has read before in this open.
    Reread,
    /// Attributes and permissions, and a directory's names, that accompany another operation.
    Attributes(Client),
    /// The same, as the subject of a call. That includes the open of a directory, and a LOOKUP that may be an open.
    Ask(Client),
    /// A directory's proof that a name does not exist.
    MissingName(Client),
    /// An NFSv4 OPEN for reading. `is_whole`: all of the file's data is cached.
    Open {
        is_whole: bool,
    },
    /// A call that may be an open without an OPEN: from an NFSv3 client or another cache, or a READLINK.
    StatelessOpen {
        is_whole: bool,
        may_modify: bool,
    },
    /// The attributes of a regular file in an NFSv3 listing.
    StatelessListing {
        may_modify: bool,
    },
    SharedLock,
    /// An NFSv4 OPEN for writing.
    OpenToWrite,
    /// An exclusive lock, or a call after a source lock.
    Exact,
}

impl Operation {
    /// What remains of any operation after its check, or if the check has found the source unreachable.
    pub(crate) const AFTER_CHECK: Self = Self::Attributes(Client::Writer);

    /// What remains of it after its check, if the policy has checks. A peer asks for that, because it has made its own.
    pub(crate) fn unchecked(self, policy: &Policy) -> Self {
        if policy.has_checks() { Self::AFTER_CHECK } else { self }
    }

    /// Whether its request makes the source recall the file from other machines.
    pub(crate) fn recalls(self, policy: &Policy) -> bool {
        matches!(self, Self::Open { .. } | Self::OpenToWrite) && policy.opens_at_source()
    }
}

/// What is known of an entry beyond its own state.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Standing {
    /// No other node can have mutated the object since it was cached.
    pub(crate) is_coherent: bool,
    /// A refresh, a repair or a mutation under another filehandle has ended its attribute timeout.
    pub(crate) is_expired: bool,
    /// See [`QUIET_AFTER`]. It matters only for [`Operation::Open`] and [`Operation::MissingName`].
    pub(crate) is_quiet: bool,
    /// This call has tried to revalidate the entry, and the source did not answer.
    pub(crate) is_source_down: bool,
    /// The journal shows no change of the object since it was cached. It matters only while the source is down.
    pub(crate) is_vouched_for: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Serve,
    /// Serve, and revalidate with [`Freshness::Open`] in the background.
    ServeAndConfirm,
    /// Serve, because the source is down.
    ServeStale,
    Revalidate(Freshness),
    Gone,
}

impl Verdict {
    /// Whether the call is answered from the entry.
    pub(crate) fn is_hit(self) -> bool {
        matches!(self, Self::Serve | Self::ServeAndConfirm | Self::ServeStale)
    }
}

/// Decides for a call that `began` then.
#[inline]
pub(crate) fn decide(
    entry: &FileState,
    operation: Operation,
    policy: &Policy,
    standing: Standing,
    began: Instant,
) -> Verdict {
    if entry.is_retained() {
        return Verdict::Serve;
    }
    if entry.gone {
        return Verdict::Gone;
    }
    let need = match need(entry, operation, policy, standing.is_quiet, began) {
        Freshness::Checked if standing.is_source_down || entry.is_valid_for_call(began) => Freshness::Recent,
        Freshness::Checked => return Verdict::Revalidate(Freshness::Checked),
        need => need,
    };
    let satisfies = |need| standing.is_coherent && !standing.is_expired && entry.is_fresh(policy, need, began);
    let may_confirm = need == Freshness::Open && policy.consistency == Consistency::Scratch && standing.is_quiet;
    // Another node may still reach the source and mutate the object.
    let is_protected = standing.is_coherent
        || standing.is_vouched_for
        || policy.on_partition == OnPartition::Serve && !entry.is_recorded();
    if satisfies(need) {
        Verdict::Serve
    } else if may_confirm && matches!(operation, Operation::Open { .. }) && satisfies(Freshness::Recent) {
        Verdict::ServeAndConfirm
    } else if standing.is_source_down
        && !matches!(operation, Operation::OpenToWrite | Operation::Exact)
        && is_protected
        && entry.is_servable(policy, began)
    {
        Verdict::ServeStale
    } else {
        Verdict::Revalidate(need)
    }
}

/// How fresh an entry must be for an operation while the source answers.
#[inline]
pub(crate) fn need(
    entry: &FileState,
    operation: Operation,
    policy: &Policy,
    is_quiet: bool,
    now: Instant,
) -> Freshness {
    let is_read_mostly = policy.consistency == Consistency::Scratch;
    // One READ returns a small file, unless its timeout ends between the open and that READ. A tentative version
    // may be the beginning of a large file that was being overwritten.
    let is_read_at_once = || {
        is_read_mostly
            && entry.attributes.size <= SMALL_FILE_MAX
            && entry.version.is_stable()
            && !entry.is_expiring(now)
    };
    let is_checked = policy.has_checks();
    match (operation, entry.attributes.kind) {
        (Operation::OpenToWrite | Operation::Exact, _) => Freshness::Now,
        (Operation::SharedLock | Operation::Ask(_) | Operation::Open { .. } | Operation::Reread, _)
        | (Operation::StatelessOpen { .. }, FileKind::Regular)
            if is_checked =>
        {
            Freshness::Checked
        }
        (Operation::Data, _) if is_checked => Freshness::Recent,
        (Operation::Read | Operation::Data | Operation::Reread, _) => Freshness::Timeout,
        (Operation::MissingName(client), _) => match (policy.consistency, policy.lookupcache) {
            (Consistency::Scratch, LookupCache::All) => directory_need(policy, client),
            (Consistency::OneSecond, LookupCache::Positive) | (_, LookupCache::All) if is_quiet => Freshness::Recent,
            _ => Freshness::Now,
        },
        // A client follows its cached link for as long as GETATTR finds the link.
        (Operation::Attributes(client) | Operation::Ask(client), FileKind::Directory | FileKind::Symlink) => {
            directory_need(policy, client)
        }
        (Operation::StatelessListing { may_modify: true }, _) if is_read_mostly => Freshness::Recent,
        (Operation::Attributes(_) | Operation::Ask(_) | Operation::StatelessListing { .. }, _)
            if !policy.has_recent_attributes() =>
        {
            Freshness::Timeout
        }
        (Operation::Open { is_whole: false }, FileKind::Regular) => Freshness::Open,
        (
            Operation::Open { is_whole: true } | Operation::StatelessOpen { is_whole: true, may_modify: false },
            FileKind::Regular,
        ) if is_read_at_once() => Freshness::Timeout,
        // That includes READLINK: the target of a replaced link may be gone, and clients do not retry after ENOENT.
        _ => Freshness::Recent,
    }
}

/// How fresh a directory must be for its attributes and names.
#[inline]
pub(crate) fn directory_need(policy: &Policy, client: Client) -> Freshness {
    match (policy.consistency, client) {
        (Consistency::Scratch, Client::Reader) => Freshness::Timeout,
        _ => Freshness::Recent,
    }
}

#[cfg(test)]
mod tests;
