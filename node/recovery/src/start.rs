//! What a node does before it opens its replica: it makes its claim, or finds that it has been superseded.

use std::{io, time::Duration};

use anyhow::Context as _;
use forebay_cluster::join::{Membership, MembershipFiles};
use tokio::sync::watch;

use super::{Recovery, places::Wanted};
use crate::backup::{
    data_dir::{self, Claim, DataDir},
    generations::{Claimant, Generations},
};

const RETRY_DELAY: Duration = Duration::from_secs(1);
/// A member starts even if its sources are down, and then keeps looking for a later claim.
const CHECK_TIMEOUT: Duration = Duration::from_secs(3);

impl Recovery {
    /// Waits for the place of a claim without a timeout, and says so in `status`.
    ///
    /// # Errors
    /// The data directory cannot be read or written.
    pub async fn settle(&self, status: &watch::Sender<String>) -> anyhow::Result<()> {
        self.settle_claims(self.status.get_or_init(|| status.clone()))
            .await
            .with_context(|| self.data.0.display().to_string())?;
        let membership = MembershipFiles::open(&self.data.0)?.membership(&self.name)?;
        if let Some(membership) = membership.filter(|_| self.key.is_some())
            && matches!(tokio::time::timeout(CHECK_TIMEOUT, self.is_superseded(&membership)).await, Ok(Ok(true)))
        {
            tracing::warn!("the cluster was restored without this node; joining it as a new node");
            self.data.set_aside().with_context(|| self.data.0.display().to_string())?;
        }
        Ok(())
    }

    async fn is_superseded(&self, me: &Membership) -> io::Result<bool> {
        let survey = self.places.survey(Wanted::Id(&me.cluster.to_string())).await?;
        Ok(survey.is_some_and(|survey| survey.generation.supersedes(&Claimant::of(me))))
    }

    async fn settle_claims(&self, status: &watch::Sender<String>) -> io::Result<()> {
        let (data, staged) = (&self.data, self.data.staged());
        if data.is_superseded() {
            data.set_aside()?;
        }
        data_dir::remove(&data.scratch())?;
        if self.wins(&staged, status).await? == Some(true) {
            data.install()?;
        }
        data_dir::remove(&staged.0)?;
        match self.wins(data, status).await? {
            Some(true) => data.set_claim(None),
            Some(false) => data.set_aside(),
            None => Ok(()),
        }
    }

    /// Makes the claim that is recorded in a directory, if there is one.
    async fn wins(&self, directory: &DataDir, status: &watch::Sender<String>) -> io::Result<Option<bool>> {
        let Some(claim) = directory.claim()? else { return Ok(None) };
        loop {
            let error = match self.claim(&claim).await {
                Ok(true) => return Ok(Some(true)),
                Ok(false) => {
                    tracing::warn!("another node has continued the cluster first; joining that one");
                    return Ok(Some(false));
                }
                Err(error) => error,
            };
            let waiting = format!(
                "waiting to claim the cluster beside its backups ({error}). If they are lost for good and no other node \
                 has restored them, remove {}",
                directory.claim_path().display()
            );
            if status.send_replace(waiting.clone()) != waiting {
                tracing::warn!("{waiting}");
            }
            tokio::time::sleep(RETRY_DELAY).await;
            if directory.claim()?.is_none() {
                return Ok(None);
            }
        }
    }

    async fn claim(&self, Claim { cluster, claimant, at }: &Claim) -> io::Result<bool> {
        let (backups, number) = match at {
            Some((place, number)) => {
                let opened = self.places.open(place, false).await;
                (opened.map_err(|error| io::Error::other(format!("{place}: {error}")))?, *number)
            }
            None => {
                let Some(survey) = self.places.survey(Wanted::Id(cluster)).await? else { return Ok(true) };
                // A restore from the same state or a later one has used this node's numbers.
                if survey.generation.supersedes(claimant) {
                    return Ok(false);
                }
                let is_repeated = survey.generation.claimant.as_ref() == Some(claimant);
                (survey.folder, survey.generation.number + u64::from(!is_repeated))
            }
        };
        Generations { backups: &backups, cluster }.claim(number, claimant).await
    }
}
