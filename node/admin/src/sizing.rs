//! How large the cache should be: the working set, and the hit ratio that NVMe stores of other sizes would give. The
//! live page, the doctor and `GET /v1/sizing` show it for the whole cluster.

use std::sync::Arc;

use axum::{Json, Router, extract::State, routing::get};
use forebay_store::FORECAST_SIZES;
use serde::{Deserialize, Serialize};

use super::{
    Admin,
    query::{self, Queries, Query},
};

/// The forecasts of one or more nodes. They are rates, because each node has its own period.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Rates {
    is_ready: bool,
    capacity: u64,
    working_set: u64,
    served: f64,
    missed: [f64; 4],
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Sizing {
    pub working_set_bytes: u64,
    pub sizes: Vec<Size>,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Size {
    /// The multiple of today's size.
    pub factor: f64,
    pub bytes: u64,
    pub hit_ratio: f64,
}

impl Rates {
    pub(super) fn of(admin: &Admin) -> Self {
        let Some(cache) = admin.network.cache() else { return Self::default() };
        let forecast = cache.forecast();
        let rate = |bytes: u64| bytes as f64 / forecast.seconds as f64;
        Self {
            is_ready: forecast.is_ready,
            capacity: cache.stats().nvme.capacity,
            working_set: forecast.working_set_bytes,
            served: rate(forecast.served_bytes),
            missed: forecast.missed_bytes.map(rate),
        }
    }

    pub(super) fn plus(self, other: Self) -> Self {
        Self {
            is_ready: self.is_ready || other.is_ready,
            capacity: self.capacity.saturating_add(other.capacity),
            working_set: self.working_set.saturating_add(other.working_set),
            served: self.served + other.served,
            missed: std::array::from_fn(|at| self.missed[at] + other.missed[at]),
        }
    }

    /// `None` until clients have read enough.
    pub(super) fn sizing(&self) -> Option<Sizing> {
        let size = |(factor, missed): (f64, f64)| Size {
            factor,
            bytes: (self.capacity as f64 * factor) as u64,
            hit_ratio: (1.0 - missed / self.served).clamp(0.0, 1.0),
        };
        let sizes = FORECAST_SIZES.into_iter().zip(self.missed).map(size);
        (self.is_ready && self.served > 0.0)
            .then(|| Sizing { working_set_bytes: self.working_set, sizes: sizes.collect() })
    }
}

pub(super) fn routes(queries: Arc<Queries>) -> Router {
    Router::new().route("/v1/sizing", get(of_cluster)).with_state(queries)
}

async fn of_cluster(State(queries): State<Arc<Queries>>) -> Json<Option<Sizing>> {
    let timeout = <Query as forebay_cluster::rpc::Rpc>::TIMEOUT;
    let (nodes, _) = query::partition::<Rates>(queries.ask_all(&Query::Sizing, timeout).await);
    Json(nodes.into_iter().fold(Rates::default(), |sum, (_, node)| sum.plus(node)).sizing())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn misses_of_stripe_owners_count_against_the_reads_at_all_nodes() {
        let owner =
            Rates { is_ready: true, capacity: 100, working_set: 150, served: 0.0, missed: [12.0, 4.0, 2.0, 0.0] };
        assert_eq!(owner.sizing(), None);
        let sizing = owner.plus(Rates { capacity: 100, served: 8.0, ..Rates::default() }).sizing().expect("a sizing");
        let sizes: Vec<_> = sizing.sizes.iter().map(|size| (size.bytes, size.hit_ratio)).collect();
        assert_eq!(sizes, [(100, 0.0), (200, 0.5), (400, 0.75), (800, 1.0)]);
    }
}
