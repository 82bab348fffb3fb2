//! A client for the EC2 instance metadata service, version 2 (IMDSv2).
//!
//! The client obtains and caches a session token. It never uses a proxy, because the service is local to the instance.

use std::sync::Arc;

use parking_lot::Mutex;

/// The request timeout is short because the service is local.
const TIMEOUT_SECONDS: u64 = 2;
/// The requested token lifetime. A rejected token is replaced immediately.
const TOKEN_SECONDS: &str = "21600";

/// An error from the instance metadata service.
#[derive(Debug, thiserror::Error)]
pub enum ImdsError {
    /// The service is unreachable or timed out.
    #[error("cannot reach the instance metadata service: {0}")]
    Silent(#[from] minreq::Error),
    /// The service returned an unexpected HTTP status.
    #[error("the instance metadata service returned HTTP {0} for {1}")]
    Refused(i32, String),
    /// The request's task was cancelled or panicked.
    #[error("the instance metadata request was aborted")]
    GivenUp,
}

/// A client for one endpoint.
#[derive(Clone, Debug)]
pub struct Imds {
    endpoint: String,
    token: Arc<Mutex<Option<String>>>,
}

impl Imds {
    /// Creates a client for `endpoint`, such as `http://169.254.169.254`.
    pub fn new(endpoint: &str) -> Self {
        Self { endpoint: endpoint.trim_end_matches('/').to_owned(), token: Arc::default() }
    }

    pub fn endpoint(&self) -> &str {
        &self.endpoint
    }

    /// Returns a metadata item, such as `instance-id`, or `None` if it does not exist.
    ///
    /// # Errors
    /// Fails if the service does not respond, or returns a status other than 200 or 404.
    pub async fn fetch(&self, item: &str) -> Result<Option<String>, ImdsError> {
        let (client, url) = (self.clone(), format!("{}/latest/meta-data/{item}", self.endpoint));
        tokio::task::spawn_blocking(move || client.fetch_blocking(&url)).await.map_err(|_| ImdsError::GivenUp)?
    }

    fn fetch_blocking(&self, url: &str) -> Result<Option<String>, ImdsError> {
        let cached = self.token.lock().clone();
        let is_fresh = cached.is_none();
        let token = cached.map_or_else(|| self.new_token(), Ok)?;
        match get(url, &token)? {
            // The token has expired or is no longer known to the service.
            (401, _) if !is_fresh => {
                let token = self.new_token()?;
                read(url, get(url, &token)?)
            }
            response => read(url, response),
        }
    }

    fn new_token(&self) -> Result<String, ImdsError> {
        *self.token.lock() = None;
        let url = format!("{}/latest/api/token", self.endpoint);
        let response = minreq::put(&url)
            .with_header("X-aws-ec2-metadata-token-ttl-seconds", TOKEN_SECONDS)
            .with_timeout(TIMEOUT_SECONDS)
            .send()?;
        let token = read(&url, (response.status_code, response.as_str()?.to_owned()))?;
        let token = token.ok_or(ImdsError::Refused(404, url))?;
        *self.token.lock() = Some(token.clone());
        Ok(token)
    }
}

fn get(url: &str, token: &str) -> Result<(i32, String), ImdsError> {
    let response =
        minreq::get(url).with_header("X-aws-ec2-metadata-token", token).with_timeout(TIMEOUT_SECONDS).send()?;
    Ok((response.status_code, response.as_str()?.to_owned()))
}

fn read(url: &str, (status, body): (i32, String)) -> Result<Option<String>, ImdsError> {
    match status {
        200 => Ok(Some(body)),
        404 => Ok(None),
        other => Err(ImdsError::Refused(other, url.to_owned())),
    }
}
