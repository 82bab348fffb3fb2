//! Runs nodes as instances of an Auto Scaling group. Each process has its own metadata service, and an AWS emulator
//! (`deploy/tests/group.py`) implements lifecycle hooks and enforces the IAM policy.
//!
//! Three instances are on-demand and one is Spot. The printed times are those of debug builds.

use std::{
    path::Path,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use forebay_chaos::lab::{
    fleet::{Fleet, Options},
    group::{self, Event},
    namespace::enter,
    net::Net,
};
use forebay_node::{
    admin::fleet::FleetStatus,
    client::{ReadAt, VectorClient},
    source::Credentials,
};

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
    let group = Some(group::Options { life_cycles, hook_seconds: HOOK_SECONDS, policy, secrets: Vec::new() });
    let began = Instant::now();
    let mut fleet = Fleet::start(&net, Options { nodes: 4, group, ..Options::default() })?;
    println!("the fleet is whole after {:.1} s", began.elapsed().as_secs_f64());
    come(&fleet)?;
    // Inject the errors early, because an idle node calls AWS infrequently.
    make_troubles(&fleet)?;
    serve_without_metadata(&fleet)?;
    only_be_at_risk(&fleet)?;
    serve_through_troubles(&fleet)?;
    go(&mut fleet, SPOT, Some(NOTICE))?;
    go(&mut fleet, 2, None)?;
    publish(&fleet)
}

/// Each launch hook is completed once its node serves, and the Spot instance does not vote.
fn come(fleet: &Fleet<'_>) -> Result<()> {
    for node in fleet.running() {
        fleet.wait("the balancer has the instance", |fleet| machine(fleet, node).target == "healthy")?;
        let (machine, log) = (machine(fleet, node), fleet.log(node));
        ensure!(machine.state == "InService" && machine.troubles.is_empty(), "{machine:?}");
        let at = |what: &str| log.find(what).with_context(|| format!("node {node} has not said {what:?}:\n{log}"));
        ensure!(at("serving NFSv4.1")? < at("lifecycle hook completed")?, "{log}");
        println!("node {node}: {}", completed(fleet, node)?.what);
    }
    let spot = machine(fleet, SPOT);
    ensure!(spot.life_cycle == "spot" && spot.zone == "eu-west-1a", "{spot:?}");
    let own = fleet.members(SPOT).context("the Spot instance does not answer")?.me;
    // If it started first, it may have been a voter and the leader until others joined.
    fleet.wait("the Spot instance follows, and three others vote", |fleet| {
        let Some(members) = fleet.members(0) else { return false };
        let votes = members.nodes.iter().filter(|member| member.role != "learner").count();
        votes == 3 && members.nodes.iter().any(|member| member.node == own && member.role == "learner")
    })
}

/// Makes AWS calls return errors for three nodes and time out for the fourth.
fn make_troubles(fleet: &Fleet<'_>) -> Result<()> {
    for (node, kind) in [(0, "throttled"), (1, "failing"), (2, "expired")] {
        fleet.group()?.trouble(fleet.net(), &machine(fleet, node).instance, kind)?;
    }
    fleet.filter(SPOT, &["ip saddr 10.72.0.1 tcp sport 5000 drop".to_owned()])
}

/// Checks that all nodes keep serving while AWS calls fail, and report the reason.
fn serve_through_troubles(fleet: &Fleet<'_>) -> Result<()> {
    let (net, group) = (fleet.net(), fleet.group()?);
    let expected = [(0, "throttled"), (1, "failing"), (2, "credentials"), (SPOT, "unreachable")];
    for (node, reason) in expected {
        let began = Instant::now();
        let has_said = |fleet: &Fleet<'_>| machine(fleet, node).troubles.iter().any(|trouble| trouble.reason == reason);
        fleet.wait(&format!("node {node} says that AWS is {reason}"), has_said)?;
        println!(
            "node {node}: {reason} after {:.1} s: {:?}",
            began.elapsed().as_secs_f64(),
            machine(fleet, node).troubles
        );
    }
    all_serve(fleet)?;
    for node in [0, 1, 2] {
        group.trouble(net, &machine(fleet, node).instance, "none")?;
    }
    fleet.filter(SPOT, &[])?;
    fleet.wait("all troubles are over", |fleet| {
        fleet.running().into_iter().all(|node| machine(fleet, node).troubles.is_empty())
    })?;
    for (node, reason) in expected {
        // The failure is not logged for every retry.
        let told =
            fleet.log(node).lines().filter(|line| line.contains("AWS call failed") && line.contains(reason)).count();
        ensure!((1..=3).contains(&told), "node {node} logged the failure {told} times:\n{}", fleet.log(node));
    }
    Ok(())
}

/// Checks that nodes keep serving without the metadata service, and renew invalidated tokens silently.
fn serve_without_metadata(fleet: &Fleet<'_>) -> Result<()> {
    fleet.metadata(0)?.forget_tokens();
    fleet.metadata(1)?.be_silent(true);
    let misses_it = |fleet: &Fleet<'_>| {
        machine(fleet, 1).troubles.iter().any(|trouble| trouble.call == "imds" && trouble.reason == "unreachable")
    };
    fleet.wait("node 1 misses its metadata service", misses_it)?;
    all_serve(fleet)?;
    fleet.metadata(1)?.be_silent(false);
    fleet.wait("node 1 has it back", |fleet| !misses_it(fleet))?;
    ensure!(!fleet.log(0).contains("call=\"imds\""), "{}", fleet.log(0));
    Ok(())
}

