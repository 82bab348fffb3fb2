//! Pure functions that summarize rounds as medians and paired ratios.

use std::collections::BTreeMap;

use serde::Serialize;

use super::{CPU_UNIT_OPS, GIB, candidates::REFERENCE};
use crate::{
    load::Measurement,
    report::{amount, rate},
    summary::median,
    workloads::Kind,
};

/// One server in one round.
#[derive(Clone, Debug, Serialize)]
pub struct Sample {
    /// Throughput in the workload's unit.
    pub rate: f64,
    /// CPU seconds of all server nodes, per GiB or per 100,000 units.
    pub server_cpu: f64,
    /// CPU seconds of the load generator, per GiB or per 100,000 units.
    pub client_cpu: f64,
    /// CPU utilization of the load generator's threads, from 0 to 1.
    pub client_busy: f64,
    /// Median latency.
    pub p50_us: f64,
    /// 99th percentile latency.
    pub p99_us: f64,
}

/// One round of one workload, with a sample for each server.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Round {
    /// By the servers' keys.
    pub sides: BTreeMap<&'static str, Sample>,
    /// Loopback TCP throughput in bytes per second, for workloads that it limits.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub loopback: Option<f64>,
}

/// Medians of one server.
#[derive(Clone, Debug, Serialize)]
pub struct Medians {
    /// Throughput in the workload's unit.
    pub rate: f64,
    /// Median of the per-round throughput ratios to Ganesha on local files.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ratio: Option<f64>,
    /// Median of the per-round CPU time ratios to Ganesha on local files.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cpu_ratio: Option<f64>,
    /// Throughput as a fraction of loopback TCP's.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub share: Option<f64>,
    /// As in [`Sample`].
    pub server_cpu: f64,
    /// As in [`Sample`].
    pub client_cpu: f64,
    /// As in [`Sample`].
    pub client_busy: f64,
    /// As in [`Sample`].
    pub p50_us: f64,
    /// As in [`Sample`].
    pub p99_us: f64,
}

/// One workload's results.
#[derive(Clone, Debug, Serialize)]
pub struct Results {
    pub unit: &'static str,
    /// The unit of CPU times.
    pub cpu_unit: &'static str,
    /// By the servers' keys.
    pub sides: BTreeMap<&'static str, Medians>,
    /// The error of each server that failed.
    pub failures: BTreeMap<&'static str, String>,
    /// Median loopback TCP throughput in bytes per second.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub loopback: Option<f64>,
    /// Slots in use on each connection.
    pub depth: u32,
    /// Every round's samples, in order.
    pub rounds: Vec<Round>,
}

impl Results {
    /// Formats a rate with its unit.
    pub fn format_rate(&self, value: f64) -> String {
        if self.unit == "bytes/s" { rate(value) } else { format!("{}/s", amount(value)) }
    }
}

/// Converts a measurement to the workload's units.
pub fn sample(workload: Kind, connections: u32, measured: &Measurement) -> Sample {
    let (rate, amount) = if workload.counts_bytes() {
        (measured.bytes_per_s, measured.bytes as f64 / GIB)
    } else {
        (measured.units_per_s, measured.units as f64 / CPU_UNIT_OPS)
    };
    // The histogram may be empty if operations are long.
    let quantile = |quantile| match measured.latency.len() {
        0 => f64::NAN,
        _ => measured.latency.value_at_quantile(quantile) as f64 / 1000.0,
    };
    Sample {
        rate,
        server_cpu: measured.server_cpu_s.unwrap_or(f64::NAN) / amount,
        client_cpu: measured.client_cpu_s / amount,
        client_busy: measured.client_cpu_s / measured.elapsed.as_secs_f64() / f64::from(connections),
        p50_us: quantile(0.5),
        p99_us: quantile(0.99),
    }
}

