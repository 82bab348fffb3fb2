//! Handles Raft RPCs from other nodes.
//!
//! A snapshot that no valid leader could have produced is rejected here, because it would make openraft panic. A
//! request is forwarded at most once: a node that receives one and is not the leader reports that to the sender.

use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use openraft::{async_runtime::watch::WatchReceiver, raft::TransferLeaderRequest, type_config::alias::SnapshotOf};
use tokio::sync::mpsc;

use super::{
    append_response::Span,
    core::Core,
    group::Group,
    network::{Endpoint, Rpc, RpcReply},
    snapshot_files::SnapshotFiles,
    types::{Types, Vote},
};

/// Timeout for a forwarded request, about as long as the sender's own timeout.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(10);

#[async_trait]
impl<C: Core> Endpoint for Group<C> {
    async fn answer(&self, message: Rpc) -> Result<RpcReply, String> {
        let raft = &self.inner.raft;
        Ok(match message {
            Rpc::Append(rpc) => {
                let span = Span::of(&rpc);
                RpcReply::Append(span.response(raft.append_entries(rpc).await.map_err(stopped)?))
            }
            Rpc::Vote(mut rpc) => {
                // A transfer comes from the leader of the term before the candidate's, and overrides only its lease.
                let own = raft.metrics().borrow_watched().vote;
                let is_next_term = own.leader_id.term.checked_add(1) == Some(rpc.vote.leader_id.term);
                rpc.leadership_transfer_from = rpc.leadership_transfer_from.and(is_next_term.then_some(own));
                RpcReply::Vote(raft.vote(rpc).await.map_err(stopped)?)
            }
            Rpc::PreVote(rpc) => RpcReply::PreVote(raft.pre_vote(rpc).await.map_err(stopped)?),
            Rpc::Transfer { from, to, last } => {
                let request = TransferLeaderRequest::new(from, to, last);
                RpcReply::Transfer(raft.handle_transfer_leader(request).await.map_err(stopped)?)
            }
            Rpc::Forward(request) => RpcReply::Forward(self.inner.execute_locally(request, FORWARD_TIMEOUT).await),
        })
    }

    async fn take_snapshot(&self, vote: Vote, chunks: mpsc::Receiver<Bytes>) -> Result<Vote, String> {
        let snapshot = self.inner.replica.receive(chunks).await.map_err(stopped)?;
        self.validate_snapshot(&vote, &snapshot)?;
        let snapshot = SnapshotOf::<Types, SnapshotFiles> { meta: snapshot.meta(), snapshot };
        Ok(self.inner.raft.install_full_snapshot(vote, snapshot).await.map_err(stopped)?.vote)
    }
}

impl<C: Core> Group<C> {
    /// Checks that a leader with `vote` could have produced the snapshot, given this node's committed log.
    fn validate_snapshot(&self, vote: &Vote, snapshot: &SnapshotFiles) -> Result<(), String> {
        let Some(last) = snapshot.meta().last_log_id else { return Err("the snapshot has no last log ID".into()) };
        if last.leader_id > vote.leader_id {
            return Err(format!("the snapshot ends at {last}, which is newer than the sender's vote {vote}"));
        }
        let metrics = self.inner.raft.metrics();
        let committed = metrics.borrow_watched().local_committed;
        match committed {
            Some(committed) if last > committed && last.index <= committed.index => {
                Err(format!("the snapshot ends at {last}, which conflicts with committed entry {committed}"))
            }
            _ => Ok(()),
        }
    }
}

fn stopped(error: impl std::fmt::Display) -> String {
    error.to_string()
}
