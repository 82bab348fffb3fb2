//! What the node needs of recovery beyond its released interface. Unstable: this module is not covered by the compatibility
//! promise.

use std::{
    collections::BTreeMap,
    io::Read,
    sync::{Arc, atomic::Ordering},
};

use forebay_cluster::{
    internal::{Inquiry, control_address},
    options::ClusterConfig,
};
use forebay_meta::{internal::BackupPlace, state::RestoreSummary};
use futures_util::FutureExt as _;

pub use crate::backup::destination::Destination;
use crate::{
    Contacts, Environment, Recovery,
    backup::{
        RecoveryKey,
        destination::Sink,
        format::Header,
        opener::Opener,
        restore::{self, RestoreError},
        scheduler::BackupScheduler,
    },
};

/// A place that may get backups.
#[derive(Debug)]
pub struct Candidate {
    /// The name in `forebay status`.
    pub name: String,
    pub place: BackupPlace,
    pub is_export: bool,
    /// `None` for a directory at a file server that is not an export.
    pub destination: Option<Destination>,
}

impl Candidate {
    /// The sinks by name.
    pub(crate) fn sinks(all: Vec<Self>, opener: &Arc<Opener>) -> BTreeMap<String, Sink> {
        let sink = |Self { name, place, destination, .. }| {
            (name, destination.map_or_else(|| Sink::Place(opener.clone(), place), Sink::Destination))
        };
        all.into_iter().map(sink).collect()
    }
}

/// Lets a node ask whether its cluster runs. It must precede [`Recovery::settle`].
pub fn set_contacts(recovery: &Recovery, config: &ClusterConfig, inquiry: Inquiry) {
    let (token, config) = (config.token.clone(), config.clone());
    let control = async move { control_address(&config).await }.boxed().shared();
    recovery.contacts.get_or_init(|| Contacts { inquiry, token, control });
}

/// Writes backups, and never returns. A cluster chooses among the candidates, and a standalone node uses all.
pub async fn write_backups(
    scheduler: Arc<BackupScheduler>,
    recovery: Option<Arc<Recovery>>,
    environment: Arc<dyn Environment>,
    candidates: impl Fn() -> Vec<Candidate>,
) {
    let opener = Arc::new(Opener::new(environment, BTreeMap::new()));
    match recovery {
        Some(recovery) => recovery.keep_backups(&scheduler, (candidates, &opener)).await,
        None => scheduler.run_with(|| Candidate::sinks(candidates(), &opener)).await,
    }
}

/// Whether the node's configuration has none of the places that the cluster's backups go to.
pub fn is_astray(recovery: &Recovery) -> bool {
    recovery.is_astray.load(Ordering::Relaxed)
}

/// Why this node, as the leader, cannot read the claims or move them.
pub fn claims_error(recovery: &Recovery) -> Option<String> {
    recovery.claims_error.lock().clone()
}

/// Reads a backup to its end and checks it as a restore would. Nothing is written.
///
/// # Errors
/// The backup is damaged, or has another key.
pub fn check_backup(backup: impl Read, key: &RecoveryKey) -> Result<(Header, RestoreSummary), RestoreError> {
    restore::check(backup, key)
}

/// As [`restore::restore`] for a cluster, on the disk that `seed` creates.
///
/// # Errors
/// As [`restore::restore`].
pub fn restore_on(
    disk: (&std::path::Path, forebay_meta::backup::Seed),
    (name, reclaim): (&str, std::time::Duration),
    backup: impl Read,
    key: &RecoveryKey,
) -> Result<(Header, RestoreSummary), RestoreError> {
    restore::restore_on(disk, Some(name), reclaim, backup, key)
}
