//! A cluster continues after the loss of any of its machines, and never as two.

use std::process::Output;

use forebay_proto::nfs4::{FileHandle, LockType, Status, open};

use super::restore::{backup_args, failed, forebay, handle, stateid, wait_for_backup};
use crate::{
    common::{ops, retry_status, status},
    farm::{Farm, done},
};

/// Three voters, with backups if wanted. Returns the nodes' arguments too.
pub(super) fn three(has_backups: bool) -> (Farm, Vec<String>) {
    three_with(|farm| if has_backups { backup_args(farm) } else { Vec::new() })
}

pub(super) fn three_with(arguments: impl FnOnce(&Farm) -> Vec<String>) -> (Farm, Vec<String>) {
    let mut farm = Farm::new(3);
    let extra = arguments(&farm);
    std::fs::write(farm.home.path().join("tree/file"), "content").unwrap();
    (0..3).for_each(|node| farm.start_with(node, &extra));
    farm.wait_for_ring();
    farm.wait_for_voters();
    (farm, extra)
}

impl Farm {
    pub(super) fn drain(&mut self, nodes: &[usize]) {
        nodes.iter().for_each(|node| self.nodes[*node].as_ref().unwrap().signal(libc::SIGTERM));
        nodes.iter().for_each(|node| assert!(self.nodes[*node].take().unwrap().terminate().success()));
    }

    fn move_disk(&self, from: usize, to: usize) {
        let path = |node| self.home.path().join(format!("data-{node}"));
        std::fs::rename(path(from), path(to)).unwrap();
    }

    pub(super) fn wait_for_log(&self, node: usize, text: &str) {
        self.wait(text, || self.log(node).contains(text));
    }

    pub(super) fn recover(&self, node: usize, is_confirmed: bool) -> Output {
        let admin = format!("--admin={}", self.admin(node));
        forebay(&["recover", &admin, "--confirm-stopped"][..2 + usize::from(is_confirmed)])
    }

    pub(super) fn ids(&self) -> Vec<u64> {
        self.running().into_iter().map(|node| self.members(node).unwrap().me).collect()
    }
}

/// The client `holder` locks a file, and does not unlock it.
async fn lock(farm: &Farm) -> FileHandle {
    let session = farm.client(0, "holder").await;
    let opened = stateid(&done(&session, ops::at_then("/tree", [ops::open("o", "file", open::ACCESS_BOTH, 0)])).await);
    let file = handle(&session, "/tree/file").await;
    done(&session, vec![ops::putfh(&file), ops::lock(opened, "p", LockType::Write, 0, 10)]).await;
    file
}

