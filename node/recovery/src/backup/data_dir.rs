//! The steps by which a data directory passes from one Raft group to another. A crash may interrupt any of them.
//!
//! They run only while the metadata store is closed. A running node leaves its intention in the directory and restarts.
//! Invariant: a node never starts with its membership but without its log, since it could then vote for anyone.

use std::{
    fs::{self, DirBuilder, File},
    io::{self, Write as _},
    os::unix::fs::DirBuilderExt as _,
    path::{Path, PathBuf},
};

use forebay_meta::state::BackupPlace;
use serde::{Deserialize, Serialize};

use super::{
    facts::Facts,
    folder::found,
    generations::{Basis, Claimant},
};

/// The metadata store and the membership, in the order in which they are installed.
pub(crate) const PARTS: [&str; 2] = ["plane", "cluster"];
const CLAIM: &str = "cluster/claim.json";
/// The parts of a superseded node. Only the last such replica is kept.
const SUPERSEDED: &str = "superseded";
/// While this exists, the parts must not be used.
const SUPERSEDING: &str = "superseded.new";

/// What a node must claim before it opens its replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Claim {
    pub(crate) cluster: String,
    pub(crate) claimant: Claimant,
    /// The place and the generation. `None`: the next one, wherever the cluster has backups.
    pub(crate) at: Option<(String, u64)>,
    /// `None` if an earlier release has written this.
    pub(crate) grounds: Option<Grounds>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Grounds {
    pub(crate) basis: Basis,
    /// Those of the state from which the node continues.
    pub(crate) facts: Facts,
    /// The options of the place.
    pub(crate) options: Vec<String>,
    /// The operator has given up the place that the state names.
    pub(crate) names_place: bool,
    /// A node that had a quorum when this one was about to claim. The claim is then void for good.
    pub(crate) refused_by: Option<String>,
}

/// Where a claim is to be made.
#[derive(Clone, Debug)]
pub(crate) struct Target {
    pub(crate) place: BackupPlace,
    pub(crate) generation: u64,
    /// See [`Grounds::names_place`].
    pub(crate) is_new: bool,
}

impl Claim {
    pub(crate) fn new(cluster: String, claimant: Claimant, (basis, facts): (Basis, Facts), to: Option<Target>) -> Self {
        let (at, options, names_place) = to
            .map_or((None, Vec::new(), false), |Target { place, generation, is_new }| {
                (Some((place.address, generation)), place.options, is_new)
            });
        Self { cluster, claimant, at, grounds: Some(Grounds { basis, facts, options, names_place, refused_by: None }) }
    }

    pub(crate) fn target(&self) -> Option<Target> {
        let ((address, generation), grounds) = (self.at.clone()?, self.grounds.as_ref());
        let options = grounds.map(|grounds| grounds.options.clone()).unwrap_or_default();
        Some(Target {
            place: BackupPlace { address, options },
            generation,
            is_new: grounds.is_some_and(|it| it.names_place),
        })
    }
}

#[derive(Clone, Debug)]
pub(crate) struct DataDir(pub(crate) PathBuf);

fn sync(directory: &Path) -> io::Result<()> {
    File::open(directory)?.sync_all()
}

pub(crate) fn remove(directory: &Path) -> io::Result<()> {
    found(fs::remove_dir_all(directory)).map(drop)
}

pub(crate) fn create(directory: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(directory)
}

impl DataDir {
    /// Where a new state is built.
    pub(crate) fn scratch(&self) -> PathBuf {
        self.0.join("recovered.new")
    }

    /// A complete new state, which is installed if it wins its claim.
    pub(crate) fn staged(&self) -> Self {
        Self(self.0.join("recovered"))
    }

    pub(crate) fn stage(&self, built: &Path) -> io::Result<()> {
        sync(built)?;
        fs::rename(built, self.staged().0)?;
        sync(&self.0)
    }

    pub(crate) fn claim_path(&self) -> PathBuf {
        self.0.join(CLAIM)
    }

    pub(crate) fn claim(&self) -> io::Result<Option<Claim>> {
        Ok(found(fs::read(self.claim_path()))?.map(|bytes| serde_json::from_slice(&bytes)).transpose()?)
    }

    pub(crate) fn set_claim(&self, claim: Option<&Claim>) -> io::Result<()> {
        match claim {
            Some(claim) => {
                let new = self.claim_path().with_extension("new");
                let mut file = File::create(&new)?;
                file.write_all(&serde_json::to_vec_pretty(claim)?)?;
                file.sync_all()?;
                fs::rename(new, self.claim_path())?;
            }
            None => fs::remove_file(self.claim_path())?,
        }
        sync(&self.0.join(PARTS[1]))
    }

    /// Makes the next start set the replica aside.
    pub(crate) fn mark_superseded(&self) -> io::Result<()> {
        create(&self.0.join(SUPERSEDING))?;
        sync(&self.0)
    }

    pub(crate) fn is_superseded(&self) -> bool {
        self.0.join(SUPERSEDING).exists()
    }

    /// Leaves the directory as that of a new node.
    pub(crate) fn set_aside(&self) -> io::Result<()> {
        let (pending, kept) = (self.0.join(SUPERSEDING), self.0.join(SUPERSEDED));
        self.mark_superseded()?;
        for part in PARTS {
            found(fs::rename(self.0.join(part), pending.join(part)))?;
        }
        sync(&self.0)?;
        if pending.join(PARTS[0]).exists() {
            remove(&kept)?;
            fs::rename(pending, kept)?;
        } else {
            remove(&pending)?;
        }
        sync(&self.0)
    }

    /// Replaces the parts with the staged ones. The claim moves last, so that an interrupted installation is repeated.
    pub(crate) fn install(&self) -> io::Result<()> {
        let staged = self.staged().0;
        if staged.join(PARTS[0]).exists() {
            self.set_aside()?;
        }
        for part in PARTS {
            found(fs::rename(staged.join(part), self.0.join(part)))?;
            sync(&self.0)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn installation_is_completed_after_a_crash_at_any_step() {
        let steps = [
            ("plane", "superseded.new/plane"),
            ("cluster", "superseded.new/cluster"),
            ("superseded.new", "superseded"),
            ("recovered/plane", "plane"),
        ];
        for done in 0..=steps.len() {
            let home = tempfile::tempdir().unwrap();
            let (data, at) = (DataDir(home.path().to_owned()), |path: &str| home.path().join(path));
            for part in PARTS {
                create(&at(part).join("old")).unwrap();
                create(&data.staged().0.join(part).join("new")).unwrap();
            }
            data.mark_superseded().unwrap();
            steps[..done].iter().for_each(|(from, to)| fs::rename(at(from), at(to)).unwrap());
            assert_eq!(data.is_superseded(), done < 3);
            data.install().unwrap();
            let expected = ["plane/new", "cluster/new", "superseded/plane/old", "superseded/cluster/old"];
            assert!(expected.iter().all(|path| at(path).exists()) && !data.is_superseded(), "{done}");
        }
    }
}
