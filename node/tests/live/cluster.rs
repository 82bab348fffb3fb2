//! Any node reports on the whole cluster. Actions require the admin token.

use forebay_node::admin::doctor::{ClusterDiagnosis, Severity};

use crate::{
    ADMIN_TOKEN,
    common::{ops, patiently},
    farm::Farm,
    forebay, live, number, row, said,
};
use forebay_proto::nfs4::Stateid;

fn three() -> Farm {
    let mut farm = Farm::new(3);
    std::fs::write(farm.home.path().join("admin-token"), ADMIN_TOKEN).unwrap();
    std::fs::write(farm.home.path().join("tree/file"), vec![7; 1 << 20]).unwrap();
    let token = format!("--admin-token-file={}", farm.home.path().join("admin-token").display());
    for (node, zone) in ["a", "b", "c"].into_iter().enumerate() {
        farm.start_with(node, &[token.clone(), format!("--zone={zone}")]);
    }
    farm.wait_for_ring();
    farm.wait_for_voters();
    farm
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn any_node_reports_whole_cluster_and_killed_node() {
    let mut farm = three();
    let reader = farm.client(1, "reader").await;
    let read = || [ops::at("/tree/file"), vec![ops::read(Stateid::ANONYMOUS, 0, 1 << 20)]].concat();
    patiently(&reader, read).await;
    let (asked, killed) = (farm.admin(0), 2);
    farm.wait("what node 1 has served is told by node 0", || {
        let whole = live(asked);
        whole.exports.iter().any(|export| export.name == "/tree" && export.served.total() >= 1 << 20)
    });
    let whole = live(asked);
    let members = farm.members(0).unwrap();
    assert_eq!((whole.me, whole.cluster.as_ref().unwrap().leader), (members.me, members.leader));
    assert_eq!((whole.nodes.len(), whole.takes_token), (3, true));
    assert!((whole.nodes.iter().map(|node| node.share).sum::<f64>() - 1.0).abs() < 1e-6);
    for (place, zone) in ["a", "b", "c"].into_iter().enumerate() {
        let node = row(&whole, number(&farm, place));
        let now = node.now.as_ref().unwrap_or_else(|| panic!("{node:?}"));
        assert_eq!((node.zone.as_str(), now.state.as_str(), now.clients), (zone, "serving", u64::from(place == 1)));
        assert!(now.ram.capacity > 0 && now.resident_bytes > 1 << 20, "{now:?}");
    }
    assert!(
        whole.slowest.iter().any(|slow| slow.operation == "READ" && slow.host == "forebay" && slow.export == "/tree"),
        "{:?}",
        whole.slowest
    );
    assert_eq!((whole.sources.len(), whole.sources[0].silent_to.len()), (1, 0));
    assert_eq!(whole.troubles, []);

    let plain = said(&forebay(asked, None, &["top", "--once"]));
    assert!(plain.starts_with("farm  3 nodes serving") && plain.contains("\nhealthy\n"), "{plain}");
    let well = forebay(asked, None, &["doctor", "--cluster", "--interval", "0.5", "--json"]);
    let diagnosis: ClusterDiagnosis = serde_json::from_slice(&well.stdout).unwrap();
    assert_eq!((diagnosis.nodes.len(), well.status.code()), (3, Some(0)), "{}", said(&well));

    let lost = number(&farm, killed);
    farm.kill(killed);
    let sick = forebay(asked, None, &["doctor", "--cluster", "--interval", "0.5"]);
    // The killed node is reported as unresponsive until its lease expires, and as failed afterwards. On a busy machine
    // the test may miss the first phase.
    let (text, is_early) = (said(&sick), sick.status.code() == Some(1));
    let what = if is_early { "CRITICAL node-silent" } else { "WARNING voter-lost" };
    assert!(text.contains(&format!("{what}  node {lost}\n")), "{text}");
    farm.wait("it is lost", || {
        let whole = live(asked);
        let node = row(&whole, lost);
        assert!(node.now.is_none() || node.state == "serving", "{node:?}");
        node.state == "lost"
    });
    farm.wait("that is an event, and something is wrong", || {
        let whole = live(asked);
        let is_told =
            whole.events.iter().any(|event| event.text == format!("node {lost} is lost") && event.nodes.is_empty());
        let found = whole.troubles.iter().find(|found| found.node == Some(lost));
        is_told && found.is_some_and(|found| found.finding.severity == Severity::Warning)
    });
    let from_the_other = live(farm.admin(1));
    assert_eq!(from_the_other.nodes.len(), 3);
    assert!(row(&from_the_other, lost).now.is_none());
}

#[test]
fn admin_actions_require_token() {
    let farm = three();
    let (admin, evict) = (farm.admin(0), &["evict", "/tree"][..]);
    for (token, code, part) in [
        (None, 1, "admin token required: use --admin-token-file FILE or set FOREBAY_ADMIN_TOKEN"),
        (Some("another-token-for-all"), 1, "wrong admin token"),
        (Some("short"), 1, "at least 16"),
        (Some(ADMIN_TOKEN), 0, "evicted"),
    ] {
        let output = forebay(admin, token, evict);
        assert!(output.status.code() == Some(code) && said(&output).contains(part), "{token:?}: {}", said(&output));
    }
    let file = format!("--admin-token-file={}", farm.home.path().join("admin-token").display());
    assert!(forebay(admin, None, &["evict", "/tree", &file]).status.success());
    for command in [&["export", "set", "/tree", "ro"][..], &["drain", "--no-wait"]] {
        let refused = forebay(admin, None, command);
        assert!(!refused.status.success() && said(&refused).contains("admin token required"), "{}", said(&refused));
    }
    let changed = forebay(admin, Some(ADMIN_TOKEN), &["export", "set", "/tree", "ro"]);
    assert!(changed.status.success(), "{}", said(&changed));
    // Read-only commands need no token.
    assert!(
        forebay(admin, None, &["status"]).status.success()
            && forebay(admin, None, &["export", "list"]).status.success()
    );

    // Any node can start the drain of any other.
    let drained = number(&farm, 2);
    let ask = |node: u64, token: &str| {
        let url = format!("http://{admin}/v1/drain?node={node}");
        let request =
            minreq::post(url).with_header("X-Forebay", "1").with_header("Authorization", format!("Bearer {token}"));
        request.with_timeout(5).send().unwrap().status_code
    };
    assert_eq!((ask(drained, "wrong"), ask(99, ADMIN_TOKEN), ask(drained, ADMIN_TOKEN)), (401, 404, 200));
    farm.wait("it has left", || {
        live(admin).events.iter().any(|event| event.text == format!("node {drained} has left"))
    });
    // A node leaves the cluster before it closes its stores.
    farm.wait("the drain is complete", || farm.log(2).contains("drained"));
    assert!(farm.log(2).contains("drain requested"), "{}", farm.log(2));
}
