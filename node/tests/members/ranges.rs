//! Byte-range locks when their holder moves to another node, or upgrades a lock while others unlock.

use std::time::Duration;

use forebay_client::{Session, SessionOptions};
use forebay_proto::nfs4::{LockType, Op, OpReply, Stateid, open, ops::lock::LockReply};

use crate::{
    common::{ops, run, run_retrying},
    farm::{Farm, done},
};

fn three_nodes() -> Farm {
    let mut farm = Farm::new(3);
    (0..3).for_each(|node| farm.start(node));
    farm.wait_for_ring();
    farm.wait_for_voters();
    farm
}

fn opened(replies: &[OpReply]) -> Stateid {
    let opened = replies.iter().find_map(|reply| match reply {
        OpReply::Open(Ok(opened)) => Some(opened.stateid),
        _ => None,
    });
    Stateid { seqid: 0, ..opened.expect("no successful OPEN") }
}

fn locked(replies: &[OpReply]) -> Option<Stateid> {
    match replies.last() {
        Some(OpReply::Lock(LockReply::Ok(stateid))) => Some(Stateid { seqid: 0, ..*stateid }),
        _ => None,
    }
}

const BOTH: u32 = open::ACCESS_READ | open::ACCESS_WRITE;

fn file(op: Op) -> Vec<Op> {
    [ops::at("/tree/file"), vec![op]].concat()
}

async fn open_at(farm: &Farm, node: usize, who: &'static str) -> (forebay_client::Session, Stateid) {
    let session = farm.client(node, who).await;
    let opening = || ops::at_then("/tree", [ops::open(who, "file", BOTH, 0)]);
    let stateid = opened(&run_retrying(&session, opening).await);
    (session, stateid)
}

/// A lock holder restarts and connects to another node. A client of its previous home node then requests the range.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lock_is_released_when_client_restarts_at_another_node() {
    let farm = three_nodes();
    std::fs::write(farm.home.path().join("tree/file"), "content").unwrap();
    let (a, mine) = open_at(&farm, 0, "a").await;
    let (b, theirs) = open_at(&farm, 0, "b").await;
    let lock = |stateid, who: &'static str| move || file(ops::lock(stateid, who, LockType::Write, 0, 10));
    assert!(locked(&run_retrying(&a, lock(mine, "p")).await).is_some());
    let options = SessionOptions { verifier: *b"rebooted", ..SessionOptions::new(farm.nfs(1), "a", 0, 0) };
    let _again = Session::open(&options).await.unwrap();
    let got = tokio::time::timeout(Duration::from_secs(5), run_retrying(&b, lock(theirs, "q"))).await;
    assert!(got.is_ok_and(|replies| locked(&replies).is_some()), "the lock at the previous home node must be released");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn denied_lock_upgrade_preserves_read_lock() {
    upgrade_while_another_unlocks(40).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn denied_lock_upgrade_preserves_read_lock_with_many_rounds() {
    upgrade_while_another_unlocks(150).await;
}

async fn upgrade_while_another_unlocks(rounds: u64) {
    let farm = three_nodes();
    std::fs::write(farm.home.path().join("tree/file"), "content").unwrap();
    let mut broken = Vec::new();
    for node in 0..3 {
        let other = (node + 1) % 3;
        let names = [["x0", "y0", "z0"], ["x1", "y1", "z1"], ["x2", "y2", "z2"]][node];
        let (x, xo) = open_at(&farm, node, names[0]).await;
        let (y, yo) = open_at(&farm, node, names[1]).await;
        let (z, zo) = open_at(&farm, other, names[2]).await;
        let (mut denied, mut granted) = (0, 0);
        for round in 0..rounds {
            let read = |stateid, who: &'static str| move || file(ops::lock(stateid, who, LockType::Read, 0, 10));
            let write = |stateid, who: &'static str| move || file(ops::lock(stateid, who, LockType::Write, 0, 10));
            let xl = locked(&run_retrying(&x, read(xo, "x")).await).expect("x should get a read lock");
            let yl = locked(&run_retrying(&y, read(yo, "y")).await).expect("y should get a read lock");
            let unlock = run(&x, file(ops::locku(xl, 0, 10)));
            let upgrade = async {
                tokio::time::sleep(Duration::from_micros(round % 20 * 50)).await;
                run(&y, write(yo, "y")()).await
            };
            let (_, upgraded) = tokio::join!(unlock, upgrade);
            if locked(&upgraded).is_some() {
                granted += 1;
            } else {
                denied += 1;
                // The upgrade was denied, so y still holds its read lock.
                if let Some(zl) = locked(&run(&z, write(zo, "z")()).await) {
                    broken.push((node, round, upgraded.last().unwrap().status()));
                    done(&z, file(ops::locku(zl, 0, 10))).await;
                }
            }
            run(&y, file(ops::locku(yl, 0, 10))).await;
        }
        println!("node {node}: granted {granted}, denied {denied}, lost {}", broken.len());
    }
    assert!(broken.is_empty(), "a second holder: {:?}", &broken[..broken.len().min(5)]);
}
