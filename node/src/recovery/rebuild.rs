//! Builds the first node of a new Raft group from a backup or from the local replica, and stages it for the next start.

use std::{
    fs::File,
    io::{self, BufReader, Write as _},
    path::PathBuf,
};

use anyhow::Context as _;
use forebay_meta::{
    MetadataStore,
    state::{Gaps, NODES_SKIPPED, RestoreSummary},
};
use forebay_proto::limits::IO_MAX;

use super::{Recovery, places::Survey};
use crate::backup::{
    OMITTED_SECRETS, RecoveryKey, data_dir, destination,
    format::Decryptor,
    restore::{self, Plan},
};

/// The state from which the cluster continues.
#[derive(Clone, Debug)]
pub(super) enum Origin {
    /// A local copy of a backup.
    Backup(PathBuf, RecoveryKey),
    Replica(MetadataStore),
}

impl Origin {
    /// The metadata store's time in this state.
    pub(super) async fn time_ms(&self) -> anyhow::Result<u64> {
        match self.clone() {
            Self::Replica(replica) => Ok(replica.read(|state| state.now_ms)),
            Self::Backup(path, key) => {
                let read = move || {
                    let mut decryptor = Decryptor::open(BufReader::new(File::open(path)?), &key)?;
                    Ok(forebay_meta::backup::time_of(|| decryptor.next_chunk().map_err(io::Error::other))?)
                };
                tokio::task::spawn_blocking(read).await?
            }
        }
    }

    async fn build(&self, directory: PathBuf, plan: Plan) -> anyhow::Result<RestoreSummary> {
        data_dir::remove(&directory)?;
        let building = match self.clone() {
            Self::Backup(path, key) => tokio::task::spawn_blocking(move || {
                let mut decryptor = Decryptor::open(BufReader::new(File::open(path)?), &key)?;
                anyhow::ensure!(decryptor.header().cluster == plan.cluster, "the file belongs to another cluster");
                Ok(restore::build_from_backup(&directory, &plan, &mut decryptor)?)
            }),
            Self::Replica(replica) => {
                let mut chunks = replica.backup(OMITTED_SECRETS).await?;
                let next = move || chunks.blocking_recv().transpose();
                tokio::task::spawn_blocking(move || Ok(restore::build(&directory, &plan, next)?))
            }
        };
        building.await?
    }
}

impl Recovery {
    pub(super) async fn download(&self, survey: &Survey) -> anyhow::Result<Origin> {
        let key = self.key.clone().context("this node has no recovery key")?;
        let (name, path) = (destination::name(&survey.backup), self.data.scratch().join("backup"));
        data_dir::create(&self.data.scratch())?;
        let (mut file, mut offset) = (File::create(&path)?, 0);
        loop {
            let bytes = survey.folder.read(&name, offset, IO_MAX).await.with_context(|| name.clone())?;
            if bytes.is_empty() {
                return Ok(Origin::Backup(path, key));
            }
            file.write_all(&bytes)?;
            offset += bytes.len() as u64;
        }
    }

    /// `survey` is `None` if the cluster has no backups.
    pub(super) async fn stage(
        &self,
        cluster: &str,
        origin: &Origin,
        survey: Option<&Survey>,
    ) -> anyhow::Result<RestoreSummary> {
        let is_final = matches!(origin, Origin::Backup(..)) && survey.is_some_and(Survey::is_final);
        let mut plan = Plan {
            name: Some(self.name.clone()),
            cluster: cluster.to_owned(),
            reclaim: self.reclaim,
            gaps: if is_final { Gaps::AFTER_FINAL } else { Gaps::times(1) },
            claims_at: survey.map(|survey| (survey.place.clone(), survey.generation.number + 1)),
        };
        let directory = self.data.scratch().join("node");
        let mut summary = origin.build(directory.clone(), plan.clone()).await?;
        let claimed = survey.and_then(|survey| survey.generation.claimant.as_ref()).map_or(0, |claimant| claimant.node);
        // A claimant that this state does not know of has used the numbers after the usual gaps.
        let ahead = (claimed + NODES_SKIPPED).saturating_sub(summary.founder.0);
        if ahead > 0 {
            plan.gaps = Gaps::times(u32::try_from(ahead.div_ceil(NODES_SKIPPED) + 1)?);
            summary = origin.build(directory.clone(), plan).await?;
        }
        self.data.stage(&directory)?;
        Ok(summary)
    }
}
