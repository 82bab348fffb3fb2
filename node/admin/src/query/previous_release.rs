//! Release 0.3.0 sends and accepts three queries on a topic of their own, in the same JSON.

use std::sync::Arc;

use forebay_cluster::{
    control::{Handler, Topic},
    membership::Cluster,
    rpc::Rpc as _,
};

use super::Query;

/// The topic on which both releases accept a query.
pub(super) fn topic(query: &Query) -> Topic {
    match query {
        Query::Live { .. } | Query::Doctor { .. } | Query::Drain => Topic::Operators,
        _ => Query::TOPIC,
    }
}

pub(super) fn register(cluster: &Cluster, queries: Arc<dyn Handler>) {
    cluster.register(Topic::Operators, queries);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queries_have_the_json_of_0_3_0() {
        for (query, json) in [
            (Query::Live { into_ms: 5 }, r#"{"live":{"into_ms":5}}"#),
            (Query::Doctor { interval_ms: 7 }, r#"{"doctor":{"interval_ms":7}}"#),
            (Query::Drain, r#""drain""#),
        ] {
            assert_eq!((topic(&query), serde_json::to_string(&query).unwrap().as_str()), (Topic::Operators, json));
        }
    }
}
