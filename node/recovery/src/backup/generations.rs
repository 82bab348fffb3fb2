//! The claims that decide which Raft group continues a cluster (decision 48).
//!
//! They are symbolic links in the subdirectory `generations` of the backups. `CLUSTER.N` names the claimant of
//! generation N, and `CLUSTER.N.final` that generation's final backup. Generation 0 needs no claim. Claims have no gaps
//! and are never removed, so the newest is found without a listing.

use std::io;

use forebay_cluster::join::Membership;
use serde::{Deserialize, Serialize};

use super::folder::{Folder, found};

const DIRECTORY: &str = "generations";

/// A node, with the CA that identifies its Raft group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Claimant {
    pub(crate) node: u64,
    pub(crate) authority: String,
}

impl Claimant {
    pub(crate) fn of(membership: &Membership) -> Self {
        Self { node: membership.node, authority: membership.authority_digest() }
    }

    /// Whether this node's group has replaced that of `other`. A restore skips all earlier node IDs.
    pub(crate) fn supersedes(&self, other: &Self) -> bool {
        self.authority != other.authority && self.node >= other.node
    }

    fn encode(&self) -> String {
        format!("node-{}-of-{}", self.node, self.authority)
    }

    fn decode(text: &str) -> Option<Self> {
        let (node, authority) = text.strip_prefix("node-")?.split_once("-of-")?;
        Some(Self { node: node.parse().ok()?, authority: authority.to_owned() })
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Generation {
    pub(crate) number: u64,
    pub(crate) claimant: Option<Claimant>,
    /// The file name of the final backup, if the generation has ended.
    pub(crate) final_backup: Option<String>,
}

impl Generation {
    pub(crate) fn supersedes(&self, node: &Claimant) -> bool {
        self.claimant.as_ref().is_some_and(|claimant| claimant.supersedes(node))
    }
}

/// The generations of one cluster, beside its backups.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Generations<'a> {
    pub(crate) backups: &'a Folder,
    pub(crate) cluster: &'a str,
}

impl Generations<'_> {
    pub(crate) async fn newest(self) -> io::Result<Generation> {
        let Some(folder) = found(self.backups.child(DIRECTORY, false).await)? else { return Ok(Generation::default()) };
        let (mut number, mut claim, mut step) = (0_u64, None, 1_u64);
        // The step doubles while claims exist, and starts again at the first that does not.
        loop {
            match found(folder.read_link(&format!("{}.{}", self.cluster, number + step)).await)? {
                Some(content) => (number, claim, step) = (number + step, Some(content), (2 * step).min(1 << 16)),
                None if step > 1 => step = 1,
                None => break,
            }
        }
        let invalid = || io::Error::other(format!("{DIRECTORY}/{}.{number} is not a claim", self.cluster));
        let claimant = claim.map(|content| Claimant::decode(&content).ok_or_else(invalid)).transpose()?;
        let mark = found(folder.read_link(&format!("{}.{number}.final", self.cluster)).await)?;
        Ok(Generation { number, claimant, final_backup: mark.map(|path| path.trim_start_matches("../").to_owned()) })
    }

    /// Whether `claimant` has generation `number`, which must follow an existing one. May be repeated.
    pub(crate) async fn claim(self, number: u64, claimant: &Claimant) -> io::Result<bool> {
        let (folder, content) = (self.backups.child(DIRECTORY, true).await?, claimant.encode());
        Ok(folder.link_once(&format!("{}.{number}", self.cluster), &content).await? == content)
    }

    pub(crate) async fn mark_final(self, number: u64, backup: &str) -> io::Result<()> {
        let folder = self.backups.child(DIRECTORY, true).await?;
        folder.link_once(&format!("{}.{number}.final", self.cluster), &format!("../{backup}")).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;

    use super::*;

    #[tokio::test]
    async fn each_generation_has_one_claimant_who_may_repeat_the_claim() {
        let home = tempfile::tempdir().unwrap();
        let backups = Folder::Local(home.path().to_owned());
        let generations = Generations { backups: &backups, cluster: "farm" };
        assert_eq!(generations.newest().await.unwrap(), Generation::default());
        for number in 1..20 {
            let rivals =
                ["a", "b", "c"].map(|authority| Claimant { node: 1_000 * number, authority: authority.into() });
            let race = async || {
                let won = join_all(rivals.iter().map(|rival| generations.claim(number, rival))).await;
                rivals
                    .iter()
                    .zip(won)
                    .filter(|(_, won)| *won.as_ref().unwrap())
                    .map(|it| it.0.clone())
                    .collect::<Vec<_>>()
            };
            let winners = race().await;
            assert_eq!((winners.len(), race().await), (1, winners.clone()));
            let open = Generation { number, claimant: winners.first().cloned(), final_backup: None };
            assert_eq!(generations.newest().await.unwrap(), open);
            assert_eq!(rivals.iter().filter(|rival| open.supersedes(rival)).count(), 2);
            generations.mark_final(number, "backup").await.unwrap();
            assert_eq!(generations.newest().await.unwrap().final_backup.unwrap(), "backup");
        }
        assert_eq!(Generations { cluster: "other", ..generations }.newest().await.unwrap().number, 0);
    }
}
