//! `GET /v1/backup`: streams an encrypted backup of the metadata store, in the same format as scheduled backups.

use axum::{
    body::{Body, Bytes},
    extract::State,
    http::{HeaderMap, StatusCode, header},
    response::{IntoResponse, Response},
};
use serde::{Deserialize, Serialize};

use super::AdminState;
use crate::backup::{
    RECOVERY_VARIABLE,
    keeper::{Standing, wall_ms},
};

/// The status of one backup destination.
#[derive(Clone, Debug, Serialize, Deserialize, PartialEq, Eq)]
pub struct CopyStatus {
    pub to: String,
    /// Seconds since the last backup, if this process wrote one.
    pub age_seconds: Option<u64>,
    pub bytes: u64,
    /// The metadata store has not changed since the last backup.
    pub is_current: bool,
    /// Why the last attempt failed.
    pub error: Option<String>,
}

impl CopyStatus {
    pub(super) fn of(standing: Standing) -> Self {
        let age_seconds = standing.made_ms.map(|made_ms| wall_ms().saturating_sub(made_ms) / 1000);
        Self {
            to: standing.to,
            age_seconds,
            bytes: standing.bytes,
            is_current: standing.is_current,
            error: standing.error,
        }
    }
}

/// Streams a backup. It is complete only if it ends with the end marker.
pub async fn answer(State(state): State<AdminState>, headers: HeaderMap) -> Response {
    // A backup needs authorisation, although it is read-only and encrypted.
    if let Err(refusal) = state.access.judge(&headers) {
        return refusal.into_response();
    }
    let Some(backup) = &state.backup else {
        let why = format!(
            "cannot create a backup: this node has no recovery key; start it with --recovery-key-file FILE or \
             {RECOVERY_VARIABLE} set\n"
        );
        return (StatusCode::CONFLICT, why).into_response();
    };
    match backup.copier().copy(wall_ms()).await {
        Ok(pieces) => {
            let stream = futures_util::stream::unfold(pieces, |mut pieces| async move {
                let piece = pieces.recv().await?;
                Some((piece.map(Bytes::from).map_err(std::io::Error::other), pieces))
            });
            ([(header::CONTENT_TYPE, "application/octet-stream")], Body::from_stream(stream)).into_response()
        }
        Err(why) => (StatusCode::INTERNAL_SERVER_ERROR, format!("{why}\n")).into_response(),
    }
}
