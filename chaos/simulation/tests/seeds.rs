//! Runs the simulation with one process for each seed, because the product has state that lasts as long as a process.

use std::process::Command;

use forebay_fixtures::known_differences::KnownDifferences;

#[derive(Debug, PartialEq)]
struct Run {
    summary: String,
    /// `KIND: DETAIL`
    violations: Vec<String>,
}

impl Run {
    fn kinds(&self) -> impl Iterator<Item = &str> {
        self.violations.iter().map(|violation| violation.split_once(':').expect("it has a kind").0)
    }
}

fn known() -> KnownDifferences {
    KnownDifferences::of("simulation")
}

fn run(arguments: &str) -> Run {
    let output = Command::new(env!("CARGO_BIN_EXE_forebay-simulation"))
        .args(arguments.split(' '))
        .env("RUST_BACKTRACE", "0")
        .output()
        .expect("it is built");
    let text = String::from_utf8_lossy(&output.stdout);
    println!("forebay-simulation {arguments}\n{text}{}", String::from_utf8_lossy(&output.stderr));
    let violations: Vec<_> = text.lines().filter_map(|line| line.strip_prefix("broken: ")).map(str::to_owned).collect();
    assert_eq!(output.status.code(), Some((!violations.is_empty()).into()));
    Run { summary: text.lines().next().unwrap_or_default().to_owned(), violations }
}

/// The run exercises each rule, and finds only known differences. Returns its summary.
fn survive(arguments: &str) -> String {
    let run = run(arguments);
    assert_eq!(known().unlisted(run.kinds()), [].into());
    assert!(!run.summary.contains(", 0 "), "a rule was not exercised");
    run.summary
}

#[test]
fn listed_seeds_find_the_known_differences_and_no_other() {
    for seed in known().seeds() {
        known().check(seed, run(&format!("--seed={seed}")).kinds()).unwrap();
    }
}

#[test]
fn direct_mount_breaks_no_rule() {
    for seed in 1..3 {
        let run = run(&format!("--seed={seed} --direct --faults=lose-client,restart-filer --rounds=2"));
        assert_eq!(run.violations, [""; 0]);
    }
}

#[test]
fn one_seed_gives_one_trace() {
    let [first, second] = ["--faults=lose-reply --rounds=1"; 2].map(run);
    assert_eq!(first, second);
}

/// Each test runs with these arguments and finds only known differences. Its summary must end as stated.
macro_rules! tolerated {
    ($($name:ident: $($arguments:literal $(=> $end:literal)?),+;)*) => {$(
        #[test]
        fn $name() {
            $(let _summary = survive($arguments);
            $(assert!(_summary.ends_with($end), "{_summary}");)?)+
        }
    )*};
}

tolerated! {
    draining_several_voters_keeps_the_quorum: "--faults=drain-several --rounds=1";
    node_without_the_source_stalls_no_client_that_can_move: "--faults=cut-source --rounds=1";
    locks_outlast_a_restart_of_the_filer: "--faults=restart-filer --rounds=1";
    late_calls_are_fenced: "--faults=late-calls --rounds=1";
    cluster_continues_as_one_after_it_has_lost_its_quorum:
        "--faults=lose-quorum --fleet=group --rounds=1" => ", 2 Raft groups";
    reboot_leaves_the_raft_group_alone: "--faults=reboot --fleet=persistent --rounds=1" => ", 1 Raft groups";
    remote_site_serves_nothing_outdated_or_refused: "--remote-site --rounds=1";

    minority_faults_stall_no_client_that_can_move_with_many_rounds:
        "--faults=drain-several", "--faults=cut-source", "--faults=partial", "--faults=stall-disk";
    damaged_or_distant_replica_returns_with_many_rounds: "--faults=torn-log", "--faults=revert-disk", "--faults=slow-link";
    locks_outlast_outages_with_many_rounds:
        "--faults=restart-filer", "--faults=late-calls", "--faults=cut-filer", "--faults=split-all";
    cluster_continues_as_one_with_many_rounds:
        "--faults=lose-quorum --fleet=group-without-backups --rounds=2" => ", 3 Raft groups",
        "--faults=old-nodes-return --fleet=fixed --rounds=2" => ", 3 Raft groups",
        "--faults=scale-to-zero --fleet=group --rounds=2";
    ordinary_days_do_no_harm_with_many_rounds:
        "--faults=drill,lose-zone --fleet=persistent" => ", 1 Raft groups",
        "--faults=roll-back --fleet=fixed --rounds=1",
        "--faults=namesake --fleet=group --rounds=1";
    remote_site_with_many_rounds: "--remote-site --seed=2", "--remote-site --seed=3";
}

