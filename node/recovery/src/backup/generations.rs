//! The claims that decide which Raft group continues a cluster (decision 48).
//!
//! They are symbolic links in the subdirectory `generations` of the backups. `CLUSTER.N` names the claimant of
//! generation N, and `CLUSTER.N.final` that generation's final backup. Generation 0 needs no claim. Claims have no gaps
//! and are never removed, so the newest is found without a listing.

use std::io;

use forebay_cluster::join::Membership;
use forebay_meta::state::BackupPlace;
use serde::{Deserialize, Serialize};

use super::{
    facts::Age,
    folder::{Folder, found},
};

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
}

/// How a claim was made.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Basis {
    Operator,
    Census,
    /// By restoring a final backup of this age.
    FinalBackup(Age),
    /// By a Raft group that exists already: its last node, or its leader.
    Replica,
}

/// What a claim says since cluster version 4.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Note {
    pub(crate) basis: Basis,
    /// The claimant's control address.
    pub(crate) control: Option<String>,
    /// The CA of a group whose claim this one overrules.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) overrules: Option<String>,
    /// The place at which all further claims are made.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) forwards_to: Option<BackupPlace>,
}

impl Note {
    pub(crate) fn new(basis: Basis, control: Option<String>) -> Self {
        Self { basis, control, overrules: None, forwards_to: None }
    }
}

/// The content of a claim's link.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Entry {
    pub(crate) claimant: Claimant,
    pub(crate) note: Option<Note>,
}

impl Entry {
    fn encode(&self) -> io::Result<String> {
        let note = self.note.as_ref().map(serde_json::to_string).transpose()?.map(|note| format!(" {note}"));
        Ok(format!("node-{}-of-{}{}", self.claimant.node, self.claimant.authority, note.unwrap_or_default()))
    }

    fn decode(text: &str) -> Option<Self> {
        let (claimant, note) = text.split_once(' ').map_or((text, None), |(claimant, note)| (claimant, Some(note)));
        let (node, authority) = claimant.strip_prefix("node-")?.split_once("-of-")?;
        let claimant = Claimant { node: node.parse().ok()?, authority: authority.to_owned() };
        Some(Self { claimant, note: note.map(serde_json::from_str).transpose().ok()? })
    }

    pub(crate) fn overrules(&self) -> Option<&str> {
        self.note.as_ref()?.overrules.as_deref()
    }

