//! The places that a node's configuration names, and the one among a cluster's places that has its claims.

use std::{io, path::PathBuf};

use forebay_meta::state::BackupPlace;

use crate::backup::{
    data_dir::Target,
    facts::Age,
    folder::{Folder, found},
    generations::{Claimant, Entry, Generation, Generations, Note},
    opener::Opener,
};

/// The exports that get backups.
pub(super) const EXPORTS_MAX: usize = 3;
/// More forwarding records in a row are taken for a cycle.
pub(super) const FORWARDS_MAX: usize = 16;

/// Where a cluster's backups may be.
#[derive(Clone, Debug)]
pub struct Place {
    /// A URL or a path. Claims record it.
    pub name: String,
    /// `None` for the hidden directory of a remote export.
    pub directory: Option<PathBuf>,
}

impl Place {
    pub fn export(url: String) -> Self {
        Self { name: url, directory: None }
    }

    pub fn directory(name: String, path: PathBuf) -> Self {
        Self { name, directory: Some(path) }
    }
}

/// A cluster's claims at one place.
#[derive(Clone, Debug)]
pub(super) struct Claims {
    pub(super) cluster: String,
    pub(super) place: BackupPlace,
    /// `None` if the place has no directory for backups.
    folder: Option<Folder>,
    pub(super) newest: Generation,
}

/// Adds the place to an error's message.
pub(super) fn at(place: &BackupPlace) -> impl Fn(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("{}: {error}", place.address))
}

impl Claims {
    pub(super) async fn read(opener: &Opener, place: &BackupPlace, cluster: &str) -> io::Result<Self> {
        let folder = found(opener.open(place, false).await).map_err(at(place))?;
        let newest = match &folder {
            Some(backups) => Generations { backups, cluster }.newest().await.map_err(at(place))?,
            None => Generation::default(),
        };
        Ok(Self { cluster: cluster.to_owned(), place: place.clone(), folder, newest })
    }

    /// As [`Claims::read`], at the end of the forwarding records.
    pub(super) async fn follow(opener: &Opener, place: &BackupPlace, cluster: &str) -> io::Result<Self> {
        let mut claims = Self::read(opener, place, cluster).await?;
        for _ in 0..FORWARDS_MAX {
            let Some(next) = claims.newest.note().and_then(|note| note.forwards_to.clone()) else { return Ok(claims) };
            claims = Self::read(opener, &next, cluster).await?;
        }
        Err(at(place)(io::Error::other("its forwarding records form a cycle")))
    }

    fn generations(&self) -> Option<Generations<'_>> {
        Some(Generations { backups: self.folder.as_ref()?, cluster: &self.cluster })
    }

    pub(super) fn is_missing(&self) -> bool {
        self.folder.is_none()
    }

    /// Returns these claims if a further one could be written.
    pub(super) async fn writable(self, opener: &Opener) -> Result<Self, String> {
        let probe = async {
            Generations { backups: &opener.open(&self.place, true).await?, cluster: &self.cluster }.probe().await
        };
        probe.await.map_err(|error| at(&self.place)(error).to_string())?;
        Ok(self)
    }

    pub(super) fn next(&self) -> Target {
        Target { place: self.place.clone(), generation: self.newest.number + 1, is_new: false }
    }

    pub(super) async fn entry(&self, number: u64) -> io::Result<Option<Entry>> {
        let Some(generations) = self.generations() else { return Ok(None) };
        generations.entry(number).await.map_err(at(&self.place))
    }

    /// See [`Generations::successor`].
    pub(super) async fn successor(&self, me: &Claimant, replica: Option<Age>) -> io::Result<Option<u64>> {
        let Some(generations) = self.generations() else { return Ok(None) };
        generations.successor(&self.newest, me, replica).await.map_err(at(&self.place))
    }

    /// See [`Generations::claim`].
    pub(super) async fn claim(&self, opener: &Opener, number: u64, entry: &Entry) -> io::Result<bool> {
        let backups = &opener.open(&self.place, true).await.map_err(at(&self.place))?;
        Generations { backups, cluster: &self.cluster }.claim(number, entry).await.map_err(at(&self.place))
    }

    /// Claims the next generation for a group that exists already, and that these claims do not bind.
    pub(super) async fn renew(&self, opener: &Opener, me: Claimant, note: Note) -> io::Result<()> {
        let is_won = self.claim(opener, self.newest.number + 1, &self.newest.continued_by(me, note)).await?;
        if is_won { Ok(()) } else { Err(at(&self.place)(io::Error::other("another claim was made at the same time"))) }
    }
}
