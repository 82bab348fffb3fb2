//! Restores a backup into the data directory of a new cluster's first node.
//!
//! A directory that is in use is never modified. The node is built in the subdirectory `restoring` and then moved into
//! place. The next attempt removes a leftover one.

use std::{
    collections::BTreeMap,
    fs,
    io::{self, Read},
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use forebay_cluster::{
    enter::{AUTHORITY_CERTIFICATE, AUTHORITY_KEY, EnterError, Files, Membership, seconds},
    identity::{ClusterAuthority, IdentityError},
};
use forebay_meta::{
    MetadataStore,
    copy::{self, ReviveError},
    state::{Beginning, Revived},
};
use forebay_proto::cluster::ClusterId;

use super::{
    RecoveryKey,
    sealed::{Head, Opened, SealError},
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
    Copy(#[from] SealError),
    #[error(transparent)]
    Revive(#[from] ReviveError),
    /// The backup's cluster ID is invalid.
    #[error("the backup's cluster ID {0:?} is not a UUID")]
    Cluster(String),
    /// Keys or certificates cannot be created.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The node's files cannot be read or written.
    #[error(transparent)]
    Files(#[from] EnterError),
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
    copy: impl Read,
    key: &RecoveryKey,
) -> Result<(Head, Revived), RestoreError> {
    for used in ["plane", "cluster"] {
        if data_dir.join(used).exists() {
            return Err(RestoreError::Used(data_dir.to_owned(), used));
        }
    }
    let mut opened = Opened::open(copy, key)?;
    let head = opened.head().clone();
    let restoring = data_dir.join(RESTORING);
    remove(&restoring)?;
    let made = make(&restoring, name, reclaim, &mut opened).and_then(|revived| {
        // Move the metadata store first: a node with a membership but no store would wait for its peers forever.
        for part in ["plane", "cluster"] {
            let from = restoring.join(part);
            if from.exists() {
                fs::rename(&from, data_dir.join(part)).map_err(|error| RestoreError::Io(from, error))?;
            }
        }
        let synced = fs::File::open(data_dir).and_then(|directory| directory.sync_all());
        synced.map_err(|error| RestoreError::Io(data_dir.to_owned(), error))?;
        Ok(revived)
    });
    remove(&restoring)?;
    made.map(|revived| (head, revived))
}

fn remove(path: &Path) -> Result<(), RestoreError> {
    match fs::remove_dir_all(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(RestoreError::Io(path.to_owned(), error)),
        _ => Ok(()),
    }
}

fn make<R: Read>(
    directory: &Path,
    name: Option<&str>,
    reclaim: Duration,
    opened: &mut Opened<R>,
) -> Result<Revived, RestoreError> {
    let cluster = opened.head().cluster.clone();
    let mut broken = None;
    let next = || {
        opened.next_chunk().map_err(|error| {
            let told = io::Error::other(error.to_string());
            broken = Some(error);
            told
        })
    };
    let Some(name) = name else {
        let revived = copy::revive(directory, Beginning::Alone, next);
        return revived.map_err(|error| broken.map_or(error.into(), Into::into));
    };
    let cluster: uuid::Uuid = cluster.parse().map_err(|_| RestoreError::Cluster(cluster))?;
    let id = ClusterId(cluster.into_bytes());
    let files = Files::open(directory)?;
    let node_key = files.key()?;
    let authority = ClusterAuthority::create(id, SystemTime::now())?;
    let secrets = vec![
        (AUTHORITY_KEY.to_owned(), authority.secret_key()),
        (AUTHORITY_CERTIFICATE.to_owned(), authority.certificate().to_vec()),
    ];
    let reclaim_ms = u64::try_from(reclaim.as_millis()).unwrap_or(u64::MAX);
    let beginning = Beginning::Cluster { public_key: node_key.public_key().to_vec(), secrets, reclaim_ms };
    let revived = copy::revive(directory, beginning, next);
    let revived = revived.map_err(|error| broken.map_or(RestoreError::from(error), Into::into))?;
    let certificate = authority.issue(revived.founder, node_key.public_key(), SystemTime::now())?;
    files.keep(&Membership {
        name: name.to_owned(),
        cluster,
        node: revived.founder.0,
        authority: authority.certificate().to_vec(),
        certificate,
        issued: seconds(SystemTime::now()),
        begins_with: None,
        known: BTreeMap::new(),
    })?;
    debug_assert!(MetadataStore::is_there(directory));
    Ok(revived)
}