/// Computes the medians over rounds. Returns `None` if there are no rounds.
pub fn summarise(
    workload: Kind,
    depth: u32,
    rounds: Vec<Round>,
    failures: BTreeMap<&'static str, String>,
) -> Option<Results> {
    let keys: Vec<&'static str> = rounds.first()?.sides.keys().copied().collect();
    let medians = |key: &'static str| {
        let median_of =
            |metric: fn(&Sample) -> f64| median(rounds.iter().filter_map(|round| round.sides.get(key).map(metric)));
        let ratio_of = |metric: fn(&Sample) -> f64| {
            let pairs = rounds.iter().filter_map(|round| Some((round.sides.get(key)?, round.sides.get(REFERENCE)?)));
            median(pairs.map(|(this, other)| metric(this) / metric(other)))
        };
        let share = rounds.iter().filter_map(|round| Some(round.sides.get(key)?.rate / round.loopback?));
        Some(Medians {
            rate: median_of(|sample| sample.rate)?,
            ratio: ratio_of(|sample| sample.rate),
            cpu_ratio: ratio_of(|sample| sample.server_cpu),
            share: median(share),
            server_cpu: median_of(|sample| sample.server_cpu).unwrap_or(f64::NAN),
            client_cpu: median_of(|sample| sample.client_cpu).unwrap_or(f64::NAN),
            client_busy: median_of(|sample| sample.client_busy).unwrap_or(f64::NAN),
            p50_us: median_of(|sample| sample.p50_us).unwrap_or(f64::NAN),
            p99_us: median_of(|sample| sample.p99_us).unwrap_or(f64::NAN),
        })
    };
    let sides = keys.into_iter().filter(|key| !failures.contains_key(key));
    let sides = sides.filter_map(|key| Some((key, medians(key)?))).collect();
    let (unit, cpu_unit) = match (workload.counts_bytes(), workload.unit()) {
        (true, _) => ("bytes/s", "s/GiB"),
        (false, "entries") => ("entries/s", "s/100k entries"),
        (false, _) => ("operations/s", "s/100k operations"),
    };
    let loopback = median(rounds.iter().filter_map(|round| round.loopback));
    Some(Results { unit, cpu_unit, sides, failures, loopback, depth, rounds })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(rate: f64) -> Sample {
        Sample { rate, server_cpu: 1.0 / rate, client_cpu: 0.1, client_busy: 0.5, p50_us: 10.0, p99_us: 20.0 }
    }

    fn round(forebay: f64, ganesha: f64) -> Round {
        Round {
            sides: [("forebay", sample(forebay)), (REFERENCE, sample(ganesha))].into(),
            loopback: Some(forebay * 2.0),
        }
    }

    #[test]
    fn ratios_are_computed_per_round() {
        // The machine was slow in the third round, which affects both servers.
        let rounds = vec![round(20.0, 10.0), round(22.0, 10.0), round(2.0, 1.0)];
        let results = summarise(Kind::SequentialRead, 8, rounds, BTreeMap::new()).unwrap();
        let forebay = &results.sides["forebay"];
        assert_eq!((forebay.rate, forebay.ratio, forebay.cpu_ratio), (20.0, Some(2.0), Some(0.5)));
        assert_eq!((results.loopback, forebay.share), (Some(40.0), Some(0.5)));
        assert_eq!(results.sides[REFERENCE].ratio, Some(1.0));
    }

    #[test]
    fn failed_server_is_omitted_from_results() {
        let mut rounds = vec![round(20.0, 10.0), round(22.0, 10.0)];
        rounds[1].sides.remove(REFERENCE);
        let failures = BTreeMap::from([(REFERENCE, "READ: NFS4ERR_IO (5)".to_owned())]);
        let results = summarise(Kind::Lookup, 8, rounds, failures).unwrap();
        assert_eq!(results.sides.keys().collect::<Vec<_>>(), [&"forebay"]);
        assert_eq!(results.sides["forebay"].rate, 21.0);
        assert!(summarise(Kind::Lookup, 8, Vec::new(), BTreeMap::new()).is_none());
    }
}