/// A seed takes half a minute in a debug build, so these are divided among tests that run in parallel.
macro_rules! many_seeds {
    ($($part:ident: $seeds:expr),*) => {
        $(mod $part {
            #[test]
            fn faults_find_only_known_differences_with_many_seeds() {
                $seeds.for_each(|seed: u64| drop(super::survive(&format!("--seed={seed}"))));
            }
        })*
    };
}

many_seeds!(from_1: 1..13, from_13: 13..25, from_25: 25..37);

fn assert_caught(arguments: &str, expected: &[&str]) {
    let violations = run(arguments).violations;
    for expected in expected {
        assert!(violations.iter().any(|violation| violation.starts_with(expected)), "{expected} is not caught");
    }
}

/// Each test plants a bug, and expects violations that begin with these words.
macro_rules! planted {
    ($($name:ident: $arguments:literal => $($expected:literal),+;)*) => {
        mod catches {$(
            #[test]
            fn $name() {
                super::assert_caught($arguments, &[$($expected),+]);
            }
        )*}
    };
}

planted! {
    misplaced_writes: "--rounds=0 --plant=misplaced-writes" => "acknowledged-mutations-are-visible";
    wrong_bytes: "--rounds=0 --plant=wrong-bytes" => "no-wrong-byte";
    old_data: "--rounds=7 --faults=reset-clients --plant=old-data" => "close-to-open", "bounded-staleness", "monotonic-reads";
    omitted_invalidation: "--rounds=2 --faults=reset-clients --plant=no-invalidation --seed=5" => "increment-lost";
    hidden_names: "--rounds=0 --plant=hidden-names" => "complete-listings";
    unchecked_creation: "--rounds=0 --plant=unchecked-creation" => "exclusive-creation";
    repeated_removal: "--rounds=0 --plant=repeated-removal" => "remove-executed-twice", "remove-fails-although-executed";
    local_locks: "--rounds=1 --faults=reset-clients --plant=local-locks" =>
        "lock-ignores-workstation", "filer-lacks-lock", "increment-lost", "fenced-writes";
    lost_lock_client: "--rounds=1 --faults=reset-clients --plant=lost-lock-client" => "lock-lost", "locks-overlap";
    kept_opens: "--rounds=0 --plant=kept-opens" => "lock-left-behind";
    withheld_locks: "--rounds=0 --plant=withheld-locks" => "free-lock-withheld";
    repeated_unlocks: "--rounds=0 --plant=repeated-unlocks" => "lock-calls";
    shared_session: "--rounds=0 --plant=shared-session" => "one-process-per-session", "liveness";
    kept_sessions: "--rounds=1 --faults=late-calls --plant=kept-sessions --seed=4" => "fenced-sessions";
    failed_listings: "--rounds=0 --plant=failed-listings" => "no-error";
    panic: "--rounds=0 --plant=panic" => "no-panic";
    second_bootstrap: "--rounds=1 --faults=second-bootstrap" => "one-cluster";
    wrong_recovery: "--rounds=1 --faults=wrong-recovery" => "one-cluster";
    overlooked_replicas: "--rounds=1 --faults=overlooked-replicas" => "no-harm";
    undeclared_reboot: "--rounds=1 --faults=undeclared-reboot --fleet=group-without-backups" => "liveness: after a reboot";
    no_stale_reads: "--rounds=1 --remote-site --plant=no-stale-reads" => "availability";
    forgotten_refusal: "--rounds=1 --remote-site --plant=forgotten-refusal --seed=2" => "refused-users-stay-refused";
}
