//! Runs the jobs that are due, on the leader.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use axum::http::StatusCode;
use forebay_cache::manage::{
    names::Upkeep,
    progress::{Failure, Totals},
};
use forebay_meta::state::JobChange;
use tokio_util::task::AbortOnDropHandle;

use super::{Job, JobState, JobStatus, unix_seconds};
use crate::{
    Admin,
    cache::{Refusal, Verb},
    cluster_jobs::{self, placement},
    query::Queries,
};

/// Half of a node's commands, so that operators can still run theirs.
const RUNNING_MAX: usize = 2;
/// Pins follow the ring once it has been stable for this long.
const SETTLING: Duration = Duration::from_secs(5);
/// A running job without a heartbeat for this long has lost its node.
const ORPHAN_SECONDS: u64 = 15;
/// A job in which a node did not take part runs again after this long, and any other failed pin after a day.
const RETRY_SECONDS: u64 = 3_600;
/// The least time between two runs of a pin for its names, and that if only some have changed. Such runs take at most
/// `1 / REPAIR_SHARE` of the time.
const UPKEEP_SECONDS_MIN: u64 = 10;
const REPAIR_SECONDS_MIN: u64 = 60;
const REPAIR_SHARE: u64 = 20;
const RETENTION_SECONDS: u64 = 7 * 86_400;
/// The most ended jobs that stay listed.
const ENDED_MAX: usize = 256;

/// `placement` is `None` while the ring is settling.
fn is_due(status: &JobStatus, placement: Option<u64>, now: u64) -> bool {
    let age = now.abs_diff(status.updated);
    let has_moved = placement.is_some_and(|placement| placement != status.placement);
    match status.state {
        JobState::Queued => true,
        JobState::Running => age > ORPHAN_SECONDS,
        JobState::Done => status.is_pin && has_moved,
        JobState::Failed if status.failures.iter().any(|it| it.path.starts_with("node ")) => {
            has_moved || age > RETRY_SECONDS
        }
        JobState::Failed => status.is_pin && (has_moved || age > 24 * RETRY_SECONDS),
    }
}

/// Whether a pin must record its names again. Changes at the source take only a share of the time.
fn needs_upkeep(status: &JobStatus, upkeep: Upkeep, now: u64) -> bool {
    // Release 0.3.0 does not record the beginning.
    let took = if status.began == 0 { 0 } else { status.updated.saturating_sub(status.began) };
    let age = now.abs_diff(status.began);
    status.has_ended()
        && (age >= upkeep.interval.as_secs().max(2 * took).max(UPKEEP_SECONDS_MIN)
            || upkeep.renewals != status.renewals && age >= UPKEEP_SECONDS_MIN.max(2 * took)
            || upkeep.revision != status.changes && age >= REPAIR_SECONDS_MIN.max(REPAIR_SHARE * took))
}

fn is_leader(admin: &Admin) -> bool {
    let leads = admin.cluster.as_ref().is_none_or(|it| it.plane.group().status().leader == Some(it.me.0));
    leads && admin.health.is_serving() && admin.server.may_mutate()
}

/// Never returns.
pub(crate) async fn run(queries: Arc<Queries>) {
    let (admin, mut running) = (&queries.admin, BTreeMap::<String, AbortOnDropHandle<()>>::new());
    let mut placed = (placement(admin), Instant::now());
    loop {
        tokio::time::sleep(Duration::from_secs(1)).await;
        let current = placement(admin);
        if current != placed.0 {
            placed = (current, Instant::now());
        }
        let leads = is_leader(admin);
        running.retain(|_, task| leads && !task.is_finished());
        if !leads {
            continue;
        }
        let mut statuses: Vec<_> = admin.server.plane.read(|state| {
            state.jobs().iter().filter_map(|(name, record)| Some((name.clone(), JobStatus::of(record)?))).collect()
        });
        statuses.sort_by_key(|(_, status)| status.updated);
        let (settled, now) = ((placed.1.elapsed() >= SETTLING).then_some(current), unix_seconds());
        // Decoding all pins each second is worthwhile only if any keeps names.
        let keeps_names = admin.network.sources().iter().any(|source| source.cached.keeps_names());
        for (name, status) in &statuses {
            let is_due = is_due(status, settled, now);
            if running.len() < RUNNING_MAX
                && !running.contains_key(name)
                && (is_due || keeps_names && status.is_pin)
                && let Some(job) = Job::find(admin, name)
                && job
                    .upkeep(admin)
                    .filter(|_| status.is_pin)
                    .map_or(is_due, |upkeep| !upkeep.is_source_down && (is_due || needs_upkeep(status, upkeep, now)))
            {
                running.insert(name.clone(), AbortOnDropHandle::new(tokio::spawn(run_job(queries.clone(), job))));
            }
        }
        let ended: Vec<_> = statuses.iter().filter(|(_, status)| status.has_ended() && !status.is_pin).collect();
        if let Some((name, oldest)) = ended.first()
            && (ended.len() > ENDED_MAX || now.saturating_sub(oldest.updated) > RETENTION_SECONDS)
            && let Some(job) = Job::find(admin, name)
        {
            let _ = job.change(admin, JobChange::Remove).await;
        }
    }
}

async fn run_job(queries: Arc<Queries>, mut job: Job) {
    let (admin, verb) = (&queries.admin, if job.status.is_pin { Verb::Pin } else { Verb::Warm });
    job.begin(admin);
    match cluster_jobs::start(queries.clone(), verb, job.request.clone(), false) {
        Ok(lines) => {
            tracing::info!(job = job.name, "cache job started");
            job.save_status(admin).await;
            job.follow(admin, lines, None).await;
        }
        Err(Refusal(StatusCode::SERVICE_UNAVAILABLE, _)) => return,
        Err(Refusal(_, reason)) => {
            job.status.end(Totals { failed: 1, ..Totals::default() }, &[Failure { path: job.name.clone(), reason }]);
            job.save_status(admin).await;
        }
    }
    tracing::info!(job = job.name, state = ?job.status.state, failed = job.status.totals.failed, "cache job ended");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_recorded_again_when_they_are_old_or_void() {
        let status = JobStatus { state: JobState::Done, began: 100, updated: 110, ..JobStatus::default() };
        let quiet = Upkeep { interval: Duration::from_secs(900), ..Upkeep::default() };
        let first_run = |upkeep| (110..).find(|now| needs_upkeep(&status, upkeep, *now));
        let upkeeps = [quiet, Upkeep { renewals: 1, ..quiet }, Upkeep { revision: 1, ..quiet }];
        assert_eq!(upkeeps.map(first_run), [1_000, 120, 300].map(Some));
        assert!(needs_upkeep(&JobStatus { began: 0, updated: 1 << 30, ..status }, quiet, 1 << 30));
    }

    #[test]
    fn only_pins_follow_a_settled_ring_and_orphans_are_resumed() {
        use JobState::{Done, Failed, Running};
        for (state, is_pin, placement, now, expected) in [
            (Running, false, Some(2), 10, false),
            (Running, false, None, 16, true),
            (Done, false, Some(2), 0, false),
            (Done, true, Some(1), 9_999, false),
            (Done, true, None, 0, false),
            (Done, true, Some(2), 0, true),
            (Failed, true, Some(1), 9_999, false),
            (Failed, true, Some(1), 99_999, true),
            (Failed, false, Some(2), 9_999, false),
        ] {
            let status = JobStatus { state, is_pin, placement: 1, ..JobStatus::default() };
            assert_eq!(is_due(&status, placement, now), expected, "{status:?} {placement:?} {now}");
        }
    }
}
