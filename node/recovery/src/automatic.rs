//! Continues the cluster without an operator, once a census of its Auto Scaling group proves that the old Raft group can
//! never commit again (`docs/internals/recovery.md`).

use std::collections::BTreeMap;

use anyhow::{Context as _, bail, ensure};
use forebay_cluster::join::{Answer, Census, Sighting};
use forebay_meta::state::NodeId;

use super::{Recovery, survey::Survey};
use crate::backup::generations::Basis;

/// By the names of the machines.
type Answers = BTreeMap<String, Answer>;

impl Recovery {
    /// Stages the new state, or fails with the reason for waiting. `survey` must be older than this call, and `attempt`
    /// counts the calls from 1.
    pub(super) async fn recover_by_census(
        &self,
        census: &Census,
        survey: Option<&Survey>,
        attempt: usize,
    ) -> anyhow::Result<()> {
        let unreadable = |error: &String| anyhow::anyhow!("cannot read the claims: {error}");
        let claims = survey.map(|survey| survey.claims.as_ref().map_err(unreadable)).transpose()?;
        // This first look spares AWS the calls of all nodes but a few.
        let seeds = census.seeds.names().await.map_err(anyhow::Error::msg)?;
        let turn = turn(&census.me(), &census.ask(&seeds).await)?;
        ensure!(attempt.is_multiple_of(turn + 1), "another node comes first");

        let origin = self.newest_state(survey).await?;
        self.check_token(&origin.facts)?;
        ensure!(!origin.machines.is_empty(), "the state is from before release 0.2.0, and names no machines");
        let name = |(node, name): (&NodeId, &Option<String>)| {
            name.clone().with_context(|| format!("node {} is not an instance of the group", node.0))
        };
        let former = origin.machines.iter().map(name).collect::<anyhow::Result<Vec<_>>>()?;
        let running = census.seeds.not_terminated(&former).await.map_err(anyhow::Error::msg)?;
        let collect = async || (census.me(), census.ask(&running).await);
        let (me, others) = collect().await;
        if let Some((name, _)) = others.iter().find(|(_, answer)| **answer == Answer::Unknown) {
            bail!("{name} does not answer, and AWS does not report it as terminated; terminate it if it is broken");
        }
        self::turn(&me, &others)?;
        if let Some(voter) =
            sighting(&me).and_then(|me| me.voters.iter().find(|id| !origin.machines.contains_key(&NodeId(**id))))
        {
            bail!("the instance of node {voter} is not known");
        }

        // Of two nodes that get this far, the later one sees that the other has. Equal answers form a snapshot.
        let recovering = Recovering::begin(census);
        ensure!(collect().await == (me, others), "the nodes' answers have changed");
        tracing::warn!(from = origin.description, "the quorum's instances are terminated; recovering the cluster");
        self.stage(&origin, Basis::Census, claims.map(|claims| (claims, false))).await?;
        std::mem::forget(recovering);
        Ok(())
    }
}

/// Keeps other nodes from recovering until it is dropped.
struct Recovering<'a>(&'a Census);

impl<'a> Recovering<'a> {
    fn begin(census: &'a Census) -> Self {
        census.set_recovering(true);
        Self(census)
    }
}

impl Drop for Recovering<'_> {
    fn drop(&mut self) {
        self.0.set_recovering(false);
    }
}

/// The number of nodes that are as fit to recover as this one, and come before it. Fails if the nodes that have answered
/// could form a quorum, or if another one has a more recent state.
fn turn(me: &Answer, others: &Answers) -> anyhow::Result<usize> {
    let members: Vec<&Sighting> = others.values().chain([me]).filter_map(sighting).collect();
    for member in &members {
        let has_answered = |id: &&u64| members.iter().any(|it| it.node == **id && it.authority == member.authority);
        let is_possible = 2 * member.voters.iter().filter(has_answered).count() > member.voters.len();
        ensure!(!member.has_quorum && !is_possible, "a majority of the voters runs");
    }
    let Answer::Member(mine) = me else {
        let Answer::New(mine) = me else { bail!("this node is starting") };
        ensure!(members.is_empty(), "a member has survived");
        return Ok(others.values().filter(|other| matches!(other, Answer::New(id) if id < mine)).count());
    };
    if let Some(other) = members.iter().find(|other| other.cluster != mine.cluster) {
        bail!("the node at {} belongs to another cluster", other.control);
    }
    if let Some(other) = members.iter().find(|other| other.is_more_recent_than(mine)) {
        bail!("node {} has a more recent replica", other.node);
    }
    Ok(members.iter().filter(|other| other.node < mine.node && !mine.is_more_recent_than(other)).count())
}

fn sighting(answer: &Answer) -> Option<&Sighting> {
    if let Answer::Member(sighting) = answer { Some(sighting) } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(node: u64, applied: u64, voters: &[u64]) -> Answer {
        let authority = (node / 1_000).to_string();
        let sighting = serde_json::json!({
            "cluster": ([0; 16]), "authority": authority, "node": node, "control": "", "applied": applied,
            "has_quorum": false, "voters": voters,
        });
        Answer::Member(serde_json::from_value(sighting).unwrap())
    }

    /// The turn of each node.
    fn turns(all: &[Answer]) -> Vec<Option<usize>> {
        let others = |me| all.iter().enumerate().filter(move |(at, _)| *at != me);
        let answers = |me| others(me).map(|(at, answer)| (at.to_string(), answer.clone())).collect();
        (0..all.len()).map(|me| turn(&all[me], &answers(me)).ok()).collect()
    }

    #[test]
    fn the_most_recent_state_comes_first() {
        let (old, new) = (&[1, 2, 3], |id| Answer::New([id; 16]));
        let survivors = [member(5, 9, old), member(4, 9, old), member(1, 8, old), new(0)];
        assert_eq!(turns(&survivors), [Some(1), Some(0), None, None]);
        assert_eq!(turns(&[new(7), new(3), Answer::Unknown]), [Some(1), Some(0), None]);
        assert_eq!(turns(&[member(1, 99, old), member(1_004, 2, &[1_001, 1_002, 1_003])]), [None, Some(0)]);
    }

    #[test]
    fn no_node_recovers_while_any_configuration_has_a_majority() {
        assert_eq!(turns(&[member(1, 9, &[1, 2, 3]), member(2, 9, &[1, 2, 3])]), [None; 2]);
        assert_eq!(turns(&[member(4, 9, &[1, 2, 3]), member(1, 8, &[1])]), [None; 2]);
        assert_eq!(turns(&[member(4, 9, &[1, 2, 3]), member(1_005, 0, &[1_005])]), [None; 2]);
        assert_eq!(turns(&[member(1, 9, &[1, 2])]), [Some(0)]);
    }
}
