//! Runs nodes as instances of an Auto Scaling group. Each process has its own metadata service, and an AWS emulator
//! (`deploy/tests/group.py`) implements lifecycle hooks and enforces the IAM policy.
//!
//! Three instances are on-demand and one is Spot. The printed times are those of debug builds.

use std::{
    path::Path,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use forebay_assembly::fleet::FleetStatus;
use forebay_chaos::lab::{
    auto_scaling::{self, Event},
    cluster::{Cluster, Options},
    namespace::enter,
    net::Net,
};
use forebay_client::{Session, SessionOptions};
use forebay_fixtures::{ops, run_retrying};
use forebay_proto::nfs4::{OpReply, Stateid};

const SPOT: usize = 3;
/// Lifecycle hook timeout without a heartbeat.
const HOOK_SECONDS: u32 = 60;
/// The Spot interruption notice period.
const NOTICE: Duration = Duration::from_secs(120);

#[test]
fn instances_launch_serve_through_aws_errors_and_terminate() -> Result<()> {
    let net = Net::create()?;
    // Use the Terraform module's node policy, so that the test fails if it lacks a permission.
    let policy = Path::new("../deploy/terraform/node-policy.json").to_owned();
    let life_cycles = vec!["on-demand", "on-demand", "on-demand", "spot"];
    let group = Some(auto_scaling::Options { life_cycles, hook_seconds: HOOK_SECONDS, policy, secrets: Vec::new() });
    let started = Instant::now();
    let mut fleet = Cluster::start(&net, Options { nodes: 4, group, ..Options::default() })?;
    println!("all nodes have joined after {:.1} s", started.elapsed().as_secs_f64());
    check_launch(&fleet)?;
    // Inject the errors early, because an idle node calls AWS infrequently.
    inject_aws_errors(&fleet)?;
    serve_without_metadata(&fleet)?;
    check_rebalance_notice(&fleet)?;
    serve_through_aws_errors(&fleet)?;
    terminate(&mut fleet, SPOT, Some(NOTICE))?;
    terminate(&mut fleet, 2, None)?;
    check_cloudwatch(&fleet)
}

/// Each launch hook is completed once its node serves, and the Spot instance does not vote.
fn check_launch(fleet: &Cluster<'_>) -> Result<()> {
    for node in fleet.running() {
        fleet.wait_until("the balancer has the instance", |fleet| fleet_status(fleet, node).target == "healthy")?;
        let (status, log) = (fleet_status(fleet, node), fleet.log(node));
        ensure!(status.state == "InService" && status.troubles.is_empty(), "{status:?}");
        let position =
            |text: &str| log.find(text).with_context(|| format!("node {node} has not logged {text:?}:\n{log}"));
        ensure!(position("serving NFSv4.1")? < position("lifecycle hook completed")?, "{log}");
        println!("node {node}: {}", completed_event(fleet, node)?.what);
    }
    let spot = fleet_status(fleet, SPOT);
    ensure!(spot.life_cycle == "spot" && spot.zone == "eu-west-1a", "{spot:?}");
    let spot_id = fleet.members(SPOT).context("the Spot instance does not answer")?.me;
    // If it started first, it may have been a voter and the leader until others joined.
    fleet.wait_until("the Spot instance is a learner, and three others are voters", |fleet| {
        let Some(members) = fleet.members(0) else { return false };
        let voters = members.nodes.iter().filter(|member| member.role != "learner").count();
        voters == 3 && members.nodes.iter().any(|member| member.node == spot_id && member.role == "learner")
    })
}

/// Makes AWS calls return errors for three nodes and time out for the fourth.
fn inject_aws_errors(fleet: &Cluster<'_>) -> Result<()> {
    for (node, kind) in [(0, "throttled"), (1, "failing"), (2, "expired")] {
        fleet.group()?.set_failure(fleet.net(), &fleet_status(fleet, node).instance, kind)?;
    }
    fleet.filter(SPOT, &["ip saddr 10.72.0.1 tcp sport 5000 drop".to_owned()])
}

/// Checks that all nodes keep serving while AWS calls fail, and report the reason.
fn serve_through_aws_errors(fleet: &Cluster<'_>) -> Result<()> {
    let (net, group) = (fleet.net(), fleet.group()?);
    let expected = [(0, "throttled"), (1, "failing"), (2, "credentials"), (SPOT, "unreachable")];
    for (node, reason) in expected {
        let started = Instant::now();
        let has_reported =
            |fleet: &Cluster<'_>| fleet_status(fleet, node).troubles.iter().any(|error| error.reason == reason);
        fleet.wait_until(&format!("node {node} reports that AWS is {reason}"), has_reported)?;
        println!(
            "node {node}: {reason} after {:.1} s: {:?}",
            started.elapsed().as_secs_f64(),
            fleet_status(fleet, node).troubles
        );
    }
    check_all_serve(fleet)?;
    for node in [0, 1, 2] {
        group.set_failure(net, &fleet_status(fleet, node).instance, "none")?;
    }
    fleet.filter(SPOT, &[])?;
    let wait = || {
        fleet.wait_until("all AWS errors have cleared", |fleet| {
            fleet.running().into_iter().all(|node| fleet_status(fleet, node).troubles.is_empty())
        })
    };
    // A node that was throttled twice backs off for longer than one wait.
    wait().or_else(|_| wait())?;
    for (node, reason) in expected {
        // The failure is not logged for every retry.
        let count =
            fleet.log(node).lines().filter(|line| line.contains("AWS call failed") && line.contains(reason)).count();
        ensure!((1..=3).contains(&count), "node {node} logged the failure {count} times:\n{}", fleet.log(node));
    }
    Ok(())
}

/// Checks that nodes keep serving without the metadata service, and renew invalidated tokens silently.
fn serve_without_metadata(fleet: &Cluster<'_>) -> Result<()> {
    fleet.imds(0)?.invalidate_tokens();
    fleet.imds(1)?.set_unresponsive(true);
    let is_unreachable = |fleet: &Cluster<'_>| {
        fleet_status(fleet, 1).troubles.iter().any(|error| error.call == "imds" && error.reason == "unreachable")
    };
    fleet.wait_until("node 1 reports its metadata service as unreachable", is_unreachable)?;
    check_all_serve(fleet)?;
    fleet.imds(1)?.set_unresponsive(false);
    fleet.wait_until("node 1 reaches its metadata service again", |fleet| !is_unreachable(fleet))?;
    ensure!(!fleet.log(0).contains("call=\"imds\""), "{}", fleet.log(0));
    Ok(())
}

