//! Raft membership changes and leadership transfer. `forebay_meta::voters` chooses the changes that are applied here.
//!
//! The leader makes one change at a time. It tries to transfer leadership before it removes itself from the voters.

use std::{
    collections::BTreeSet,
    sync::Arc,
    time::{Duration, Instant},
};

use forebay_meta::{
    raft::{Group, Peer, Status},
    state::{NodeId, State},
    voters::{self, GroupView, Step, VoterPolicy},
};

use super::{LEAVE_TIMEOUT, VOTER_CHECK_INTERVAL, leader::Leader};

/// Timeout of one Raft membership change. A new node may first have to catch up on the whole log.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);
/// How long future voters may take to acknowledge the end of the log.
const ACKNOWLEDGEMENT_TIMEOUT: Duration = Duration::from_secs(1);

/// The group as any member knows it, without the leader's knowledge of silent nodes.
pub(super) fn group_view(status: &Status) -> GroupView {
    let last = status.last.unwrap_or(0);
    let lag = status.matched.iter().filter_map(|(id, matched)| Some((NodeId(*id), last.saturating_sub((*matched)?))));
    GroupView {
        voters: status.voters.iter().copied().map(NodeId).collect(),
        is_changing: status.settled_voters != status.voters,
        learners: status.members.keys().filter(|id| !status.voters.contains(id)).copied().map(NodeId).collect(),
        lag: lag.collect(),
        ..GroupView::default()
    }
}

impl Leader {
    /// While this node is the leader, reconciles the Raft membership. A separate task, so that it never delays lease
    /// renewals.
    pub(super) async fn run_voter_loop(self: Arc<Self>) {
        loop {
            tokio::time::sleep(VOTER_CHECK_INTERVAL).await;
            let Some(leader_since) = *self.leader_since.lock() else { continue };
            if tokio::time::timeout(STEP_TIMEOUT, self.reconcile_voters(leader_since)).await.is_err() {
                tracing::warn!("Raft membership change timed out; retrying");
            }
        }
    }

    /// Makes one Raft membership change or, if none is needed, cleans up orphaned clients and failed nodes.
    async fn reconcile_voters(&self, leader_since: Instant) {
        let status = self.metadata.group().status();
        let mut group = group_view(&status);
        {
            let last_seen = self.last_seen.lock();
            let since = |id: u64| last_seen.get(&NodeId(id)).copied().unwrap_or(leader_since).elapsed();
            let others = status.members.keys().filter(|id| NodeId(**id) != self.me);
            group.silent_ms = others.map(|id| (NodeId(*id), since(*id).as_millis() as u64)).collect();
        }
        let policy = VoterPolicy { voters: self.voters, ..VoterPolicy::default() };
        let next_step = || self.metadata.read(|state| voters::next_step(&state.nodes, &group, self.me, policy));
        let Some(step) = next_step() else {
            if !group.voters.contains(&self.me) {
                step_down(self.metadata.group(), &[&|_, _| true]).await;
            }
            self.start_orphan_expiry().await;
            return self.remove_next_expired_node(&group).await;
        };
        let result = match &step {
            Step::AddLearner(_) => {
                let peers: Vec<Peer> = self.metadata.read(|state| {
                    let newcomers = voters::newcomers(&state.nodes, &group);
                    newcomers.map(|(id, node)| Peer { id: id.0, address: node.description.control.clone() }).collect()
                });
                self.metadata.group().add_learners(peers).await
            }
            Step::SetVoters(voters) => {
                let are_ready = self.have_acknowledged(voters, &status).await;
                // A transfer to a voter that has just died would cost an election.
                let may_lead = |id, matched| voters.contains(&id) && matched >= status.last;
                if !voters.contains(&self.me) && step_down(self.metadata.group(), &[&may_lead]).await {
                    return;
                }
                // A chosen node may have begun to drain during the wait.
                if !are_ready || next_step().as_ref() != Some(&step) {
                    return;
                }
                self.metadata.group().change_voters(voters.iter().map(|id| id.0).collect(), true).await
            }
            Step::RemoveLearner(node) => self.metadata.group().remove_learners([node.0].into()).await,
        };
        match result {
            Ok(()) => tracing::info!(?step, "Raft membership changed"),
            Err(error) => tracing::debug!(?step, %error, "Raft membership change failed; retrying"),
        }
    }

    /// Whether a majority of `voters`, and all new ones, store the log up to its end in `before`. A change to voters
    /// that have just died could never be committed or withdrawn.
    async fn have_acknowledged(&self, voters: &BTreeSet<NodeId>, before: &Status) -> bool {
        let acknowledged = self.metadata.group().until(|Status { matched, .. }| {
            let lags = |id: &&NodeId| **id != self.me && matched.get(&id.0).is_none_or(|at| *at < before.last);
            let lagging: Vec<_> = voters.iter().filter(lags).collect();
            2 * lagging.len() < voters.len() && lagging.iter().all(|id| before.voters.contains(&id.0))
        });
        tokio::time::timeout(ACKNOWLEDGEMENT_TIMEOUT, acknowledged).await.is_ok()
    }
}

/// Whether a voter that has the log up to this index may become the leader.
type MayLead<'a> = &'a (dyn Fn(NodeId, Option<u64>) -> bool + Sync);

/// Like [`transfer_leadership`], for a healthy leader, which first completes the proposals in progress. It tries the
/// `choices` in their order.
pub(super) async fn step_down(group: &Group<State>, choices: &[MayLead<'_>]) -> bool {
    let status = group.status();
    if choices.iter().all(|may_lead| successor(&status, *may_lead).is_none()) {
        return false;
    }
    let _paused = group.pause_proposals().await;
    for may_lead in choices {
        if transfer_leadership(group, *may_lead).await {
            return true;
        }
    }
    false
}

/// The most up-to-date voter that may lead, if this node is the leader.
fn successor(status: &Status, may_lead: MayLead<'_>) -> Option<u64> {
    let others =
        status.matched.iter().filter(|(id, _)| status.leads && **id != status.id && status.voters.contains(id));
    let candidates = others.filter(|(id, matched)| may_lead(NodeId(**id), **matched));
    candidates.max_by_key(|(_, matched)| **matched).map(|(id, _)| *id)
}

/// Transfers leadership to the [`successor`]. This spares the others an election timeout. Returns whether leadership was
/// transferred.
pub(super) async fn transfer_leadership(group: &Group<State>, may_lead: MayLead<'_>) -> bool {
    let Some(next) = successor(&group.status(), may_lead) else { return false };
    let transfer = async {
        if let Err(error) = group.transfer_leadership(next).await {
            tracing::info!(%error, "leadership transfer failed");
            return false;
        }
        group.until(|status| !status.leads).await;
        tracing::info!(to = next, "leadership transferred");
        true
    };
    tokio::time::timeout(LEAVE_TIMEOUT, transfer).await.unwrap_or_else(|_| {
        tracing::info!("leadership transfer timed out");
        false
    })
}
