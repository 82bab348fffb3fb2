//! The live view of the cluster, available from any node: `GET /v1/live`, and the page at `/` that shows it.
//!
//! Each node samples itself once per second into fixed-size buffers. The responding node queries its peers at most once
//! per [`FRESH`], however many viewers there are.
//!
//! [`recorder`], [`events`] and [`whole`] are pure, [`look`] reads this node's counters, and [`view`] defines the
//! response.

pub mod events;
mod look;
mod page;
pub mod recorder;
pub mod view;
pub mod whole;

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use axum::{
    Router,
    body::Bytes,
    extract::State,
    http::{StatusCode, header},
    response::{IntoResponse, Response},
    routing::get,
};
use parking_lot::Mutex;
use tokio::time::MissedTickBehavior;

use self::{
    events::{Log, Scene, Settling, changes},
    recorder::{Exports, Recorder, STEP_MS},
    view::{Told, Whole},
};
use super::{
    AdminState,
    cluster::Members,
    others::{self, Answered, Question},
    waits::{RecentWaits, Waits, WithWaits},
};

/// The sampling interval.
const TICK: Duration = Duration::from_secs(1);
/// How long a response is cached: slightly less than the page's polling interval.
const FRESH: Duration = Duration::from_millis(700);
/// Timeout for a peer's response. A slower peer is shown without metrics.
const WITHIN: Duration = Duration::from_millis(900);

/// The state behind the live view.
#[derive(Debug)]
pub struct Live {
    pub(super) admin: AdminState,
    began: Instant,
    kept: Mutex<Kept>,
    /// The cached response and its time. The lock coalesces concurrent requests.
    latest: tokio::sync::Mutex<Option<(Instant, Bytes)>>,
}

#[derive(Debug, Default)]
struct Kept {
    recorder: Recorder,
    exports: Exports,
    waits: RecentWaits,
    scene: Option<Scene>,
    log: Log,
    taken_over: Settling,
    /// A ring epoch, and each node's share of that ring.
    shares: (u64, BTreeMap<u64, f64>),
}

impl Live {
    /// Creates the state. It has no samples until [`Live::watch`] runs.
    pub fn new(admin: AdminState) -> Arc<Self> {
        Arc::new(Self { admin, began: Instant::now(), kept: Mutex::default(), latest: tokio::sync::Mutex::default() })
    }

    /// Takes a sample every second. Never returns.
    pub async fn watch(&self) {
        let mut ticks = tokio::time::interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        loop {
            ticks.tick().await;
            self.refresh();
        }
    }

    fn now_ms(&self) -> u64 {
        u64::try_from(self.began.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    fn refresh(&self) {
        let now_ms = self.now_ms();
        let metrics = &self.admin.server.metrics;
        metrics.slowest.turn();
        let (exports, cache) = (look::exports(&self.admin), look::cache(&self.admin));
        let kept = &mut *self.kept.lock();
        let served = kept.exports.record(now_ms, exports);
        kept.recorder.record(now_ms, look::sums(&self.admin, &cache, served));
        kept.waits.record(now_ms, || Waits::of(&self.admin.network));
        let taken_over = kept.taken_over.record(metrics.taken_over.sum());
        let scene = look::scene(&self.admin, &cache, &kept.recorder, kept.scene.as_ref(), taken_over);
        if let Some(before) = &kept.scene {
            changes(before, &scene).into_iter().for_each(|event| kept.log.note(now_ms, event));
        }
        kept.scene = Some(scene);
    }

    fn me(&self) -> u64 {
        self.admin.server.home().node.0
    }

    /// This node's report. `into_ms`: the time since the last history step boundary.
    pub fn told(&self, into_ms: u64) -> Told {
        let (me, now_ms) = (self.me(), self.now_ms());
        let mut slowest = self.admin.server.metrics.slowest.all();
        slowest.iter_mut().for_each(|slow| slow.node = me);
        let kept = self.kept.lock();
        let (lately, seconds) = kept.recorder.lately();
        Told {
            now: look::node(&self.admin, &kept.recorder),
            served: lately.served.map(|bytes| (bytes as f64 / seconds) as u64),
            history: kept.recorder.history(now_ms, into_ms),
            exports: kept.exports.in_window(),
            sources: look::sources(&self.admin, me),
            slowest,
            events: kept.log.told(now_ms, me),
        }
    }

    /// The waits of this node's clients in the last ten minutes.
    pub(super) fn waits(&self) -> Waits {
        self.kept.lock().waits.in_window(Waits::of(&self.admin.network))
    }

    /// Collects and merges the reports of all nodes.
    async fn whole(&self) -> WithWaits<Whole> {
        // Read the membership first: a node that fails during the request was still expected to respond.
        let members = self.admin.cluster.as_deref().map(Members::of);
        let into_ms = self.now_ms() % STEP_MS;
        let mine = self.told(into_ms);
        let reports = match &self.admin.cluster {
            Some(cluster) => others::ask_all::<WithWaits<Told>>(cluster, Question::Live { into_ms }, WITHIN).await,
            None => Answered::new(),
        };
        let mut waits = self.waits();
        let mut split = |report: WithWaits<Told>| {
            waits.add(report.waits);
            report.rest
        };
        let mut told: Answered<Told> =
            reports.into_iter().map(|(node, report)| (node, report.map(&mut split))).collect();
        let own_sources = mine.sources.clone();
        told.insert(self.me(), Ok(mine));
        let mut whole = whole::whole(self.me(), members.as_ref(), &self.shares(), told);
        // Every node reports all of a cluster-wide budget, so the sum over the nodes is wrong for it.
        for source in
            self.admin.network.sources().iter().filter(|source| matches!(source.limiting_budget(), Some((.., true))))
        {
            let own = own_sources.iter().find(|own| own.export == source.export);
            if let (Some(own), Some(sum)) = (own, whole.sources.iter_mut().find(|sum| sum.export == source.export)) {
                sum.budget = own.budget;
            }
        }
        whole.takes_token = self.admin.access.takes_token();
        WithWaits { rest: whole, waits }
    }

    /// Each node's share of the ring, cached per ring epoch.
    fn shares(&self) -> BTreeMap<u64, f64> {
        let Some(ring) = self.admin.network.coherence().and_then(|coherence| coherence.ring()) else {
            return BTreeMap::new();
        };
        let epoch = ring.epoch().0;
        {
            let kept = self.kept.lock();
            if kept.shares.0 == epoch {
                return kept.shares.1.clone();
            }
        }
        let shares: BTreeMap<u64, f64> = ring.shares().into_iter().map(|(node, share)| (node.0, share)).collect();
        self.kept.lock().shares = (epoch, shares.clone());
        shares
    }

    async fn answer(&self) -> Bytes {
        let mut latest = self.latest.lock().await;
        if let Some((made, answer)) = &*latest
            && made.elapsed() < FRESH
        {
            return answer.clone();
        }
        let answer =
            Bytes::from(serde_json::to_vec(&self.whole().await).expect("the live view is serialisable as JSON"));
        *latest = Some((Instant::now(), answer.clone()));
        answer
    }
}

pub fn routes(live: Arc<Live>) -> Router {
    Router::new().route("/", get(page::answer)).route("/v1/live", get(answer)).with_state(live)
}

async fn answer(State(live): State<Arc<Live>>) -> Response {
    let headers = [(header::CONTENT_TYPE, "application/json"), (header::CACHE_CONTROL, "no-store")];
    (StatusCode::OK, headers, live.answer().await).into_response()
}
