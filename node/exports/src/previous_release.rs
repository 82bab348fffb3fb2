//! Ends the write delegations that nodes of release 0.3.0 grant, before this node serves. It would not recall them for
//! its readers.

use std::time::{Duration, Instant};

use anyhow::Context as _;
use bytes::Bytes;
use forebay_cluster::{control::Topic, membership::Cluster, peer_set::PeerSet};
use forebay_coherence::coherence::Coherence;
use forebay_config::current_option;
use forebay_meta::{Command, state::NodeId};
use forebay_server::server::inspection::{StateKind, StateReport};
use futures_util::future::join_all;

use crate::Exports;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);
/// The admin query for a node's opens, locks and delegations, and the most rows that it returns.
const STATE_QUERY: Bytes = Bytes::from_static(br#"{"state":{"file":null,"with_opens":true}}"#);
const STATE_ROWS_MAX: usize = 10_000;
/// A holder has returned or lost a recalled delegation within this many leases.
const RECALL_LEASES: u32 = 2;

impl Exports {
    /// Replaces `delegations=on` in the export table, upon which those nodes recall their write delegations, and waits
    /// until the holders have flushed.
    ///
    /// # Errors
    /// The metadata store is unavailable.
    pub async fn withdraw_write_delegations(&self, cluster: &Cluster, coherence: &Coherence) -> anyhow::Result<()> {
        let mut rows: Vec<_> = self
            .metadata
            .read(|state| state.exports.iter().map(|(name, record)| (name.to_owned(), record.clone())).collect());
        rows.retain(|(_, record)| record.options.iter().any(|it| it == "delegations=on" || it == "delegations=read"));
        if rows.is_empty() {
            return Ok(());
        }
        let mut last_changed = None;
        for (name, record) in &mut rows {
            if record.options.iter().any(|option| option == "delegations=on") {
                record.options = record.options.iter().filter_map(|option| current_option(option)).collect();
                tracing::info!(export = name, "write delegations are withdrawn; storing delegations=read");
                let command = Command::PutExport { name: name.clone(), record: record.clone() };
                self.metadata.propose(command).await.context("cannot replace delegations=on in the export table")?;
                last_changed = Some((name, record));
            }
        }
        if let Some((name, record)) = last_changed {
            self.refresh();
            self.applied(name, Some(record)).await;
        }
        let peers: Vec<_> = self.metadata.read(|state| state.nodes.iter().map(|(node, _)| node).collect());
        join_all(
            peers.into_iter().filter(|node| *node != self.me).map(|node| self.await_recalls(cluster, coherence, node)),
        )
        .await;
        Ok(())
    }

    async fn await_recalls(&self, cluster: &Cluster, coherence: &Coherence, node: NodeId) {
        let is_active =
            || self.metadata.read(|state| state.nodes.node(node).is_some_and(|it| PeerSet::Active.includes(it.state)));
        if !is_active() || !coherence.has_seen_write_delegations(node).await {
            return;
        }
        tracing::info!(node = node.0, "waiting for the clients of a node of 0.3.0 to return their write delegations");
        let deadline = Instant::now() + Duration::from_millis(self.server.lease_ms()) * RECALL_LEASES;
        while is_active() {
            let response = cluster.control.call(node, Topic::Administration, STATE_QUERY, QUERY_TIMEOUT).await;
            let rows: Option<Vec<StateReport>> = response.ok().and_then(|json| serde_json::from_slice(&json).ok());
            let has_writer = rows.iter().flatten().any(|row| row.kind == StateKind::Delegation && row.is_write);
            let is_whole = rows.is_some_and(|rows| rows.len() < STATE_ROWS_MAX);
            if !has_writer && (is_whole || Instant::now() >= deadline) {
                return;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