/// Checks that a node reports a rebalance recommendation but leaves the action to the group.
fn check_rebalance_notice(fleet: &Cluster<'_>) -> Result<()> {
    let notice = r#"{"noticeTime": "2026-01-01T00:00:00Z"}"#;
    fleet.imds(SPOT)?.set("events/recommendations/rebalance", Some(notice.into()));
    fleet.wait_until("the node knows that it is at risk", |fleet| fleet_status(fleet, SPOT).at_risk)?;
    std::thread::sleep(Duration::from_secs(2));
    ensure!(!fleet_status(fleet, SPOT).ends, "{:?}", fleet_status(fleet, SPOT));
    check_all_serve(fleet)
}

/// Terminates an instance, optionally with a Spot notice. Checks that the node drains and completes the hook in time.
fn terminate(fleet: &mut Cluster<'_>, node: usize, notice: Option<Duration>) -> Result<()> {
    let instance = fleet_status(fleet, node).instance;
    let started = Instant::now();
    if notice.is_some() {
        fleet.set_spot_notice(node, notice);
    }
    fleet.imds(node)?.set("autoscaling/target-lifecycle-state", Some("Terminated".into()));
    fleet.group()?.terminate(fleet.net(), &instance)?;
    let elapsed = fleet.wait_for_exit(node, NOTICE)?;
    let events = fleet.group()?.events(fleet.net(), &instance)?;
    let completed = events.iter().find(|event| event.what.starts_with("completed TERMINATING"));
    let completed = completed.with_context(|| format!("{events:?}\n{}", fleet.log(node)))?;
    ensure!(fleet.log(node).contains("drained") && !events.iter().any(|event| event.what.contains("ran out")));
    println!(
        "node {node}: got the notice, drained, {} and exited in {:.1} s; events: {:?}",
        completed.what,
        elapsed.as_secs_f64(),
        events.iter().map(|event| format!("{:.1} {}", event.seconds, event.what)).collect::<Vec<_>>()
    );
    ensure!(started.elapsed() < NOTICE, "shutdown took longer than the notice period");
    check_all_serve(fleet)
}

