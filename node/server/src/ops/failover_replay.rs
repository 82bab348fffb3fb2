//! Non-idempotent calls that a client retries after its node failed or abandoned them.
//!
//! The retry fails with EXIST or NOENT if the first attempt succeeded, but also if another client was faster. So the
//! record of an attempt includes its *evidence*, and a retry succeeds only if the source shows the same:
//!
//! | Call | Evidence |
//! |---|---|
//! | CREATE | the random atime that the attempt gave the object |
//! | LINK, RENAME | the object that the new name was to resolve to |
//! | REMOVE | none remains; the attempt is recorded only if the name existed |
//!
//! The record of a refused attempt is withdrawn before the client gets the reply.

use std::{sync::Arc, time::SystemTime};

use forebay_proto::nfs4::{ChangeInfo, ClientId, OpNumber, Status};
use forebay_vfs::{Time, mutation::creation_mark};
use xxhash_rust::xxh3::xxh3_128;

use super::{Context, admission};
use crate::{
    cluster_state::replay_witness::{Record, ReplayWitness},
    files::{ExportObject, key::StateKey},
};

/// What a successful attempt leaves at the source.
#[derive(Clone, Copy, Debug)]
pub enum Evidence {
    Mark(Time),
    Object(StateKey),
    Absence,
}

/// One non-idempotent call. It does nothing on a node that is not in a cluster.
pub(crate) struct NonIdempotentCall {
    witness: Option<Arc<ReplayWitness>>,
    client: ClientId,
    /// A hash of the operation and its names.
    call: u128,
    /// The digest under which this attempt is recorded.
    digest: Option<u64>,
    record: Option<Record>,
}

impl NonIdempotentCall {
    /// A call that changes these names.
    pub fn new(cx: &Context<'_>, operation: OpNumber, names: &[(&ExportObject, &[u8])]) -> Self {
        let mut call = (operation as u32).to_le_bytes().to_vec();
        for (directory, name) in names {
            call.extend([&directory.key().0.to_le_bytes()[..], name].concat());
        }
        let (client, retry) = cx.peer.retry_key();
        call.extend(retry.to_le_bytes());
        Self { witness: cx.server.replay_witness().cloned(), client, call: xxh3_128(&call), digest: None, record: None }
    }

    /// Records an attempt to create an object, and returns the atime to create it with.
    pub async fn begin_creation(&mut self) -> Option<Time> {
        self.witness.as_ref()?;
        let mark = creation_mark(SystemTime::now(), uuid::Uuid::new_v4().as_u64_pair().1);
        self.begin(Evidence::Mark(mark)).await;
        Some(mark)
    }

    /// Records an attempt.
    pub async fn begin(&mut self, evidence: Evidence) {
        let Some(witness) = &self.witness else { return };
        let digest = self.digest_with(evidence);
        (self.digest, self.record) = (Some(digest), witness.record(self.client, digest));
        if let Some(record) = &self.record {
            record.delivered().await;
        }
    }

    /// Whether an earlier attempt has created the object that the name resolves to.
    pub async fn has_created(&self, cx: &Context<'_>, directory: &ExportObject, name: &[u8]) -> bool {
        let Some(object) = self.retried_target(cx, directory, name).await else { return false };
        let Ok(attributes) = object.attributes(cx.caller).await else { return false };
        self.was_done(cx, Evidence::Mark(attributes.accessed)).await
    }

    /// Whether an earlier attempt has given this name to the object that it resolves to.
    pub async fn has_named(&self, cx: &Context<'_>, directory: &ExportObject, name: &[u8]) -> bool {
        let Some(object) = self.retried_target(cx, directory, name).await else { return false };
        self.was_done(cx, Evidence::Object(object.key())).await
    }

    async fn retried_target(&self, cx: &Context<'_>, directory: &ExportObject, name: &[u8]) -> Option<ExportObject> {
        if !self.witness.as_ref()?.has_abandoned(self.client) && !cx.peer.may_retry(cx.server.now()) {
            return None;
        }
        Some(ExportObject { file: directory.lookup(cx.caller, name).await.ok()?, ..directory.clone() })
    }

    /// Whether an earlier attempt with this evidence is on record.
    pub async fn was_done(&self, cx: &Context<'_>, evidence: Evidence) -> bool {
        let Some(witness) = &self.witness else { return false };
        let (client, digest) = (self.client, self.digest_with(evidence));
        // An NFSv3 record includes the transaction ID, so it matches only retransmissions of one call.
        let was_done = witness.take_abandoned(client, digest)
            || cx.peer.may_retry(cx.server.now())
                && witness.was_recorded(client, digest).await
                && (cx.peer.is_nfs3() || witness.use_once(client, digest));
        if was_done {
            cx.server.metrics.repeated.increment(1);
            tracing::info!(client = %cx.caller.address, "retransmitted call was already executed");
        }
        was_done
    }

    /// Passes on the result of LINK, REMOVE or RENAME. A refused attempt's record is withdrawn.
    pub async fn finish<T>(mut self, cx: &Context<'_>, result: Result<T, Status>) -> Result<T, Status> {
        if result.as_ref().is_err_and(|status| *status != Status::Delay)
            && let (Some(witness), Some(record)) = (&self.witness, self.record.take())
            && witness.withdraw(record).await
        {
            self.digest = None;
        }
        self.finish_creation(cx, result)
    }

    /// Passes on the result of a creation. A refused attempt's record matches no object, so it can stay.
    pub fn finish_creation<T>(self, cx: &Context<'_>, result: Result<T, Status>) -> Result<T, Status> {
        let (Some(witness), Some(digest)) = (&self.witness, self.digest) else { return result };
        match result {
            Err(Status::Delay) if !admission::permit(cx).is_valid() => witness.record_abandoned(self.client, digest),
            // This was the retry of any earlier attempt, whose record must not excuse a later call.
            Ok(_) if !cx.peer.is_nfs3() => {
                witness.take_abandoned(self.client, digest);
                if cx.peer.may_retry(cx.server.now()) {
                    witness.use_once(self.client, digest);
                }
            }
            _ => {}
        }
        result
    }

    fn digest_with(&self, evidence: Evidence) -> u64 {
        let evidence = match evidence {
            Evidence::Mark(time) => u128::from(time.seconds.cast_unsigned()) << 32 | u128::from(time.nanoseconds),
            Evidence::Object(key) => key.0,
            Evidence::Absence => 0,
        };
        xxh3_128(&[self.call.to_le_bytes(), evidence.to_le_bytes()].concat()) as u64
    }
}

impl Drop for NonIdempotentCall {
    fn drop(&mut self) {
        if let (Some(witness), Some(digest)) = (&self.witness, self.digest) {
            witness.end_call(self.client, digest);
        }
    }
}

/// Synthesizes a directory's change info for a mutation that an earlier attempt executed.
pub(crate) async fn replayed_change_info(cx: &Context<'_>, directory: &ExportObject) -> Result<ChangeInfo, Status> {
    let after = directory.attributes(cx.caller).await?.change;
    Ok(ChangeInfo { atomic: false, before: after, after })
}
