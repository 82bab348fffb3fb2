//! `forebay recover`: continues the cluster from its most recent state, on the operator's word, or names another place
//! for the claims of a cluster that runs.

use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use forebay_cluster::join::{Census, Search, Sighting};
use forebay_meta::state::{NodeId, RecoveryRecord};

use super::{CONFIRMATION_DELAY, Recovery, Request, Restart, places::Claims, survey::places_of, upkeep::commit};
use crate::backup::{data_dir, facts::Facts, generations::Basis};

/// Lets the reply reach the operator before the process restarts.
const REPLY_TIME: Duration = Duration::from_millis(300);

impl Recovery {
    pub(super) async fn answer(&self, Request { is_confirmed, reply }: Request) -> Option<Restart> {
        if let Some(search) = self.search().filter(|search| search.me().has_quorum) {
            confirm_or_outwait_quorum(search).await;
        }
        // The operator has given up waiting, so the attestation may be out of date.
        if reply.is_closed() {
            return None;
        }
        if let Some(search) = self.search().filter(|search| search.me().has_quorum)
            && search.metadata.read(Facts::record_of).is_some_and(|record| record.claims.is_some())
            && let Err(error) = self.writable(self.own_claims().await).await
        {
            let result = self.replace_lost_place(search, &error, is_confirmed).await;
            drop(reply.send(result.map_err(|error| format!("{error:#}"))));
            return None;
        }
        let result = self.recover(is_confirmed).await.map_err(|error| format!("{error:#}"));
        drop(data_dir::remove(&self.data.scratch()));
        let is_staged = result.is_ok();
        drop(reply.send(result));
        if !is_staged {
            return None;
        }
        tokio::time::sleep(REPLY_TIME).await;
        Some(Restart("recovering the cluster at the operator's request".into()))
    }

    async fn recover(&self, is_confirmed: bool) -> anyhow::Result<String> {
        let search = self.search();
        let absent = match search {
            Some(search) => check_survivors(search).await?,
            None => {
                ensure!(
                    self.joining.census.get().is_some_and(Census::is_alone),
                    "this node is a new one, and the cluster may run: see `forebay status`, and run this command on a member"
                );
                "all nodes of the old cluster".to_owned()
            }
        };
        let (survey, claims) = match self.survey().await {
            Ok(survey) => (survey.clone(), survey.map(|survey| survey.claims).transpose()),
            Err(error) if search.is_some() => (None, Err(error.to_string())),
            Err(error) => return Err(error).context("cannot read the backups"),
        };
        let origin = self.newest_state(survey.as_ref()).await?;
        self.check_stopped(&origin).await?;
        let (claims, renaming) = match self.writable(claims).await {
            Ok(claims) => (claims, None),
            Err(error) => {
                let other = self.other_place(&origin.cluster, &origin.facts).await.with_context(|| {
                    format!(
                        "cannot use the place for claims ({error}), and no other place can take them. Repair it, or add --backup-to"
                    )
                })?;
                let renaming = format!(
                    ". The place for claims cannot be used ({error}). Repair it first, unless it is lost for good: {} \
                     then replaces it",
                    other.place.address
                );
                (Some(other), Some(renaming))
            }
        };
        let (from, is_renamed) = (&origin.description, renaming.is_some());
        ensure!(
            is_confirmed,
            "nothing was changed. Make sure that these are stopped and stay so: {absent}. Then repeat the command with \
             --confirm-stopped, to continue from {from}{}",
            renaming.unwrap_or_default()
        );
        ensure!(search.is_none_or(|search| !search.me().has_quorum), "the cluster has regained its quorum");
        let summary = self.stage(&origin, Basis::Operator, claims.as_ref().map(|claims| (claims, is_renamed))).await?;
        Ok(format!("continuing from {from}: {} exports, {} clients that may reclaim", summary.exports, summary.clients))
    }

    async fn writable(&self, claims: Result<Option<Claims>, String>) -> Result<Option<Claims>, String> {
        let Some(claims) = claims? else { return Ok(None) };
        claims.writable(&self.opener).await.map(Some)
    }

    /// The claims at the first of the cluster's places that can take one, or else of the configured ones.
    async fn other_place(&self, cluster: &str, facts: &Facts) -> Option<Claims> {
        let places: Vec<_> = places_of(facts).chain(self.configured_places()).collect();
        let read =
            async |place| Claims::read(&self.opener, place, cluster).await.ok()?.writable(&self.opener).await.ok();
        futures_util::future::join_all(places.iter().map(read)).await.into_iter().flatten().next()
    }

    async fn replace_lost_place(&self, search: &Search, error: &str, is_confirmed: bool) -> anyhow::Result<String> {
        ensure!(
            is_confirmed,
            "nothing was changed. The cluster has a quorum, but cannot use its place for claims ({error}). If that place is lost \
             for good, repeat the command with --confirm-stopped to name another"
        );
        let facts = search.metadata.read(Facts::of);
        let other = self.other_place(&search.membership().cluster.to_string(), &facts).await;
        if let Some(claims) = &other {
            self.renew(search, &self.opener, claims, None).await?;
        }
        let claims = other.map(|claims| claims.place);
        let message = claims.as_ref().map_or("the cluster now has no place for claims".to_owned(), |place| {
            format!("claims are now made at {}", place.address)
        });
        let record = RecoveryRecord { claims, ..search.metadata.read(|state| state.exports.recovery.clone()) };
        ensure!(commit(search, record).await, "the cluster has changed meanwhile; repeat the command");
        Ok(message)
    }
}

/// Members report a quorum for some seconds after its loss. Waits until a quorum answers, or until those reports have ended.
async fn confirm_or_outwait_quorum(search: &Search) {
    let deadline = tokio::time::Instant::now() + CONFIRMATION_DELAY;
    if !matches!(tokio::time::timeout_at(deadline, search.metadata.catch_up()).await, Ok(Ok(()))) {
        tokio::time::sleep_until(deadline).await;
    }
}

/// Fails unless this node is the one to recover from. Returns the voters that do not respond, as text.
async fn check_survivors(search: &Search) -> anyhow::Result<String> {
    let (survivors, me) = (search.survivors().await, search.me());
    if let Some(other) = [&me].into_iter().chain(&survivors).find(|node| node.has_quorum) {
        bail!("node {} at {} has a quorum, so there is nothing to recover", other.node, other.control);
    }
    let is_newer = |other: &&Sighting| other.is_more_recent_than(&me);
    if let Some(other) = survivors.iter().filter(is_newer).max_by_key(|other| (other.supersedes(&me), other.applied)) {
        bail!("node {} at {} has a more recent replica: run this command there", other.node, other.control);
    }
    let status = search.metadata.group().status();
    let is_absent = |id: &&u64| **id != me.node && survivors.iter().all(|other| other.node != **id);
    let describe = |id: &u64| {
        let address = search.metadata.read(|state| Some(state.nodes.node(NodeId(*id))?.description.control.clone()));
        format!("node {id} at {}", address.unwrap_or_else(|| "an unknown address".into()))
    };
    let absent: Vec<_> = status.voters.iter().filter(is_absent).map(describe).collect();
    Ok(if absent.is_empty() { "all voters that do not respond".to_owned() } else { absent.join(", ") })
}
