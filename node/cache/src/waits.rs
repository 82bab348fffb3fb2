//! The time that clients wait for the source, by cause.

use std::time::{Duration, Instant};

use forebay_telemetry::{metrics::Count, trace::note_wait};
use forebay_vfs::volume::caching::ServerWait;
use metrics::counter;

/// Why a client's operation waited for the source, for the node that owns the file, or for a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WaitCause {
    /// The check or revalidation of an open.
    Open,
    /// The attribute timeout had expired.
    Expired,
    /// A lookup of a name that does not exist.
    MissingName,
    /// The user's access mask was not cached.
    Permissions,
    /// A name or a listing was not cached.
    Metadata,
    /// File data was not cached.
    Data,
    /// A mutation or a COMMIT.
    Mutation,
    /// A byte-range lock, including the time between the requests for one that is held.
    Lock,
}

impl From<ServerWait> for WaitCause {
    fn from(wait: ServerWait) -> Self {
        match wait {
            ServerWait::Mutation => Self::Mutation,
            ServerWait::Lock => Self::Lock,
        }
    }
}

impl WaitCause {
    pub(crate) const ALL: [Self; 8] = [
        Self::Open,
        Self::Expired,
        Self::MissingName,
        Self::Permissions,
        Self::Metadata,
        Self::Data,
        Self::Mutation,
        Self::Lock,
    ];

    /// The value of the metric label.
    pub fn label(self) -> &'static str {
        match self {
            Self::Open => "open",
            Self::Expired => "expired",
            Self::MissingName => "missing_name",
            Self::Permissions => "permissions",
            Self::Metadata => "metadata",
            Self::Data => "data",
            Self::Mutation => ServerWait::Mutation.label(),
            Self::Lock => ServerWait::Lock.label(),
        }
    }

    /// What clients were waiting for, as a noun phrase.
    pub fn description(self) -> &'static str {
        match self {
            Self::Open => "revalidation at each open",
            Self::Expired => "revalidation of expired attributes",
            Self::MissingName => "lookups of missing names",
            Self::Permissions => "permission checks",
            Self::Metadata => "names and listings that were not cached",
            Self::Data => "data that was not cached",
            Self::Mutation => "writes and other changes",
            Self::Lock => "locks",
        }
    }

    /// The export option or command that removes the wait.
    pub fn remedy(self) -> &'static str {
        match self {
            Self::Open => "policy=read-mostly,ro",
            Self::Expired => "a longer actimeo=",
            Self::MissingName => "lookupcache=all",
            Self::Permissions => "a longer acregmax= and acdirmax=",
            Self::Metadata | Self::Data => "forebay warm",
            Self::Mutation => "a local disk for temporary files, or fewer and larger writes",
            Self::Lock => "fewer locks, or forebay locks to find their holders",
        }
    }

    /// The cause with this metric label.
    pub fn from_label(label: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|cause| cause.label() == label)
    }
}

/// The number of waits and their total microseconds, in the order of [`WaitCause`].
#[derive(Debug)]
pub(crate) struct Waits([(Count, Count); WaitCause::ALL.len()]);

impl Waits {
    pub(crate) fn new(export: &str) -> Self {
        Self(WaitCause::ALL.map(|cause| {
            let count = |name: &'static str| {
                Count::new(counter!(name, "export" => export.to_owned(), "cause" => cause.label()))
            };
            (count("forebay_source_waits_total"), count("forebay_source_wait_microseconds_total"))
        }))
    }

    /// Records a wait of the current call that ends now.
    pub(crate) fn record(&self, cause: WaitCause, began: Instant) {
        let time = began.elapsed();
        note_wait(cause.label(), time);
        self.add(cause, time);
    }

    pub(crate) fn add(&self, cause: WaitCause, time: Duration) {
        let (waits, microseconds) = &self.0[cause as usize];
        waits.increment(1);
        microseconds.increment(u64::try_from(time.as_micros()).unwrap_or(u64::MAX));
    }

    /// The sum of the waits that a prefetch might have saved.
    pub(crate) fn for_reading(&self) -> Duration {
        let causes = WaitCause::ALL.into_iter().filter(|it| !matches!(it, WaitCause::Mutation | WaitCause::Lock));
        Duration::from_micros(causes.map(|cause| self.0[cause as usize].1.sum()).sum())
    }

    pub(crate) fn totals(&self) -> Vec<(WaitCause, Duration)> {
        WaitCause::ALL.map(|cause| (cause, Duration::from_micros(self.0[cause as usize].1.sum()))).into()
    }
}
