//! Builds the first node of a new Raft group from a backup or from the local replica, and stages it for the next start.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{self, BufReader, Write as _},
    path::PathBuf,
};

use anyhow::{Context as _, bail, ensure};
use forebay_meta::{
    MetadataStore, State,
    state::{Gaps, NODES_SKIPPED, NodeId, RestoreSummary},
};
use forebay_proto::limits::IO_MAX;

use super::{Recovery, places::Survey};
use crate::backup::{
    RecoveryKey, data_dir, destination,
    format::Decryptor,
    restore::{self, Plan},
    scheduler::BackupProducer,
};

/// A backup on the local disk.
#[derive(Clone, Debug)]
struct Copy(PathBuf, RecoveryKey);

impl Copy {
    fn open(&self, cluster: &str) -> anyhow::Result<Decryptor<BufReader<File>>> {
        let decryptor = Decryptor::open(BufReader::new(File::open(&self.0)?), &self.1)?;
        ensure!(decryptor.header().cluster == cluster, "the file belongs to another cluster");
        Ok(decryptor)
    }
}

#[derive(Debug)]
enum Content {
    Backup(Copy),
    Replica(MetadataStore),
}

/// A state from which the cluster can continue.
#[derive(Debug)]
pub(super) struct Origin {
    content: Content,
    cluster: String,
    /// The metadata store's time. Unlike the wall clock, it orders backups and replicas.
    now_ms: u64,
    pub(super) machines: BTreeMap<NodeId, Option<String>>,
    pub(super) description: String,
}

impl Origin {
    fn new(content: Content, cluster: String, state: &State, description: String) -> Self {
        Self { content, cluster, now_ms: state.now_ms, machines: state.nodes.machines().clone(), description }
    }
}

impl Recovery {
    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> anyhow::Result<T> + Send + 'static,
    ) -> anyhow::Result<T> {
        let (sender, result) = tokio::sync::oneshot::channel();
        self.places.environment.spawn_blocking(Box::new(|| drop(sender.send(work()))));
        result.await?
    }

    /// This node's replica or the newest backup, whichever is more recent.
    pub(super) async fn newest_state(&self, survey: Option<&Survey>) -> anyhow::Result<Origin> {
        let replica = self.search().and_then(|search| {
            let (content, description) = (Content::Replica(search.metadata.clone()), "this node's replica".into());
            search
                .metadata
                .read(|state| Some(Origin::new(content, state.identity.clone()?.cluster, state, description)))
        });
        let backup = match survey.filter(|_| self.key.is_some()) {
            Some(survey) => Some(self.download(survey).await?),
            None => None,
        };
        match (replica, backup) {
            (Some(replica), Some(backup)) if backup.now_ms > replica.now_ms => Ok(backup),
            (Some(newest), _) | (None, Some(newest)) => Ok(newest),
            (None, None) => bail!("this node has no replica, and finds no backup that it has the key for"),
        }
    }

    /// Keeps the newest backup on the local disk, since a node may wait for a long time with it.
    pub(super) async fn download(&self, survey: &Survey) -> anyhow::Result<Origin> {
        let key = self.key.clone().context("this node has no recovery key")?;
        let (name, scratch) = (destination::name(&survey.backup), self.data.scratch());
        let copy = Copy(scratch.join(&name), key);
        if !copy.0.exists() {
            data_dir::remove(&scratch)?;
            data_dir::create(&scratch)?;
            let partial = scratch.join("partial");
            let (mut file, mut offset) = (File::create(&partial)?, 0);
            loop {
                let bytes = survey.folder.read(&name, offset, IO_MAX).await.with_context(|| name.clone())?;
                if bytes.is_empty() {
                    break;
                }
                file.write_all(&bytes)?;
                offset += bytes.len() as u64;
            }
            fs::rename(partial, &copy.0)?;
        }
        let (cluster, description) = (survey.backup.cluster.clone(), format!("the newest backup at {}", survey.place));
        let read = move || {
            let mut decryptor = copy.open(&cluster)?;
            let facts = forebay_meta::backup::facts_of(|| decryptor.next_chunk().map_err(io::Error::other))?;
            Ok(Origin::new(Content::Backup(copy), cluster, &facts, description))
        };
        let origin = self.blocking(read).await.inspect_err(|_| drop(data_dir::remove(&scratch)));
        origin.with_context(|| format!("cannot read {name} at {} (remove it to use an older state)", survey.place))
    }

    /// Makes a backup of the replica, with a key of its own because the node may have none.
    async fn copy_of(&self, replica: &MetadataStore) -> anyhow::Result<Copy> {
        data_dir::create(&self.data.scratch())?;
        let copy = Copy(self.data.scratch().join("replica"), RecoveryKey::new(&uuid::Uuid::new_v4().to_string())?);
        let producer = BackupProducer::new(replica.clone(), copy.1.clone(), self.name.clone());
        let (mut pieces, mut file) = (producer.local_copy().await.map_err(anyhow::Error::msg)?, File::create(&copy.0)?);
        while let Some(piece) = pieces.recv().await {
            file.write_all(&piece.map_err(anyhow::Error::msg)?)?;
        }
        Ok(copy)
    }

    /// `survey` is `None` if the cluster has no backups.
    pub(super) async fn stage(&self, origin: &Origin, survey: Option<&Survey>) -> anyhow::Result<RestoreSummary> {
        let (copy, is_final) = match &origin.content {
            Content::Backup(copy) => (copy.clone(), survey.is_some_and(Survey::is_final)),
            Content::Replica(replica) => (self.copy_of(replica).await?, false),
        };
        let mut plan = Plan {
            name: Some(self.name.clone()),
            cluster: origin.cluster.clone(),
            reclaim: self.reclaim,
            gaps: if is_final { Gaps::AFTER_FINAL } else { Gaps::times(1) },
            claims_at: survey.map(|survey| (survey.place.clone(), survey.generation.number + 1)),
            seed: self.places.environment.seed(),
        };
        let claimed = survey.and_then(|survey| survey.generation.claimant.as_ref()).map_or(0, |claimant| claimant.node);
        let directory = self.data.scratch().join("node");
        let target = directory.clone();
        let build = move |plan: &Plan| {
            data_dir::remove(&target)?;
            anyhow::Ok(restore::build(&target, plan, &mut copy.open(&plan.cluster)?)?)
        };
        let building = self.blocking(move || {
            let summary = build(&plan)?;
            // A claimant that this state does not know of has used the numbers after the usual gaps.
            let ahead = (claimed + NODES_SKIPPED).saturating_sub(summary.founder.0);
            if ahead == 0 {
                return Ok(summary);
            }
            plan.gaps = Gaps::times(u32::try_from(ahead.div_ceil(NODES_SKIPPED) + 1)?);
            build(&plan)
        });
        let summary = building.await?;
        self.data.stage(&directory)?;
        Ok(summary)
    }
}
