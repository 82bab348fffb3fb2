//! Runs the simulation with one process for each seed, because the product has state that lasts as long as a process.

use std::{ops::Range, process::Command};

/// The kinds of fault that the product survives.
const TOLERATED: &str = "kill,replace,drain,isolate";

/// Returns the summary, and the violation if there is one.
fn simulate(seed: u64, faults: &str, rounds: u32) -> (String, Option<String>) {
    let arguments = [format!("--seed={seed}"), format!("--faults={faults}"), format!("--rounds={rounds}")];
    let output = Command::new(env!("CARGO_BIN_EXE_forebay-simulation")).args(&arguments).output().expect("it is built");
    let text = String::from_utf8_lossy(&output.stdout);
    println!("forebay-simulation {}\n{text}{}", arguments.join(" "), String::from_utf8_lossy(&output.stderr));
    let violation = text.lines().find_map(|line| line.strip_prefix("broken: ")).map(str::to_owned);
    assert_eq!(output.status.code(), Some(violation.is_some().into()));
    (text.lines().next().unwrap_or_default().to_owned(), violation)
}

fn survive(seeds: Range<u64>) {
    for seed in seeds {
        let (summary, violation) = simulate(seed, TOLERATED, 6);
        assert_eq!(violation, None);
        assert!(!summary.contains(", 0 "), "a rule was not exercised");
    }
}

#[test]
fn tolerated_faults_break_no_rule() {
    survive(0..2);
}

#[test]
fn tolerated_faults_break_no_rule_with_many_seeds() {
    survive(2..100);
}

#[test]
fn one_seed_gives_one_trace() {
    let run = |seed| simulate(seed, "kill,replace,drain-several,one-way,partial,stall-disk,cut-source", 3);
    let first = run(1);
    assert_eq!(first, run(1));
    assert_ne!(first.0.split_once("trace"), run(2).0.split_once("trace"));
}

/// The product does not survive these faults yet (`docs/high-availability.md`). When it does, they belong in [`TOLERATED`].
fn assert_found(fault: &str, is_it: impl Fn(&str) -> bool) {
    assert!((0..40).any(|seed| simulate(seed, fault, 2).1.is_some_and(|it| it.starts_with("liveness") && is_it(&it))));
}

#[test]
fn finds_that_draining_two_voters_loses_the_quorum() {
    assert_found("drain-several", |it| it.contains("DrainSeveral") && !it.contains("learner"));
}

#[test]
fn finds_that_a_node_without_the_source_stalls_the_clients_of_others() {
    assert_found("cut-source", |it| it.contains("during CutSource"));
}

#[test]
fn finds_that_a_partition_between_two_followers_stalls_the_clients_of_both() {
    assert_found("partial", |it| it.contains("during Partial") && !it.contains("leader"));
}