/// Checks that a node reports a rebalance recommendation but leaves the action to the group.
fn only_be_at_risk(fleet: &Fleet<'_>) -> Result<()> {
    let told = r#"{"noticeTime": "2026-01-01T00:00:00Z"}"#;
    fleet.metadata(SPOT)?.say("events/recommendations/rebalance", Some(told.into()));
    fleet.wait("the node knows that it is at risk", |fleet| machine(fleet, SPOT).at_risk)?;
    std::thread::sleep(Duration::from_secs(2));
    ensure!(!machine(fleet, SPOT).ends, "{:?}", machine(fleet, SPOT));
    all_serve(fleet)
}

/// Terminates an instance, optionally with a Spot notice. Checks that the node drains and completes the hook in time.
fn go(fleet: &mut Fleet<'_>, node: usize, notice: Option<Duration>) -> Result<()> {
    let instance = machine(fleet, node).instance;
    let began = Instant::now();
    if notice.is_some() {
        fleet.announce_end(node, notice);
    }
    fleet.metadata(node)?.say("autoscaling/target-lifecycle-state", Some("Terminated".into()));
    fleet.group()?.terminate(fleet.net(), &instance)?;
    let took = fleet.wait_for_end(node, NOTICE)?;
    let events = fleet.group()?.events(fleet.net(), &instance)?;
    let completed = events.iter().find(|event| event.what.starts_with("completed TERMINATING"));
    let completed = completed.with_context(|| format!("{events:?}\n{}", fleet.log(node)))?;
    ensure!(fleet.log(node).contains("drained") && !events.iter().any(|event| event.what.contains("ran out")));
    println!(
        "node {node}: told to go, handed over, {} and ended in {:.1} s; what happened: {:?}",
        completed.what,
        took.as_secs_f64(),
        events.iter().map(|event| format!("{:.1} {}", event.seconds, event.what)).collect::<Vec<_>>()
    );
    ensure!(began.elapsed() < NOTICE, "shutdown took longer than the notice period");
    all_serve(fleet)
}

/// Checks the metrics that each node publishes to CloudWatch once a minute.
fn publish(fleet: &Fleet<'_>) -> Result<()> {
    let mut told = Vec::new();
    fleet.wait("CloudWatch has figures", |fleet| {
        told = fleet.group().and_then(|group| group.metrics(fleet.net())).unwrap_or_default();
        !told.is_empty()
    })?;
    let value = |name: &str| {
        let is_it = |datum: &&serde_json::Value| datum["name"] == name && datum["dimensions"]["Cluster"] == "chaos";
        told.iter().find(is_it).with_context(|| format!("no {name} in {told:?}"))?["value"]
            .as_f64()
            .context("no number")
    };
    ensure!(value("HasQuorum")? == 1.0 && value("Nodes")? >= 2.0 && value("Connections")? >= 0.0, "{told:?}");
    ensure!(told.iter().all(|datum| datum["namespace"] == "Forebay"), "{told:?}");
    let last = fleet.running().into_iter().flat_map(|node| machine(fleet, node).troubles).collect::<Vec<_>>();
    ensure!(last.is_empty(), "{last:?}");
    Ok(())
}

fn machine(fleet: &Fleet<'_>, node: usize) -> FleetStatus {
    fleet.status(node).and_then(|status| status.fleet).unwrap_or_default()
}

fn completed(fleet: &Fleet<'_>, node: usize) -> Result<Event> {
    let events = fleet.group()?.events(fleet.net(), &machine(fleet, node).instance)?;
    events.iter().find(|event| event.what.starts_with("completed")).cloned().with_context(|| format!("{events:?}"))
}

/// Checks that every running node is healthy and can read a file just written at the source.
fn all_serve(fleet: &Fleet<'_>) -> Result<()> {
    for node in fleet.running() {
        let name = format!("{node}-{}", fleet.log(node).len());
        std::fs::write(fleet.tree().join(&name), &name)?;
        ensure!(fleet.ask(fleet.address(node), "/healthz")?.starts_with("serving"));
        let read = read(fleet, node, &name)?;
        ensure!(read == name.as_bytes(), "node {node} reads {read:?}");
    }
    Ok(())
}

fn read(fleet: &Fleet<'_>, node: usize, name: &str) -> Result<Vec<u8>> {
    let (address, clients) = (fleet.address(node).to_string(), fleet.clients().to_owned());
    // Use a temporary thread, because entering a namespace is permanent.
    let reading = move || {
        enter(&clients)?;
        tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
            let root = Credentials { uid: 0, gid: 0, groups: [].into() };
            let client = VectorClient::connect(&address, 2049, "/data", root).await?;
            let place = ReadAt { path: name.to_owned(), offset: 0, count: 64 };
            let read = client.readv(&[place]).await?.remove(0)?;
            client.close().await;
            Ok(read.bytes.to_vec())
        })
    };
    std::thread::scope(|scope| scope.spawn(reading).join().expect("the reader returns its errors"))
}
