//! Decides when a node continues the cluster, and when it gives way to a node that has.

use std::time::{Duration, Instant};

use forebay_cluster::{
    join::{Census, Search, Sighting},
    membership::HEARTBEAT,
};
use tokio::sync::watch;

use super::{
    Recovery, Restart,
    places::Claims,
    survey::{Found, Survey},
};
use crate::backup::{
    facts::Facts,
    generations::{Basis, Claimant},
};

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
/// Addresses from the claims and the newest backup that a node without a quorum tries, beside its seeds.
const LEADS_MAX: usize = 8;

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
        let surveys = watch::Sender::new(None);
        tokio::select! {
            restart = Box::pin(self.decide(&surveys)) => restart,
            () = self.follow_leads(surveys.subscribe()) => unreachable!("the sender outlives it"),
        }
    }

    /// Finds the members that the seeds do not name. This is separate, because addresses of terminated machines time out.
    async fn follow_leads(&self, mut surveys: watch::Receiver<Option<Survey>>) {
        while surveys.changed().await.is_ok() {
            let survey = surveys.borrow_and_update().clone();
            let mut hints = Vec::new();
            if let Some(survey) = &survey {
                let claimant = survey.claims.iter().filter_map(|claims| claims.newest.note()?.control.as_ref());
                let members = survey.facts().into_iter().flat_map(|facts| facts.members());
                let leads: Vec<_> = claimant.chain(members).take(LEADS_MAX).cloned().collect();
                let key = survey.facts().and_then(|facts| facts.inquiry_key.as_ref());
                let found = self.contacts.inquiry.with_quorum(&survey.cluster, key, &leads).await;
                hints.extend(found.into_iter().map(|member| member.control));
            }
            *self.hints.lock() = hints;
        }
    }

    async fn decide(&self, surveys: &watch::Sender<Option<Survey>>) -> Restart {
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
            let rival = search.and_then(|search| search.take_rival());
            let interval = if has_quorum { LOOK_INTERVALS.1 } else { LOOK_INTERVALS.0 };
            let is_due = rival.is_some() || looked_at.is_none_or(|at| at.elapsed() >= interval);
            if let Some(search) = search.filter(|_| has_quorum) {
                surveys.send_if_modified(|survey| survey.take().is_some());
                let is_leading = self.keys().is_some() && search.metadata.group().status().leads;
                if is_due && (is_leading || rival.is_some()) {
                    self.look_with_quorum(search, rival).await;
                    looked_at = Some(Instant::now());
                }
                continue;
            }
            let is_overdue = quorum_at.elapsed() > CENSUS_AFTER;
            let census = self.joining.census.get().filter(|census| is_overdue && census.seeds.own_name().is_some());
            if !is_due || self.keys().is_none() && rival.is_none() && (census.is_none() || search.is_none()) {
                continue;
            }
            let survey = self.survey().await;
            looked_at = Some(Instant::now());
            let found = survey.as_ref().ok().and_then(Option::as_ref);
            surveys.send_replace(found.cloned());
            if search.is_none() && !self.joining.census.get().is_some_and(Census::is_new) {
                continue;
            }
            if let Some(search) = search
                && self.is_replaced(search, found.and_then(|survey| survey.claims.as_ref().ok()), rival).await
            {
                continue;
            }
            if let Some(survey) = found.filter(|_| search.is_none() || quorum_at.elapsed() > RESTORE_AFTER)
                && let Some(restart) = self.restore_if_final(survey).await
            {
                return restart;
            }
            let pause = (quorum_at.elapsed() / CENSUS_BACKOFF).min(RETRY_DELAY);
            match (census, &survey) {
                (Some(_), Err(error)) => self.set_obstacle(format!("cannot read the backups: {error}")),
                (Some(census), Ok(_)) if attempts.1.is_none_or(|at| at.elapsed() > pause) => {
                    if let Some(restart) = self.take_census(census, found, &mut attempts).await {
                        return restart;
                    }
                }
                _ => {}
            }
        }
    }

    async fn look_with_quorum(&self, search: &Search, rival: Option<Sighting>) {
        let own = self.own_claims().await;
        // An operator may have named another place, which only the later group's backups say.
        let claims = if own.is_ok() { own.clone() } else { self.surveyed_claims().await }.ok().flatten();
        let mut error = own.err();
        if !self.is_replaced(search, claims.as_ref(), rival).await
            && let Some(claims) = &claims
        {
            error = self.overrule(search, claims).await.err().map(|error| error.to_string()).or(error);
        }
        *self.claims_error.lock() = error;
        self.opener.close().await;
    }

    /// Records the successor of this node's group, if the claims show one. A later `rival` is one unless they show why not.
    async fn is_replaced(&self, search: &Search, claims: Option<&Claims>, rival: Option<Sighting>) -> bool {
        let (me, age) = (Claimant::of(search.membership()), search.metadata.read(Facts::of).age());
        let verdict = match claims {
            Some(claims) => claims.successor(&me, Some(age)).await.ok().map(|it| (it, claims.newest.claim.as_ref())),
            None => None,
        };
        let (claimant, newest) = verdict.unwrap_or_default();
        let is_explained = |rival: &Sighting| {
            newest
                .is_some_and(|it| it.claimant.authority == rival.authority || it.overrules() == Some(&rival.authority))
        };
        let rival = rival.filter(|rival| rival.supersedes(&search.me()) && !is_explained(rival));
        claimant.or(rival.map(|rival| rival.node)).inspect(|node| search.set_successor(*node)).is_some()
    }

    async fn take_census(&self, census: &Census, survey: Option<&Survey>, attempts: &mut Attempts) -> Option<Restart> {
        let has_state = match survey {
            Some(survey) if survey.is_final() => self.has_outlived(survey),
            _ => self.search().is_some() || survey.is_some(),
        };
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

    /// Whether this member's replica is later than the newest backup. The place of a final one was then rolled back.
    fn has_outlived(&self, survey: &Survey) -> bool {
        let replica = self.search().map(|search| search.metadata.read(Facts::of).age());
        survey.facts().is_some_and(|facts| replica > Some(facts.age()))
    }

    async fn restore_if_final(&self, survey: &Survey) -> Option<Restart> {
        let (backup, facts, claims) = (survey.backup.as_ref()?, survey.facts()?, survey.claims.as_ref().ok()?);
        let has_just_failed = self.failure.lock().as_ref().is_some_and(|(at, _)| at.elapsed() < RETRY_DELAY);
        if !survey.is_final() || has_just_failed || self.has_outlived(survey) || self.check_token(facts).is_err() {
            return None;
        }
        match self.restore_final(backup, claims).await {
            Ok(()) => Some(Restart("the final backup is restored, and the cluster must now be claimed".into())),
            Err(error) => {
                tracing::error!(error = format!("{error:#}"), "cannot restore the final backup; retrying");
                *self.failure.lock() = Some((Instant::now(), format!("{error:#}")));
                None
            }
        }
    }

    async fn restore_final(&self, backup: &Found, claims: &Claims) -> anyhow::Result<()> {
        tracing::info!(from = backup.place.address, "restoring the cluster's final backup");
        let origin = self.download(backup).await?;
        self.check_stopped(&origin).await?;
        self.stage(&origin, Basis::FinalBackup(origin.facts.age()), Some((claims, false))).await.map(drop)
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
