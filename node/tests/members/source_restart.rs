//! Calls that wait while the source restarts.

use std::sync::Arc;

use forebay_proto::nfs4::{Stateid, open};

use crate::{
    common::ops,
    farm::{Farm, done},
};

/// The largest share of its stack that a thread of the process has used. Such a mapping follows a guard page.
fn deepest_stack(pid: u32) -> f64 {
    let maps = std::fs::read_to_string(format!("/proc/{pid}/smaps")).unwrap();
    let field =
        |name| maps.lines().filter_map(move |line| line.strip_prefix(name)?.split_whitespace().next()?.parse().ok());
    let mappings: Vec<((f64, f64), f64)> = field("Size:").zip(field("Rss:")).zip(field("AnonHugePages:")).collect();
    let is_guard = maps
        .lines()
        .filter(|line| line.starts_with(|it: char| !it.is_ascii_uppercase()))
        .map(|line| line.contains(" ---p 00000000 00:00 "));
    let guarded = is_guard
        .zip(mappings.windows(2))
        .filter_map(|(is_guard, pair)| (is_guard && pair[0].0.0 <= 64.0).then_some(pair[1]));
    let stacks = guarded.filter(|((size, _), huge)| *size >= 512.0 && *huge == 0.0);
    stacks.map(|((size, resident), _)| resident / size).fold(0.0, f64::max)
}

/// The first call in a new session also looks up the source's path. Such rare paths need stack beyond that of the usual
/// ones, and a build without optimisation needs the most.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_wait_for_a_restart_of_the_source_and_leave_a_third_of_the_stack_unused() {
    let mut farm = Farm::new(1);
    farm.options = "no_root_squash,policy=strict";
    farm.start(0);
    farm.wait_for_ring();
    std::fs::write(farm.home.path().join("tree/file"), "content").unwrap();
    let session = Arc::new(farm.client(0, "a").await);
    let file = super::restore::handle(&session, "/tree/file").await;
    let directory = super::restore::handle(&session, "/tree").await;
    let calls = [
        vec![ops::putfh(&directory), ops::open("a", "file", open::ACCESS_READ, 0)],
        vec![ops::putfh(&file), ops::open_fh("a", open::ACCESS_BOTH, 0)],
        vec![ops::putfh(&file), ops::write(Stateid::ANONYMOUS, 0, &b"new"[..])],
        vec![ops::putfh(&directory), ops::create("a", "other", open::ACCESS_READ)],
        vec![ops::putfh(&directory), ops::remove("other")],
    ];
    let count = |farm: &Farm, line| farm.log(0).matches(line).count();
    for call in calls {
        let (outages, mut reply) = (count(&farm, "source unreachable"), None);
        farm.restart_source(|farm| {
            farm.wait("the node has noticed", || count(farm, "source unreachable") > outages);
            let sequences = || farm.metric(0, r#"forebay_nfs_operation_seconds_count{operation="SEQUENCE"}"#);
            let (before, session) = (sequences(), session.clone());
            reply = Some(tokio::spawn(async move { done(&session, call).await }));
            farm.wait("the call has begun", || sequences() > before);
        });
        assert!(reply.unwrap().await.is_ok(), "{}", farm.log(0));
    }
    let used = deepest_stack(farm.nodes[0].as_ref().unwrap().id());
    println!("{used:.2} of a stack was used");
    assert!(used > 0.0 && used < 2.0 / 3.0);
}