/// The holder reclaims its lock with its old filehandle, and a client that came first does not get it.
async fn assert_reclaimed(farm: &Farm, file: &FileHandle) {
    let rival = farm.client(0, "rival").await;
    let opening = || ops::at_then("/tree", [ops::open("r", "file", open::ACCESS_BOTH, 0)]);
    assert_eq!(status(&rival, opening()).await, Status::Grace);
    let holder = farm.reclaiming_client(*farm.running().last().unwrap(), "holder").await;
    let opened = stateid(&done(&holder, vec![ops::putfh(file), ops::reclaim("o", open::ACCESS_BOTH, 0)]).await);
    done(&holder, vec![ops::putfh(file), ops::lock_or_reclaim(opened, "p", LockType::Write, 0, 10, true)]).await;
    done(&holder, vec![ops::reclaim_complete()]).await;
    assert_eq!(retry_status(&rival, opening).await, Status::Ok);
    let opened = stateid(&done(&rival, opening()).await);
    let locking = || vec![ops::putfh(file), ops::lock(opened, "q", LockType::Write, 5, 1)];
    assert_eq!(retry_status(&rival, locking).await, Status::Denied);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fleet_scales_to_zero_and_back_and_the_old_last_node_joins_it() {
    let (mut farm, extra) = three(true);
    let (cluster, file) = (farm.status(0).unwrap().cluster, lock(&farm).await);
    farm.drain(&[0, 1, 2]);
    let last: Vec<_> = (0..3).filter(|node| farm.log(*node).contains("final backup written")).collect();
    assert_eq!(last.len(), 1, "{}", farm.log(0));
    (0..3).for_each(|node| farm.move_disk(node, node + 3));
    (0..3).for_each(|node| farm.start_with(node, &extra));
    farm.wait_for_ring();
    assert_eq!(farm.status(0).unwrap().cluster, cluster);
    assert_reclaimed(&farm, &file).await;

    farm.start_with(last[0] + 3, &extra);
    farm.wait_for_ring();
    assert!(farm.ids().iter().all(|id| *id > 1_000), "{:?}", farm.ids());
}

/// `forebay drain` takes a node that has moved its data and no longer responds for stopped.
#[test]
fn last_node_reports_its_status_until_the_final_backup_is_written() {
    let mut farm = Farm::new(1);
    let extra = backup_args(&farm);
    farm.start_with(0, &extra);
    farm.wait_for_ring();
    wait_for_backup(&farm);
    farm.freeze_source(true);
    let admin = format!("--admin={}", farm.admin(0));
    assert!(forebay(&["drain", "--no-wait", &admin]).status.success());
    farm.wait_for_log(0, "writing the final backup");
    assert_eq!(farm.status(0).map(|status| status.state).as_deref(), Some("draining"));
    let refusal = forebay(&["drain", &admin]);
    assert!(!refusal.status.success() && String::from_utf8_lossy(&refusal.stderr).contains("stopping"), "{refusal:?}");
    farm.freeze_source(false);
    farm.wait_for_log(0, "final backup written");
}

#[test]
fn nodes_that_stopped_one_by_one_or_together_start_again_at_new_addresses() {
    let (mut farm, extra) = three(true);
    let before = farm.ids();
    (0..3).for_each(|node| farm.drain(&[node]));
    (0..3).for_each(|node| farm.change_address(node));
    (0..3).for_each(|node| farm.start_with(node, &extra));
    farm.wait_for_ring();
    farm.wait_for_voters();
    assert_eq!(farm.ids(), before);

    (0..3).for_each(|node| farm.kill(node));
    (0..3).for_each(|node| farm.change_address(node));
    (0..3).for_each(|node| farm.start_with(node, &extra));
    farm.wait_for_ring();
    assert_eq!(farm.ids(), before, "three voters find each other too");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn survivor_recovers_without_backups_and_old_voters_join_it() {
    let (mut farm, _) = three(false);
    let file = lock(&farm).await;
    assert!(failed(&farm.recover(0, true)).contains("has a quorum"));
    (1..3).for_each(|node| farm.kill(node));
    let absent = format!("at {}", farm.control(2));
    let refusal = failed(&farm.recover(0, false));
    assert!(refusal.contains(&absent), "the loss of the quorum is seen at once: {refusal}");
    let output = farm.recover(0, true);
    assert!(output.status.success(), "{output:?}");
    assert_reclaimed(&farm, &file).await;

    // Together these have a quorum of the old group.
    (1..3).for_each(|node| farm.start(node));
    farm.wait_for_ring();
    assert!(farm.ids().iter().all(|id| *id > 1_000), "{:?}", farm.ids());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_nodes_wait_for_the_operator_if_the_backup_is_not_final() {
    let (mut farm, extra) = three(true);
    let file = lock(&farm).await;
    wait_for_backup(&farm);
    for node in 0..3 {
        farm.kill(node);
        farm.move_disk(node, node + 3);
    }
    (0..3).for_each(|node| farm.start_with(node, &extra));
    (0..3).for_each(|node| farm.wait_for_log(node, "run `forebay recover` here"));
    assert!(failed(&farm.recover(1, false)).contains("nothing was changed"));
    let output = farm.recover(1, true);
    assert!(output.status.success(), "{output:?}");
    farm.wait_for_ring();
    assert_reclaimed(&farm, &file).await;

    farm.start_with(3, &extra);
    farm.wait_for_log(3, "the cluster was restored without this node");
    farm.wait_for_ring();
}

#[test]
fn no_cluster_is_bootstrapped_while_a_seed_rejects_the_token() {
    let mut farm = Farm::new(3).with_seeds(4);
    let token = farm.home.path().join("other-token");
    std::fs::write(&token, "a token that was rotated long ago").unwrap();
    farm.start_with(3, &[format!("--token-file={}", token.display())]);
    farm.wait_for_log(3, "waiting for a cluster member");
    (0..3).for_each(|node| farm.start(node));
    (0..3).for_each(|node| farm.wait_for_log(node, "waiting for a seed to accept this node's join token"));
    assert!((0..3).all(|node| farm.status(node).is_none()));
    farm.kill(3);
    farm.wait_for_ring();
}

#[test]
fn backups_that_cannot_be_searched_prevent_a_bootstrap_unless_all_seeds_are_new() {
    let mut farm = Farm::new(2).with_seeds(3);
    let mut extra = backup_args(&farm);
    extra.push(format!("--export=/down=nfs://{}/down,timeout=1", farm.nfs(9)));
    (0..2).for_each(|node| farm.start_with(node, &extra));
    (0..2).for_each(|node| farm.wait_for_log(node, "cannot find out whether the cluster has a backup"));
    assert!((0..2).all(|node| farm.status(node).is_none()));
    farm.start_with(2, &[extra, vec!["--bootstrap-expect=2".into()]].concat());
    farm.wait_for_ring();
}

#[test]
fn misspelt_export_does_not_prevent_a_bootstrap_if_another_has_no_backups() {
    let mut farm = Farm::new(2).with_seeds(3);
    let extra = [backup_args(&farm), vec![format!("--export=/missing={}", farm.source_url("/missing"))]].concat();
    (0..2).for_each(|node| farm.start_with(node, &extra));
    farm.wait_for_ring();
}

#[test]
fn members_restore_the_final_backup_if_the_last_node_is_lost() {
    let (mut farm, extra) = three(true);
    let cluster = farm.status(0).unwrap().cluster;
    (0..3).for_each(|node| farm.drain(&[node]));
    (0..2).for_each(|node| farm.start_with(node, &extra));
    farm.wait_for_ring();
    assert_eq!(farm.status(0).unwrap().cluster, cluster);
}

#[test]
fn second_recovery_from_one_backup_reuses_no_numbers() {
    let mut farm = Farm::new(1);
    let extra = backup_args(&farm);
    farm.start_with(0, &extra);
    farm.wait_for_ring();
    let backup = wait_for_backup(&farm);
    let content = std::fs::read(&backup).unwrap();
    let recovered = [1, 2].map(|times| {
        farm.kill(0);
        farm.wipe(0);
        // The recovered cluster is lost before its first backup.
        let files = std::fs::read_dir(backup.parent().unwrap()).unwrap().map(|entry| entry.unwrap().path());
        files.filter(|path| path.is_file()).for_each(|path| std::fs::remove_file(path).unwrap());
        std::fs::write(&backup, &content).unwrap();
        farm.start_with(0, &extra);
        farm.wait("a recovery", || farm.recover(0, true).status.success());
        let status = farm.status(0).unwrap();
        assert_eq!(status.epoch >> 16, times, "boot epochs");
        status.members.unwrap().me
    });
    assert_eq!(recovered, [1_001, 2_001]);
}