/// Waits for the cluster's metrics in CloudWatch, checks their values, and checks that no node reports a problem.
fn check_cloudwatch(fleet: &Cluster<'_>) -> Result<()> {
    let mut data = Vec::new();
    fleet.wait_until("CloudWatch has metrics", |fleet| {
        data = fleet.group().and_then(|group| group.metrics(fleet.net())).unwrap_or_default();
        !data.is_empty()
    })?;
    let value = |name: &str| {
        let is_match = |datum: &&serde_json::Value| datum["name"] == name && datum["dimensions"]["Cluster"] == "chaos";
        data.iter().find(is_match).with_context(|| format!("no {name} in {data:?}"))?["value"]
            .as_f64()
            .context("no number")
    };
    ensure!(value("HasQuorum")? == 1.0 && value("Nodes")? >= 2.0 && value("Connections")? >= 0.0, "{data:?}");
    ensure!(data.iter().all(|datum| datum["namespace"] == "Forebay"), "{data:?}");
    let errors = fleet.running().into_iter().flat_map(|node| fleet_status(fleet, node).troubles).collect::<Vec<_>>();
    ensure!(errors.is_empty(), "{errors:?}");
    Ok(())
}

fn fleet_status(fleet: &Cluster<'_>, node: usize) -> FleetStatus {
    fleet.status(node).and_then(|status| status.fleet).unwrap_or_default()
}

fn completed_event(fleet: &Cluster<'_>, node: usize) -> Result<Event> {
    let events = fleet.group()?.events(fleet.net(), &fleet_status(fleet, node).instance)?;
    events.iter().find(|event| event.what.starts_with("completed")).cloned().with_context(|| format!("{events:?}"))
}

/// Checks that every running node is healthy and can read a file just written at the source.
fn check_all_serve(fleet: &Cluster<'_>) -> Result<()> {
    for node in fleet.running() {
        let name = format!("{node}-{}", fleet.log(node).len());
        std::fs::write(fleet.tree().join(&name), &name)?;
        ensure!(fleet.admin_get(fleet.address(node), "/healthz")?.starts_with("serving"));
        let read = read(fleet, node, &name)?;
        ensure!(read == name.as_bytes(), "node {node} reads {read:?}");
    }
    Ok(())
}

fn read(fleet: &Cluster<'_>, node: usize, name: &str) -> Result<Vec<u8>> {
    let (address, clients) = (fleet.address(node), fleet.client_namespace().to_owned());
    // Use a temporary thread, because entering a namespace is permanent.
    let reading = move || {
        enter(&clients)?;
        tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
            let session =
                Session::open(&SessionOptions::new((address, 2049).into(), format!("reader-{node}"), 0, 0)).await?;
            let read = ops::read(Stateid::ANONYMOUS, 0, 64);
            let replies = run_retrying(&session, || ops::at_then(&format!("data/{name}"), [read.clone()])).await;
            session.close().await?;
            let Some(OpReply::Read(Ok(read))) = replies.last() else { anyhow::bail!("no READ in {replies:?}") };
            Ok(read.data.to_vec())
        })
    };
    std::thread::scope(|scope| scope.spawn(reading).join().expect("the reader returns its errors"))
}
