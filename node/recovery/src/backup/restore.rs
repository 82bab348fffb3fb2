//! Restores a backup into the data directory of a new cluster's first node.
//!
//! A directory that is in use is never modified. The node is built in the subdirectory `restoring` and then moved into
//! place. The next attempt removes a leftover one.

use std::{
    collections::{BTreeMap, VecDeque},
    fs,
    io::{self, Read},
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use forebay_cluster::{
    identity::{ClusterAuthority, IdentityError},
    join::{AUTHORITY_CERTIFICATE, AUTHORITY_KEY, JoinError, Membership, MembershipFiles, unix_seconds},
};
use forebay_meta::{
    MetadataStore,
    backup::{self, StoreRestoreError},
    state::{Gaps, RestoreMode, RestoreSummary},
};
use forebay_proto::cluster::ClusterId;

use super::{
    RecoveryKey,
    data_dir::{self, Claim, DataDir, PARTS, Target},
    facts::Facts,
    format::{Decryptor, FormatError, Header},
    generations::{Basis, Claimant},
};

/// The staging subdirectory.
const RESTORING: &str = "restoring";

/// Why nothing was restored.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// The data directory already belongs to a node.
    #[error("{0} already belongs to a node (it contains `{1}`); restore into a new or empty data directory")]
    Used(PathBuf, &'static str),
    #[error(transparent)]
    Copy(#[from] FormatError),
    #[error(transparent)]
    Revive(#[from] StoreRestoreError),
    /// The backup's cluster ID is invalid.
    #[error("the backup's cluster ID {0:?} is not a UUID")]
    Cluster(String),
    /// Keys or certificates cannot be created.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The node's files cannot be read or written.
    #[error(transparent)]
    Files(#[from] JoinError),
    #[error("{0}: {1}")]
    Io(PathBuf, io::Error),
}

/// Restores a backup into `data_dir`, as the first node of the cluster `name` or as a standalone node. Clients see the
/// same server identity as before.
///
/// # Errors
/// The directory is in use, the backup is damaged or has another key, or disk I/O failed.
pub fn restore(
    data_dir: &Path,
    name: Option<&str>,
    reclaim: Duration,
    backup: impl Read,
    key: &RecoveryKey,
) -> Result<(Header, RestoreSummary), RestoreError> {
    restore_on((data_dir, backup::seed), name, reclaim, backup, key)
}

/// As [`restore`], on any kind of disk.
pub fn restore_on(
    (data_dir, seed): (&Path, backup::Seed),
    name: Option<&str>,
    reclaim: Duration,
    backup: impl Read,
    key: &RecoveryKey,
) -> Result<(Header, RestoreSummary), RestoreError> {
    for used in PARTS {
        if data_dir.join(used).exists() {
            return Err(RestoreError::Used(data_dir.to_owned(), used));
        }
    }
    let mut decryptor = Decryptor::open(backup, key)?;
    let header = decryptor.header().clone();
    let restoring = data_dir.join(RESTORING);
    remove(&restoring)?;
    let (name, cluster) = (name.map(str::to_owned), header.cluster.clone());
    let plan = Plan { name, cluster, reclaim, gaps: Gaps::times(1), basis: Basis::Operator, target: None, seed };
    let result = build(&restoring, &plan, &mut decryptor).and_then(|restored| {
        // Move the metadata store first: a node with a membership but no store would wait for its peers forever.
        for part in PARTS {
            let from = restoring.join(part);
            if from.exists() {
                fs::rename(&from, data_dir.join(part)).map_err(|error| RestoreError::Io(from, error))?;
            }
        }
        let synced = fs::File::open(data_dir).and_then(|directory| directory.sync_all());
        synced.map_err(|error| RestoreError::Io(data_dir.to_owned(), error))?;
        Ok(restored)
    });
    remove(&restoring)?;
    result.map(|restored| (header, restored))
}

fn remove(path: &Path) -> Result<(), RestoreError> {
    data_dir::remove(path).map_err(|error| RestoreError::Io(path.to_owned(), error))
}

/// What to make of a backup or a replica.
#[derive(Clone, Debug)]
pub(crate) struct Plan {
    /// The cluster's name, or `None` for a standalone node.
    pub(crate) name: Option<String>,
    pub(crate) cluster: String,
    pub(crate) reclaim: Duration,
    pub(crate) gaps: Gaps,
    pub(crate) basis: Basis,
    /// See [`Claim::at`].
    pub(crate) target: Option<Target>,
    pub(crate) seed: backup::Seed,
}

/// Builds a data directory from a backup. Blocks.
pub(crate) fn build<R: Read>(
    directory: &Path,
    plan: &Plan,
    decryptor: &mut Decryptor<R>,
) -> Result<RestoreSummary, RestoreError> {
    with_chunks(decryptor, |next| build_from_chunks(directory, plan, next))
}

/// Reads a backup to its end, and checks it as a restore would.
pub fn check(backup: impl Read, key: &RecoveryKey) -> Result<(Header, RestoreSummary), RestoreError> {
    let mut decryptor = Decryptor::open(backup, key)?;
    let summary = with_chunks(&mut decryptor, |next| Ok(forebay_meta::backup::check(next)?))?;
    Ok((decryptor.header().clone(), summary))
}

/// Prefers an error of the format to the one that it causes in `work`.
fn with_chunks<R: Read, T>(
    decryptor: &mut Decryptor<R>,
    work: impl FnOnce(&mut dyn FnMut() -> io::Result<Option<Bytes>>) -> Result<T, RestoreError>,
) -> Result<T, RestoreError> {
    let mut format_error = None;
    let result = work(&mut || {
        decryptor.next_chunk().map_err(|error| {
            let io_error = io::Error::other(error.to_string());
            format_error = Some(error);
            io_error
        })
    });
    result.map_err(|error| format_error.map_or(error, Into::into))
}

fn build_from_chunks(
    directory: &Path,
    plan: &Plan,
    mut next: impl FnMut() -> io::Result<Option<Bytes>>,
) -> Result<RestoreSummary, RestoreError> {
    let Some(name) = &plan.name else { return Ok(backup::restore(directory, RestoreMode::Alone, next)?) };
    let cluster: uuid::Uuid = plan.cluster.parse().map_err(|_| RestoreError::Cluster(plan.cluster.clone()))?;
    let id = ClusterId(cluster.into_bytes());
    let mut head = VecDeque::new();
    let facts = Facts::of_chunks(|| next().inspect(|chunk| head.extend(chunk.clone())))?;
    let next = || head.pop_front().map_or_else(&mut next, |chunk| Ok(Some(chunk)));
    let files = MembershipFiles::open(directory)?;
    let node_key = files.key()?;
    let authority = ClusterAuthority::create(id, SystemTime::now())?;
    let secrets = vec![
        (AUTHORITY_KEY.to_owned(), authority.secret_key()),
        (AUTHORITY_CERTIFICATE.to_owned(), authority.certificate().to_vec()),
    ];
    let reclaim_ms = u64::try_from(plan.reclaim.as_millis()).unwrap_or(u64::MAX);
    let mode = RestoreMode::Cluster { public_key: node_key.public_key().to_vec(), secrets, reclaim_ms };
    let restored = backup::restore_with(directory, mode, plan.gaps, plan.seed, next)?;
    let certificate = authority.issue(restored.founder, node_key.public_key(), SystemTime::now())?;
    let membership = Membership {
        name: name.to_owned(),
        cluster,
        node: restored.founder.0,
        authority: authority.certificate().to_vec(),
        certificate,
        issued: unix_seconds(SystemTime::now()),
        begins_with: None,
        known: BTreeMap::new(),
    };
    files.save(&membership)?;
    let claim = Claim::new(plan.cluster.clone(), Claimant::of(&membership), (plan.basis, facts), plan.target.clone());
    let recorded = DataDir(directory.to_owned()).set_claim(Some(&claim));
    recorded.map_err(|error| RestoreError::Io(directory.to_owned(), error))?;
    debug_assert!(MetadataStore::exists(directory));
    Ok(restored)
}
