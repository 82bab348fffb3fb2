//! CloudWatch's PutMetricData request.
//!
//! The SDK's CloudWatch crate is avoided because it takes as long to build as the Auto Scaling one (see
//! `docs/decisions/0021-auto-scaling-lifecycle-hooks.md`). Metrics that cannot be sent are dropped, since newer
//! ones follow a minute later.

use crate::{metrics::Datum, query_api::escape};

/// The namespace and dimension under which metrics are published.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Publisher {
    /// The CloudWatch namespace, such as `Forebay`.
    pub namespace: String,
    /// The value of the `Cluster` dimension.
    pub cluster: String,
}

impl Publisher {
    /// Returns the URL-encoded request body.
    pub(crate) fn form(&self, data: &[Datum]) -> String {
        let mut form = format!("Action=PutMetricData&Version=2010-08-01&Namespace={}", escape(&self.namespace));
        for (number, datum) in data.iter().enumerate() {
            let member = format!("&MetricData.member.{}.", number + 1);
            for (key, value) in [
                ("MetricName", datum.name),
                ("Unit", datum.unit),
                ("Value", &datum.value.to_string()),
                ("Dimensions.member.1.Name", "Cluster"),
                ("Dimensions.member.1.Value", &self.cluster),
            ] {
                form += &format!("{member}{key}={}", escape(value));
            }
        }
        form
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metrics_are_encoded_as_a_put_metric_data_form() {
        let publisher = Publisher { namespace: "Files/Forebay".into(), cluster: "farm".into() };
        let data = [Datum { name: "Throughput", unit: "Bytes/Second", value: 1.5 }];
        let expected = "Action=PutMetricData&Version=2010-08-01&Namespace=Files%2FForebay\
                        &MetricData.member.1.MetricName=Throughput&MetricData.member.1.Unit=Bytes%2FSecond&MetricData.member.1.Value=1.5\
                        &MetricData.member.1.Dimensions.member.1.Name=Cluster&MetricData.member.1.Dimensions.member.1.Value=farm";
        assert_eq!(publisher.form(&data), expected);
    }
}
