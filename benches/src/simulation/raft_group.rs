//! Counts the leader's Raft messages by replaying the simulated log, at the same pace, on a real in-process group.
//!
//! A real group is needed because openraft uses its own timers and batching. It sends every follower the same messages,
//! so the cost per follower carries over to a large cluster.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use anyhow::{Result, ensure};
use forebay_meta::{
    Command, State,
    raft::{
        Group, NodeId, Options, SnapshotAfter, Timing,
        in_process::{FaultModel, InProcess},
    },
};
use tokio::{task::JoinSet, time::Instant};

use crate::process::Scratch;

const LEADER: NodeId = 1;
/// Group size. All nodes are voters, but learners would receive the same messages.
const NODES: NodeId = 3;
/// Milliseconds of the log to replay.
const REPLAY_MS: u64 = 3_000;

/// Counts the leader's outgoing messages.
#[derive(Default)]
struct MessageCounter(AtomicU64);

impl FaultModel for MessageCounter {
    fn passage(&self, from: NodeId, _to: NodeId) -> Option<Duration> {
        self.0.fetch_add(u64::from(from == LEADER), Ordering::Relaxed);
        Some(Duration::ZERO)
    }
}

/// Returns the requests per second from the leader to one follower while `log` is proposed. Each also has a response.
///
/// # Errors
/// Fails if the group does not start or the leader changes.
pub fn messages(log: &[(u64, Command)]) -> Result<f64> {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    runtime.block_on(replay(log))
}

async fn replay(log: &[(u64, Command)]) -> Result<f64> {
    let dir = Scratch::new(&std::env::temp_dir())?;
    let counter = Arc::new(MessageCounter::default());
    let network = InProcess::new(counter.clone());
    let mut nodes = Vec::new();
    for id in 1..=NODES {
        let options = Options {
            id,
            directory: dir.path().join(id.to_string()),
            timing: Timing::default(),
            snapshot_after: SnapshotAfter::default(),
            patience: Duration::from_secs(10),
        };
        let node = Group::<State>::start(options, network.from(id)).await?;
        network.connect(id, Arc::new(node.clone()));
        nodes.push(node);
    }
    let leader = &nodes[0];
    leader.initialise((1..=NODES).map(|id| (id, id.to_string())).collect::<BTreeMap<_, _>>()).await?;
    leader.propose(&Command::Tick { now_ms: 0 }).await?;
    if !leader.status().leads {
        transfer_to_first(&nodes).await?;
    }
    let first = log.first().map_or(0, |(at, _)| *at);
    let (started, before) = (Instant::now(), counter.0.load(Ordering::Relaxed));
    let mut proposals = JoinSet::new();
    for (at, command) in log.iter().take_while(|(at, _)| at - first < REPLAY_MS) {
        tokio::time::sleep_until(started + Duration::from_millis(at - first)).await;
        let (leader, command) = (leader.clone(), command.clone());
        proposals.spawn(async move { leader.propose(&command).await });
    }
    while let Some(proposed) = proposals.join_next().await {
        proposed??;
    }
    tokio::time::sleep_until(started + Duration::from_millis(REPLAY_MS)).await;
    let sent = counter.0.load(Ordering::Relaxed) - before;
    let elapsed = started.elapsed().as_secs_f64();
    ensure!(leader.status().leads, "leadership moved to another node");
    for node in &nodes {
        node.shutdown().await;
    }
    Ok(sent as f64 / (NODES - 1) as f64 / elapsed)
}

/// Transfers leadership to the first node. It normally wins the first election, but may lose on a busy machine.
async fn transfer_to_first(nodes: &[Group<State>]) -> Result<()> {
    if let Some(other) = nodes.iter().find(|node| node.status().leads) {
        other.transfer_leadership(LEADER).await?;
    }
    for _ in 0..100 {
        if nodes[0].status().leads {
            return Ok(());
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    anyhow::bail!("the first node did not become leader")
}
