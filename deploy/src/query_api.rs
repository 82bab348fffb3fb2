//! Signs and sends requests of the AWS Query API, for services whose SDK crates take too long to build for one call.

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
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

use crate::errors::{Failure, Reason};

/// Sends a URL-encoded form once, and returns the body of the response. `domain` is the service domain of this AWS partition.
pub(crate) async fn post(
    config: &SdkConfig,
    connector: &SharedHttpConnector,
    (service, domain): (&str, &str),
    form: String,
) -> Result<String, Failure> {
    let region = config.region().map(ToString::to_string).unwrap_or_default();
    let regional = || format!("https://{service}.{region}.{domain}");
    let endpoint = config.endpoint_url().map_or_else(regional, ToOwned::to_owned);
    let url = format!("{}/", endpoint.trim_end_matches('/'));
    let provider = config.credentials_provider().ok_or_else(|| signing_failure("no AWS credentials"))?;
    let credentials = provider.provide_credentials().await.map_err(signing_failure)?;
    let request = request(&url, (service, &region), &credentials.into(), form)?;
    let response = connector.call(request).await;
    let response =
        response.map_err(|error| Failure { reason: Reason::Unreachable, why: format!("{url}: {error:?}") })?;
    let status = response.status();
    let bytes = ByteStream::new(response.into_body()).collect().await.map(|body| body.to_vec()).unwrap_or_default();
    let body = String::from_utf8_lossy(&bytes).into_owned();
    check_response(status, &body).map(|()| body)
}

fn signing_failure(error: impl ToString) -> Failure {
    Failure { reason: Reason::Credentials, why: error.to_string() }
}

fn request(
    url: &str,
    (service, region): (&str, &str),
    identity: &Identity,
    form: String,
) -> Result<HttpRequest, Failure> {
    const TYPE: (&str, &str) = ("content-type", "application/x-www-form-urlencoded; charset=utf-8");
    let params = v4::SigningParams::builder()
        .identity(identity)
        .region(region)
        .name(service)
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
pub(crate) fn escape(text: &str) -> String {
    const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
    utf8_percent_encode(text, RESERVED).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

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
