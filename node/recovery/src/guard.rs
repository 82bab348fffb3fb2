//! Keeps a new node from bootstrapping a cluster that has a backup.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use async_trait::async_trait;
use forebay_cluster::join::Seeds;

use super::{Recovery, survey::Survey};

/// How long the result of a search for backups is reused.
const LIFETIME: Duration = Duration::from_secs(3);

impl Recovery {
    /// Why a new node must not bootstrap the cluster. If the backups cannot be searched, it may only if `is_first_start`.
    async fn objection(&self, is_first_start: bool) -> Option<String> {
        self.keys.as_ref()?;
        let recent = self.objection.lock().clone().filter(|(at, _)| at.elapsed() < LIFETIME);
        let objection = match recent {
            Some((_, objection)) => objection,
            None => {
                let objection = self.survey().await.map(|survey| self.describe(&survey?));
                let objection = objection.map_err(|error| {
                    format!(
                        "cannot find out whether the cluster has a backup: {error}; repair that place, or stop using \
                         it for backups"
                    )
                });
                if let Some(error) = objection.as_ref().err().filter(|_| is_first_start) {
                    tracing::warn!("{error}; assuming a first start, because all seeds are new");
                }
                *self.objection.lock() = Some((Instant::now(), objection.clone()));
                objection
            }
        };
        objection.unwrap_or_else(|error| (!is_first_start).then_some(error))
    }

    fn describe(&self, survey: &Survey) -> Option<String> {
        let backup = survey.backup.as_ref()?;
        let place = &backup.place.address;
        let refusal = match backup.readable() {
            Ok(facts) => {
                self.check_token(facts).err().map(|error| format!("not restoring the backup at {place}: {error}"))
            }
            Err(error) => Some(format!(
                "a backup has this cluster's name, but this node {error}. To start afresh, use another --cluster name, \
                 or remove that cluster's backups"
            )),
        };
        refusal.or_else(|| Some(match &*self.failure.lock() {
            Some((_, error)) => format!("cannot restore the cluster's backup at {place}: {error}"),
            None if survey.is_final() => format!("restoring the final backup at {place}"),
            None if let Some(obstacle) = self.obstacle() => {
                format!("waiting for a member, or to restore the cluster's backup at {place}: {obstacle}")
            }
            None if let Err(error) = &survey.claims => format!(
                "waiting for a member, because the cluster has a backup at {place} and its claims cannot be read \
                 ({error}). If that place is lost for good, run `forebay recover` here"
            ),
            None => format!(
                "waiting for a member, because the cluster has a backup at {place} and may still run. If all its nodes \
                 are lost, run `forebay recover` here. To start afresh, use another --cluster name"
            ),
        }))
    }

    /// Adds the evidence of the backups to a joining node's seeds, and their [defect](Seeds::defect).
    pub fn guard(self: &Arc<Self>, seeds: Arc<dyn Seeds>, defect: Option<String>) -> Arc<dyn Seeds> {
        Arc::new(GuardedSeeds { seeds, defect, recovery: Arc::downgrade(self) })
    }
}

#[derive(Debug)]
struct GuardedSeeds {
    seeds: Arc<dyn Seeds>,
    defect: Option<String>,
    recovery: std::sync::Weak<Recovery>,
}

#[async_trait]
impl Seeds for GuardedSeeds {
    async fn names(&self) -> Result<Vec<String>, String> {
        let mut names = self.seeds.names().await?;
        let hints = self.recovery.upgrade().map(|recovery| recovery.hints.lock().clone()).unwrap_or_default();
        names.extend(hints.into_iter().filter(|hint| !names.contains(hint)).collect::<Vec<_>>());
        Ok(names)
    }

    fn is_one_each(&self) -> bool {
        self.seeds.is_one_each()
    }

    fn own_name(&self) -> Option<String> {
        self.seeds.own_name()
    }

    fn own_record(&self) -> Option<String> {
        self.seeds.own_record()
    }

    async fn not_terminated(&self, former: &[String]) -> Result<Vec<String>, String> {
        self.seeds.not_terminated(former).await
    }

    fn in_service(&self) -> Vec<String> {
        self.seeds.in_service()
    }

    fn defect(&self) -> Option<String> {
        self.defect.clone()
    }

    async fn objection(&self, are_all_new: bool) -> Option<String> {
        // The instances of a group are all new each time that it grows from zero.
        self.recovery.upgrade()?.objection(are_all_new && self.own_name().is_none()).await
    }
}
