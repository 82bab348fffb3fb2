//! Trace configuration: the collector and the sampling ratio.

use forebay_telemetry::trace::export::TraceConfig;
use merge::Merge;
use serde::Deserialize;

use super::ConfigError;

/// One call in a thousand shows where calls wait, at negligible cost.
const DEFAULT_RATIO: f64 = 0.001;

/// Trace settings from the file or the command line.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Merge, clap::Args)]
#[merge(strategy = merge::option::overwrite_none)]
pub struct TraceFlags {
    /// Send traces to this OpenTelemetry collector over gRPC, such as http://127.0.0.1:4317 [default: no tracing].
    #[arg(long, value_name = "URL", help_heading = "Logs and traces")]
    pub otlp: Option<String>,
    /// Fraction of calls to trace, 0 to 1 [default: 0.001].
    #[arg(long, value_name = "RATIO", help_heading = "Logs and traces")]
    pub trace_ratio: Option<f64>,
}

impl TraceFlags {
    /// Applies the defaults. `None` if tracing is off.
    pub(super) fn resolve(self) -> Result<Option<TraceConfig>, ConfigError> {
        let ratio = self.trace_ratio;
        let Some(to) = self.otlp else {
            let reason = "trace_ratio requires a collector, such as --otlp http://127.0.0.1:4317";
            return if ratio.is_some() { Err(ConfigError(reason.into())) } else { Ok(None) };
        };
        if to.strip_prefix("http://").is_none_or(|rest| rest.len() < 2) {
            return Err(ConfigError(format!(
                "otlp is {to}; it must be a collector's gRPC address, such as http://127.0.0.1:4317. Traces are sent \
                 without TLS, so run the collector on this machine"
            )));
        }
        let ratio = ratio.unwrap_or(DEFAULT_RATIO);
        if !(0.0..=1.0).contains(&ratio) {
            return Err(ConfigError(format!(
                "trace_ratio is {ratio}; it must be 0 to 1, such as 0.001 for one call in a thousand"
            )));
        }
        Ok(Some(TraceConfig { to, ratio }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn traces_are_off_until_there_is_a_collector() {
        let resolve =
            |otlp: Option<&str>, trace_ratio| TraceFlags { otlp: otlp.map(Into::into), trace_ratio }.resolve();
        assert_eq!(resolve(None, None), Ok(None));
        let some = resolve(Some("http://c:4317"), None).expect("the flags are valid");
        assert_eq!(some, Some(TraceConfig { to: "http://c:4317".into(), ratio: DEFAULT_RATIO }));
        for (otlp, ratio, named) in [
            (None, Some(0.5), "--otlp"),
            (Some("c:4317"), None, "http://127.0.0.1:4317"),
            (Some("https://c:4317"), None, "without TLS"),
            (Some("http://c:4317"), Some(1.5), "0 to 1"),
            (Some("http://c:4317"), Some(f64::NAN), "0 to 1"),
        ] {
            let error = resolve(otlp, ratio).expect_err("the flags are invalid").0;
            assert!(error.contains(named), "{error}");
        }
    }
}