    /// Whether `me` must give way to this claim. `None`: it comes from a final backup that the replica has outlived, or
    /// may have, so the claim before it decides.
    fn binds(&self, me: &Claimant, replica: Option<Age>) -> Option<bool> {
        match self.note.as_ref().map(|note| note.basis) {
            _ if self.overrules() == Some(&me.authority) => Some(true),
            _ if !self.claimant.supersedes(me) => Some(false),
            Some(Basis::FinalBackup(backup)) if replica.is_none_or(|replica| replica > backup) => None,
            _ => Some(true),
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Generation {
    pub(crate) number: u64,
    pub(crate) claim: Option<Entry>,
    /// The file name of the final backup, if the generation has ended.
    pub(crate) final_backup: Option<String>,
}

impl Generation {
    pub(crate) fn claimant(&self) -> Option<&Claimant> {
        self.claim.as_ref().map(|claim| &claim.claimant)
    }

    pub(crate) fn note(&self) -> Option<&Note> {
        self.claim.as_ref()?.note.as_ref()
    }

    /// The next claim of a group that exists already, and that this generation does not bind.
    pub(crate) fn continued_by(&self, me: Claimant, note: Note) -> Entry {
        let other = |claim: &Entry| match &claim.claimant.authority {
            own if *own == me.authority => claim.overrules().map(str::to_owned),
            other => Some(other.clone()),
        };
        let overrules = self.claim.as_ref().and_then(other);
        Entry { claimant: me, note: Some(Note { overrules, ..note }) }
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
        let claim = claim.map(|content| self.decode(number, &content)).transpose()?;
        let mark = found(folder.read_link(&format!("{}.{number}.final", self.cluster)).await)?;
        Ok(Generation { number, claim, final_backup: mark.map(|path| path.trim_start_matches("../").to_owned()) })
    }

    fn decode(self, number: u64, content: &str) -> io::Result<Entry> {
        let invalid = || io::Error::other(format!("{DIRECTORY}/{}.{number} is not a claim", self.cluster));
        Entry::decode(content).ok_or_else(invalid)
    }

    pub(crate) async fn entry(self, number: u64) -> io::Result<Option<Entry>> {
        let name = format!("{}.{number}", self.cluster);
        let content = found(async { self.backups.child(DIRECTORY, false).await?.read_link(&name).await }.await)?;
        content.map(|content| self.decode(number, &content)).transpose()
    }

    /// The node to whose group `me` must give way. `replica` is the age of its replica, if that is open.
    pub(crate) async fn successor(
        self,
        newest: &Generation,
        me: &Claimant,
        replica: Option<Age>,
    ) -> io::Result<Option<u64>> {
        let (mut number, mut claim) = (newest.number, newest.claim.clone());
        while let Some(entry) = claim {
            if let Some(is_binding) = entry.binds(me, replica) {
                return Ok(newest.claimant().filter(|_| is_binding).map(|claimant| claimant.node));
            }
            number -= 1;
            claim = self.entry(number).await?;
        }
        Ok(None)
    }

    /// Whether generation `number`, which must follow an existing one, now has this claim. May be repeated.
    pub(crate) async fn claim(self, number: u64, entry: &Entry) -> io::Result<bool> {
        let (folder, content) = (self.backups.child(DIRECTORY, true).await?, entry.encode()?);
        Ok(folder.link_once(&format!("{}.{number}", self.cluster), &content).await? == content)
    }

    /// Fails if no claim could be written.
    pub(crate) async fn probe(self) -> io::Result<()> {
        let (folder, name) = (self.backups.child(DIRECTORY, true).await?, format!("probe-{}", uuid::Uuid::new_v4()));
        folder.link_once(&name, ".").await?;
        folder.remove(&name).await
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

    fn node(node: u64, authority: &str) -> Claimant {
        Claimant { node, authority: authority.into() }
    }

    #[tokio::test]
    async fn replica_gives_way_to_every_later_claim_but_those_from_a_backup_that_it_has_outlived() {
        use Basis::{Census, FinalBackup, Operator, Replica};
        let table: [(&[_], _, _); 10] = [
            (&[Some(FinalBackup((70_000, 10)))], Some(50), true),
            (&[None], Some(50), true),
            (&[Some(Operator)], None, true),
            (&[Some(Census)], Some(50), true),
            (&[Some(FinalBackup((1, 50)))], Some(50), true),
            (&[Some(FinalBackup((1, 49)))], Some(50), false),
            (&[Some(FinalBackup((1, 50)))], None, false),
            (&[Some(FinalBackup((1, 10))), Some(FinalBackup((1, 20)))], Some(50), false),
            (&[Some(Operator), Some(FinalBackup((1, 20)))], Some(50), true),
            (&[Some(Replica), Some(FinalBackup((1, 20)))], Some(50), true),
        ];
        for (claims, replica_ms, expected) in table {
            let home = tempfile::tempdir().unwrap();
            let backups = Folder::Local(home.path().to_owned());
            let generations = Generations { backups: &backups, cluster: "farm" };
            for (number, basis) in (1..).zip(claims) {
                let note = basis.map(|basis| Note::new(basis, Some("[fd00::1]:2051".into())));
                let entry = Entry { claimant: node(1_000 * number, &number.to_string()), note };
                assert!(generations.claim(number, &entry).await.unwrap());
            }
            let (me, newest) = (node(2, "mine"), generations.newest().await.unwrap());
            let successor = generations.successor(&newest, &me, replica_ms.map(|ms| (1, ms))).await.unwrap();
            assert_eq!(successor.is_some(), expected, "{claims:?} {replica_ms:?}");
            if expected {
                continue;
            }
            // The group that has outlived the backup overrules the claim, also after a further one of its own.
            let restorer = newest.claimant().unwrap();
            for _ in 0..2 {
                let before = generations.newest().await.unwrap();
                let entry = before.continued_by(me.clone(), Note::new(Replica, None));
                assert!(generations.claim(before.number + 1, &entry).await.unwrap());
                let after = generations.newest().await.unwrap();
                assert_eq!(generations.successor(&after, restorer, None).await.unwrap(), Some(2));
                assert_eq!(generations.successor(&after, &node(1, "mine"), None).await.unwrap(), None);
            }
        }
    }

    #[tokio::test]
    async fn each_generation_has_one_claimant_who_may_repeat_the_claim() {
        let home = tempfile::tempdir().unwrap();
        let backups = Folder::Local(home.path().to_owned());
        let generations = Generations { backups: &backups, cluster: "farm" };
        assert_eq!(generations.newest().await.unwrap(), Generation::default());
        for number in 1..20 {
            let rivals = ["a", "b", "c"].map(|it| Entry { claimant: node(1_000 * number, it), note: None });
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
            let open = Generation { number, claim: winners.first().cloned(), final_backup: None };
            assert_eq!(generations.newest().await.unwrap(), open);
            let is_bound = |rival: &&Entry| winners[0].binds(&rival.claimant, None) == Some(true);
            assert_eq!(rivals.iter().filter(is_bound).count(), 2);
            generations.mark_final(number, "backup").await.unwrap();
            assert_eq!(generations.newest().await.unwrap().final_backup.unwrap(), "backup");
        }
        assert_eq!(Generations { cluster: "other", ..generations }.newest().await.unwrap().number, 0);
    }
}
