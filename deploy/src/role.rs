//! A credentials provider for the instance's IAM role, backed by the instance metadata service.
//!
//! The SDK caches the credentials until shortly before they expire. Its own provider is not used because it keeps
//! sending an invalidated session token for hours.

use std::time::SystemTime;

use aws_credential_types::{
    Credentials,
    provider::{ProvideCredentials, error::CredentialsError, future},
};
use serde::Deserialize;
use time::{OffsetDateTime, format_description::well_known::Rfc3339};

use crate::imds::Imds;

const ROLES: &str = "iam/security-credentials/";

/// The role of this instance.
#[derive(Debug)]
pub(crate) struct Role(pub Imds);

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct RoleCredentials {
    access_key_id: String,
    secret_access_key: String,
    token: String,
    expiration: String,
}

impl Role {
    async fn fetch(&self) -> Result<Credentials, CredentialsError> {
        let none = || CredentialsError::not_loaded("the instance has no IAM role");
        let fetch =
            async |item: &str| self.0.fetch(item).await.map_err(CredentialsError::provider_error)?.ok_or_else(none);
        let role = fetch(ROLES).await?;
        let json = fetch(&format!("{ROLES}{}", role.trim())).await?;
        // Drop the parse error, which could contain secrets.
        let parsed: RoleCredentials = serde_json::from_str(&json).map_err(|_| {
            CredentialsError::provider_error("cannot parse credentials from the instance metadata service")
        })?;
        let expiry = OffsetDateTime::parse(&parsed.expiration, &Rfc3339).map_err(CredentialsError::provider_error)?;
        let expiry = Some(SystemTime::from(expiry));
        Ok(Credentials::new(parsed.access_key_id, parsed.secret_access_key, Some(parsed.token), expiry, "role"))
    }
}

impl ProvideCredentials for Role {
    fn provide_credentials<'a>(&'a self) -> future::ProvideCredentials<'a>
    where
        Self: 'a,
    {
        future::ProvideCredentials::new(self.fetch())
    }
}
