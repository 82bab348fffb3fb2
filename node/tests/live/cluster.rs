//! Any node reports on the whole cluster. Actions require the admin token.

use forebay_admin::doctor::{ClusterDiagnosis, Severity};
use forebay_proto::nfs4::Stateid;

use crate::{
    common::{ops, run_retrying},
    farm::Farm,
    live::{ADMIN_TOKEN, forebay, forebay_with, live, node_id, output_text, row},
};

fn three_nodes() -> Farm {
    let mut farm = Farm::new(3);
    forebay_fixtures::write_old(farm.home.path().join("tree/file"), vec![7; 1 << 20]).unwrap();
    for (node, zone) in ["a", "b", "c"].into_iter().enumerate() {
        farm.start_with(node, &[format!("--zone={zone}")]);
    }
    farm.wait_for_ring();
    farm.wait_for_voters();
    farm
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn any_node_reports_whole_cluster_and_killed_node() {
    let mut farm = three_nodes();
    let reader = farm.client(1, "reader").await;
    let read = || [ops::at("/tree/file"), vec![ops::read(Stateid::ANONYMOUS, 0, 1 << 20)]].concat();
    run_retrying(&reader, read).await;
    let (observer, killed) = (farm.admin(0), 2);
    farm.wait("what node 1 has served is told by node 0", || {
        let view = live(observer);
        view.exports.iter().any(|export| export.name == "/tree" && export.served.total() >= 1 << 20)
    });
    let view = live(observer);
    let members = farm.members(0).unwrap();
    assert_eq!((view.me, view.cluster.as_ref().unwrap().leader), (members.me, members.leader));
    assert_eq!((view.nodes.len(), view.takes_token), (3, true));
    assert!((view.nodes.iter().map(|node| node.share).sum::<f64>() - 1.0).abs() < 1e-6);
    for (index, zone) in ["a", "b", "c"].into_iter().enumerate() {
        let node = row(&view, node_id(&farm, index));
        let now = node.now.as_ref().unwrap_or_else(|| panic!("{node:?}"));
        assert_eq!((node.zone.as_str(), now.state.as_str(), now.clients), (zone, "serving", u64::from(index == 1)));
        assert!(now.ram.capacity > 0 && now.resident_bytes > 1 << 20, "{now:?}");
    }
    assert!(
        view.slowest.iter().any(|slow| slow.operation == "READ" && slow.host == "forebay" && slow.export == "/tree"),
        "{:?}",
        view.slowest
    );
    assert_eq!((view.sources.len(), view.sources[0].silent_to.len()), (1, 0));
    assert_eq!(view.troubles, []);

    let plain = output_text(&forebay(observer, &["top", "--once"]));
    assert!(plain.starts_with("farm  3 nodes serving") && plain.contains("\nhealthy\n"), "{plain}");
    let healthy = forebay(observer, &["doctor", "--cluster", "--interval", "0.5", "--json"]);
    let diagnosis: ClusterDiagnosis = serde_json::from_slice(&healthy.stdout).unwrap();
    assert_eq!((diagnosis.nodes.len(), healthy.status.code()), (3, Some(0)), "{}", output_text(&healthy));

    let lost = node_id(&farm, killed);
    farm.kill(killed);
    let unhealthy = forebay(observer, &["doctor", "--cluster", "--interval", "0.5"]);
    // The killed node is reported as unresponsive until its lease expires, and as failed afterwards. On a busy machine
    // the test may miss the first phase.
    let (text, is_early) = (output_text(&unhealthy), unhealthy.status.code() == Some(1));
    let what = if is_early { "CRITICAL node-silent" } else { "WARNING voter-lost" };
    assert!(text.contains(&format!("{what}  node {lost}\n")), "{text}");
    farm.wait("it is lost", || {
        let view = live(observer);
        let node = row(&view, lost);
        assert!(node.now.is_none() || node.state == "serving", "{node:?}");
        node.state == "lost"
    });
    farm.wait("that is an event, and something is wrong", || {
        let view = live(observer);
        let is_reported =
            view.events.iter().any(|event| event.text == format!("node {lost} is lost") && event.nodes.is_empty());
        let found = view.troubles.iter().find(|found| found.node == Some(lost));
        is_reported && found.is_some_and(|found| found.finding.severity == Severity::Warning)
    });
    let from_the_other = live(farm.admin(1));
    assert_eq!(from_the_other.nodes.len(), 3);
    assert!(row(&from_the_other, lost).now.is_none());
}

#[test]
fn admin_actions_require_token() {
    let farm = three_nodes();
    let (admin, evict) = (farm.admin(0), &["evict", "/tree"][..]);
    for (token, code, part) in [
        (None, 1, "admin token required: use --admin-token-file FILE or set FOREBAY_ADMIN_TOKEN"),
        (Some("another-token-for-all"), 1, "wrong admin token"),
        (Some("short"), 1, "at least 16"),
        (Some(ADMIN_TOKEN), 0, "evicted"),
    ] {
        let output = forebay_with(admin, token, evict);
        assert!(
            output.status.code() == Some(code) && output_text(&output).contains(part),
            "{token:?}: {}",
            output_text(&output)
        );
    }
    std::fs::write(farm.home.path().join("admin-token"), ADMIN_TOKEN).unwrap();
    let file = format!("--admin-token-file={}", farm.home.path().join("admin-token").display());
    assert!(forebay_with(admin, None, &["evict", "/tree", &file]).status.success());
    for command in [&["export", "set", "/tree", "ro"][..], &["export", "list"], &["drain", "--no-wait"]] {
        let refused = forebay_with(admin, None, command);
        assert!(
            !refused.status.success() && output_text(&refused).contains("admin token required"),
            "{}",
            output_text(&refused)
        );
    }
    let changed = forebay_with(admin, Some(ADMIN_TOKEN), &["export", "set", "/tree", "ro"]);
    assert!(changed.status.success(), "{}", output_text(&changed));
    assert!(forebay_with(admin, None, &["status"]).status.success(), "the status needs no token");

    // Any node can start the drain of any other.
    let drained = node_id(&farm, 2);
    let drain_status = |node: u64, token: &str| {
        let url = format!("http://{admin}/v1/drain?node={node}");
        let request =
            minreq::post(url).with_header("X-Forebay", "1").with_header("Authorization", format!("Bearer {token}"));
        request.with_timeout(5).send().unwrap().status_code
    };
    assert_eq!(
        (drain_status(drained, "wrong"), drain_status(99, ADMIN_TOKEN), drain_status(drained, ADMIN_TOKEN)),
        (401, 404, 200)
    );
    farm.wait("it has left", || {
        live(admin).events.iter().any(|event| event.text == format!("node {drained} has left"))
    });
    // A node leaves the cluster before it closes its stores.
    farm.wait("the drain is complete", || farm.log(2).contains("drained"));
    assert!(farm.log(2).contains("drain requested"), "{}", farm.log(2));
}
