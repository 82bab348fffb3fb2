//! Decides when a node continues the cluster, and when it gives way to a node that has.

use std::time::{Duration, Instant};

use forebay_cluster::{join::Census, membership::HEARTBEAT};

use super::{Recovery, Restart, places::Survey};
use crate::backup::generations::Claimant;

const INTERVAL: Duration = Duration::from_secs(1);
/// How often a node without a quorum, and a leader, look at the backups.
const LOOK_INTERVALS: (Duration, Duration) = (Duration::from_secs(3), Duration::from_secs(30));
/// A member leaves a final backup to the node that wrote it for this long, because that node still has the locks.
const RESTORE_AFTER: Duration = Duration::from_secs(20);
/// A member takes no census before an election could have ended.
const CENSUS_AFTER: Duration = Duration::from_secs(3);
/// The pause after a census is the time without a quorum divided by this, to limit the calls to AWS in a long outage.
const CENSUS_BACKOFF: u32 = 8;
const RETRY_DELAY: Duration = Duration::from_secs(30);

/// The number of censuses since the quorum was lost, and when the last one ended.
#[derive(Default)]
struct Attempts(usize, Option<Instant>);

impl Recovery {
    /// Runs from before the node joins until it stops. Returns if it must restart.
    pub async fn watch(&self) -> Restart {
        // An earlier call was dropped because the node has joined.
        if self.data.staged().0.exists() || self.data.is_superseded() {
            return Restart("a recovery has begun".into());
        }
        let mut requests = self.requests.lock().await;
        let (mut quorum_at, mut looked_at, mut attempts) = (Instant::now(), None::<Instant>, Attempts::default());
        loop {
            if let Ok(Some(request)) = tokio::time::timeout(INTERVAL, requests.recv()).await
                && let Some(restart) = self.answer(request).await
            {
                return restart;
            }
            let search = self.search();
            let has_quorum = search.is_some_and(|search| search.me().has_quorum);
            if has_quorum {
                (quorum_at, attempts, *self.obstacle.lock()) = (Instant::now(), Attempts::default(), None);
            }
            if let Some(successor) = search.and_then(|search| search.successor()) {
                return self.give_way(successor).await;
            }
            let leads = search.is_some_and(|search| search.metadata.group().status().leads);
            let interval = if has_quorum { LOOK_INTERVALS.1 } else { LOOK_INTERVALS.0 };
            let is_overdue = !has_quorum && quorum_at.elapsed() > CENSUS_AFTER;
            let census = self.joining.census.get().filter(|census| is_overdue && census.seeds.own_name().is_some());
            let is_needed = self.key.is_some() && (!has_quorum || leads) || census.is_some() && search.is_some();
            if !is_needed || looked_at.is_some_and(|at| at.elapsed() < interval) {
                continue;
            }
            let survey = self.survey().await;
            looked_at = Some(Instant::now());
            match survey {
                Ok(survey) => {
                    let may_restore = self.key.is_some() && (search.is_none() || quorum_at.elapsed() > RESTORE_AFTER);
                    if let Some(survey) = &survey
                        && let Some(restart) = self.act_on(survey, may_restore).await
                    {
                        return restart;
                    }
                    let pause = (quorum_at.elapsed() / CENSUS_BACKOFF).min(RETRY_DELAY);
                    if let Some(census) = census.filter(|_| attempts.1.is_none_or(|at| at.elapsed() > pause))
                        && let Some(restart) = self.take_census(census, survey.as_ref(), &mut attempts).await
                    {
                        return restart;
                    }
                }
                Err(error) if census.is_some() => self.set_obstacle(format!("cannot read the backups: {error}")),
                Err(_) => {}
            }
            if has_quorum {
                self.places.close().await;
            }
        }
    }

    async fn take_census(&self, census: &Census, survey: Option<&Survey>, attempts: &mut Attempts) -> Option<Restart> {
        let has_state = survey.map_or(self.search().is_some(), |survey| !survey.is_final());
        if !has_state || self.search().is_some_and(|search| search.successor().is_some()) {
            return None;
        }
        let recovered = Box::pin(self.recover_by_census(census, survey, attempts.0 + 1)).await;
        *attempts = Attempts(attempts.0 + 1, Some(Instant::now()));
        recovered.map_err(|obstacle| self.set_obstacle(format!("{obstacle:#}"))).ok()?;
        Some(Restart("the cluster is recovered, and must now be claimed".into()))
    }

    fn set_obstacle(&self, obstacle: String) {
        if self.obstacle.lock().replace(obstacle.clone()).as_ref() != Some(&obstacle) {
            tracing::info!("not recovering the cluster: {obstacle}");
            if let Some(status) = self.status.get().filter(|_| self.search().is_some()) {
                status
                    .send_replace(format!("waiting for a quorum; this node does not recover the cluster: {obstacle}"));
            }
        }
    }

    async fn act_on(&self, survey: &Survey, may_restore: bool) -> Option<Restart> {
        if let Some(search) = self.search() {
            // The node may have joined during the survey.
            if search.membership().cluster.to_string() != survey.backup.cluster {
                return None;
            }
            let me = Claimant::of(search.membership());
            if let Some(claimant) = survey.generation.claimant.as_ref().filter(|claimant| claimant.supersedes(&me)) {
                search.set_successor(claimant.node);
                return None;
            }
        }
        let has_just_failed = self.failure.lock().as_ref().is_some_and(|(at, _)| at.elapsed() < RETRY_DELAY);
        if !may_restore || !survey.is_final() || has_just_failed {
            return None;
        }
        tracing::info!(from = survey.place, "restoring the cluster's final backup");
        let staged = async { self.stage(&self.download(survey).await?, Some(survey)).await };
        match staged.await {
            Ok(_) => Some(Restart("the final backup is restored, and the cluster must now be claimed".into())),
            Err(error) => {
                tracing::error!(error = format!("{error:#}"), "cannot restore the final backup; retrying");
                *self.failure.lock() = Some((Instant::now(), format!("{error:#}")));
                None
            }
        }
    }

    async fn give_way(&self, to: u64) -> Restart {
        if let Err(error) = self.data.mark_superseded() {
            tracing::error!(%error, "cannot write to the data directory");
        }
        if self.search().is_some_and(|search| search.metadata.group().status().leads) {
            // The other members learn of it at their next heartbeats.
            tokio::time::sleep(3 * HEARTBEAT).await;
        }
        Restart(format!("node {to} has continued the cluster without this node, which must join it as a new node"))
    }
}
