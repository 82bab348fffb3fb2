//! A minimal CloudWatch client that signs and sends PutMetricData.
//!
//! The SDK's CloudWatch crate is avoided because it takes as long to build as the Auto Scaling one (see
//! `docs/decisions/0021-fleet.md`). Metrics that cannot be sent are dropped, since newer ones follow a minute later.

use std::time::SystemTime;

use aws_config::SdkConfig;
use aws_credential_types::provider::ProvideCredentials;
use aws_sigv4::{
    http_request::{SignableBody, SignableRequest, SigningSettings, sign},
    sign::v4,
};
use aws_smithy_runtime_api::{
    client::{
        http::{HttpConnector, SharedHttpConnector},
        identity::Identity,
        orchestrator::HttpRequest,
    },
    http::StatusCode,
};
use aws_smithy_types::{body::SdkBody, byte_stream::ByteStream};

use crate::{
    errors::{Failure, Reason},
    metrics::Datum,
};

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
    fn form(&self, data: &[Datum]) -> String {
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

    pub(crate) async fn put(
        &self,
        config: &SdkConfig,
        connector: &SharedHttpConnector,
        domain: &str,
        data: &[Datum],
    ) -> Result<(), Failure> {
        let region = config.region().map(ToString::to_string).unwrap_or_default();
        let regional = || format!("https://monitoring.{region}.{domain}");
        let endpoint = config.endpoint_url().map_or_else(regional, ToOwned::to_owned);
        let url = format!("{}/", endpoint.trim_end_matches('/'));
        let provider = config.credentials_provider().ok_or_else(|| signing_failure("no AWS credentials"))?;
        let credentials = provider.provide_credentials().await.map_err(signing_failure)?;
        let request = request(&url, &region, &credentials.into(), self.form(data))?;
        let response = connector.call(request).await;
        let response =
            response.map_err(|error| Failure { reason: Reason::Unreachable, why: format!("{url}: {error:?}") })?;
        let status = response.status();
        let bytes = ByteStream::new(response.into_body()).collect().await.map(|body| body.to_vec()).unwrap_or_default();
        check_response(status, &String::from_utf8_lossy(&bytes))
    }
}

fn signing_failure(error: impl ToString) -> Failure {
    Failure { reason: Reason::Credentials, why: error.to_string() }
}

fn request(url: &str, region: &str, identity: &Identity, form: String) -> Result<HttpRequest, Failure> {
    const TYPE: (&str, &str) = ("content-type", "application/x-www-form-urlencoded; charset=utf-8");
    let params = v4::SigningParams::builder()
        .identity(identity)
        .region(region)
        .name("monitoring")
        .time(SystemTime::now())
        .settings(SigningSettings::default());
    let params = params.build().map_err(signing_failure)?.into();
    let signable = SignableRequest::new("POST", url, std::iter::once(TYPE), SignableBody::Bytes(form.as_bytes()));
    let (signature, _) = sign(signable.map_err(signing_failure)?, &params).map_err(signing_failure)?.into_parts();
    let mut request = HttpRequest::new(SdkBody::from(form));
    request.set_method("POST").map_err(signing_failure)?;
    request.set_uri(url).map_err(signing_failure)?;
    request.headers_mut().insert(TYPE.0, TYPE.1);
    for (name, value) in signature.headers() {
        request.headers_mut().insert(name.to_owned(), value.to_owned());
    }
    Ok(request)
}

/// Converts a response into a result.
fn check_response(status: StatusCode, body: &str) -> Result<(), Failure> {
    if status.is_success() {
        return Ok(());
    }
    let element = |name: &str| {
        let (_, rest) = body.split_once(&format!("<{name}>"))?;
        Some(rest.split_once("</")?.0)
    };
    let (code, message) = (element("Code"), element("Message").unwrap_or_default());
    let why = code.map_or_else(|| format!("HTTP {}", status.as_u16()), |code| format!("{code}: {message}"));
    Err(Failure { reason: Reason::of(code, Some(status.as_u16())), why })
}

/// Percent-encodes everything except letters, digits and `-._~`.
fn escape(text: &str) -> String {
    let byte = |byte: u8| match byte {
        b'A'..=b'Z' | b'a'..=b'z' | b'0'..=b'9' | b'-' | b'.' | b'_' | b'~' => char::from(byte).to_string(),
        _ => format!("%{byte:02X}"),
    };
    text.bytes().map(byte).collect()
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

    #[test]
    fn error_response_yields_reason_and_message() {
        let status = |code| StatusCode::try_from(code).expect("a status");
        assert_eq!(check_response(status(200), ""), Ok(()));
        let body =
            "<ErrorResponse><Error><Code>AccessDenied</Code><Message>it may not</Message></Error></ErrorResponse>";
        let failure = |reason, why: &str| Err(Failure { reason, why: why.into() });
        assert_eq!(check_response(status(403), body), failure(Reason::Denied, "AccessDenied: it may not"));
        assert_eq!(check_response(status(503), "busy"), failure(Reason::Failing, "HTTP 503"));
    }
}
