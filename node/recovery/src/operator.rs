//! `forebay recover`: continues the cluster from its most recent state, on the operator's word.

use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use forebay_cluster::join::{Search, Sighting};
use forebay_meta::state::NodeId;

use super::{Recovery, Request, Restart};
use crate::backup::data_dir;

/// Longer than a round of a joining node.
const ALONE_FOR: Duration = Duration::from_secs(20);
/// Lets the reply reach the operator before the process restarts.
const REPLY_TIME: Duration = Duration::from_millis(300);

impl Recovery {
    pub(super) async fn answer(&self, Request { is_confirmed, reply }: Request) -> Option<Restart> {
        // The operator has given up waiting, so the attestation may be out of date.
        if reply.is_closed() {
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
                let is_alone = self.alone_at.lock().is_some_and(|at| at.elapsed() < ALONE_FOR);
                ensure!(
                    is_alone,
                    "this node is a new one, and the cluster may run: see `forebay status`, and run this command on a member"
                );
                "all nodes of the old cluster".to_owned()
            }
        };
        let survey = self.survey().await.context("cannot read the backups, beside which the cluster is claimed")?;
        let origin = self.newest_state(survey.as_ref()).await?;
        let from = &origin.description;
        ensure!(
            is_confirmed,
            "nothing was changed. Make sure that these are stopped and stay so: {absent}. Then repeat the command with \
             --confirm-stopped, to continue from {from}"
        );
        ensure!(search.is_none_or(|search| !search.me().has_quorum), "the cluster has regained its quorum");
        let summary = self.stage(&origin, survey.as_ref()).await?;
        Ok(format!("continuing from {from}: {} exports, {} clients that may reclaim", summary.exports, summary.clients))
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
