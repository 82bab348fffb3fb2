//! The CloudWatch metrics for scaling and alarms: their names and units, and their derivation from two samples.

/// A sample of a node's counters and gauges.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct MetricSample {
    pub connections: f64,
    /// Bytes sent over the network since the start.
    pub sent_bytes: f64,
    /// Bytes that were served from the cache since the start.
    pub hits: f64,
    /// Bytes that the source has sent for clients since the start.
    pub misses: f64,
    /// Rate of change of the lowest source budget balance, in bytes per second. `None` if there is no budget.
    pub budget_slope: Option<f64>,
    /// Hours until the first budget is exhausted. `None` if no balance is falling.
    pub budget_hours: Option<f64>,
    /// Whether the node can reach a quorum.
    pub has_quorum: bool,
    pub nodes: f64,
}

/// One value to publish.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Datum {
    pub name: &'static str,
    /// The CloudWatch unit name.
    pub unit: &'static str,
    pub value: f64,
}

/// Returns the metrics for the interval between two samples. Unknown values are omitted, so that an alarm sees missing
/// data instead of a healthy value.
pub fn data(before: &MetricSample, after: &MetricSample, seconds: f64) -> Vec<Datum> {
    let hits = after.hits - before.hits;
    let lookups = hits + after.misses - before.misses;
    let value = |name, unit, value| Datum { name, unit, value };
    let values = [
        Some(value("Connections", "Count", after.connections)),
        Some(value("Throughput", "Bytes/Second", (after.sent_bytes - before.sent_bytes) / seconds.max(1.0))),
        (lookups > 0.0).then(|| value("HitRatio", "Percent", 100.0 * hits / lookups)),
        after.budget_slope.map(|slope| value("BudgetSlope", "Bytes/Second", slope)),
        after.budget_hours.map(|hours| value("BudgetHoursToEmpty", "Count", hours)),
        Some(value("HasQuorum", "Count", f64::from(u8::from(after.has_quorum)))),
        Some(value("Nodes", "Count", after.nodes)),
    ];
    // CloudWatch rejects the whole request if one value is not finite.
    values.into_iter().flatten().filter(|datum| datum.value.is_finite()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_metrics_are_not_published() {
        let before = MetricSample { sent_bytes: 1e6, hits: 10.0, misses: 10.0, ..MetricSample::default() };
        let after = MetricSample {
            connections: 7.0,
            sent_bytes: 61e6,
            hits: 40.0,
            misses: 20.0,
            budget_slope: Some(-5.0),
            budget_hours: Some(3.5),
            has_quorum: true,
            nodes: 4.0,
        };
        let published = |before, after| -> Vec<_> {
            data(before, after, 60.0).iter().map(|datum| (datum.name, datum.value)).collect()
        };
        let expected = [
            ("Connections", 7.0),
            ("Throughput", 1e6),
            ("HitRatio", 75.0),
            ("BudgetSlope", -5.0),
            ("BudgetHoursToEmpty", 3.5),
            ("HasQuorum", 1.0),
            ("Nodes", 4.0),
        ];
        assert_eq!(published(&before, &after), expected);
        let idle = MetricSample { budget_slope: Some(f64::INFINITY), ..MetricSample::default() };
        assert_eq!(
            published(&idle, &idle).iter().map(|(name, _)| *name).collect::<Vec<_>>(),
            ["Connections", "Throughput", "HasQuorum", "Nodes"]
        );
    }
}
