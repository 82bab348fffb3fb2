//! The final backup, from which new nodes continue a cluster that was scaled to zero.

use std::io;

use forebay_cluster::join::Search;
use forebay_meta::state::Feature;

use super::{Recovery, places::Wanted};
use crate::backup::{
    RecoveryKey,
    data_dir::Claim,
    destination,
    generations::{Claimant, Generations},
    scheduler::BackupProducer,
};

impl Recovery {
    /// For the last node, once it has stopped serving and has closed its membership.
    pub async fn write_final_backup(&self) {
        let (Some(key), Some(search)) = (&self.key, self.search()) else { return };
        if !search.metadata.read(|state| state.supports(Feature::Generations)) {
            return tracing::warn!("no final backup, because the upgrade is not finalised");
        }
        tracing::info!("writing the final backup");
        // A node that became the last one only while it departed has ended its sessions.
        self.places.close().await;
        match self.finish(key, search).await {
            Ok(to) => tracing::info!(to, "final backup written; new nodes will continue from it"),
            Err(error) => {
                tracing::warn!(%error, "no final backup; without this disk the cluster needs `forebay recover`")
            }
        }
        self.places.close().await;
    }

    /// Uses one place only, because two marks could each get a claimant.
    async fn finish(&self, key: &RecoveryKey, search: &Search) -> io::Result<String> {
        let (cluster, claimant) = (search.membership().cluster.to_string(), Claimant::of(search.membership()));
        let survey = self.places.survey(Wanted::Id(&cluster)).await?;
        let first = self.places.all.first().map(|place| place.name.clone());
        let place = survey.map(|survey| survey.place).or(first);
        let place = place.ok_or_else(|| io::Error::other("the node's configuration has no destination for backups"))?;
        let backups = self.places.open(&place, true).await?;
        let generations = Generations { backups: &backups, cluster: &cluster };
        let generation = generations.newest().await?;
        if generation.supersedes(&claimant) {
            return Err(io::Error::other("the cluster was restored without this node"));
        }
        let producer = BackupProducer::new(search.metadata.clone(), key.clone(), self.name.clone());
        let (header, _) = producer.write_to(&backups).await?;
        let at = Some((place.clone(), generation.number + 1));
        self.data.set_claim(Some(&Claim { cluster: cluster.clone(), claimant, at }))?;
        generations.mark_final(generation.number, &destination::name(&header)).await.map(|()| place)
    }
}
