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
//!
//! A second REMOVE or RENAME does not fail if another object has taken the name. So their records also name the transmission
//! and the object, and a call that is known to repeat that transmission is executed only on that object. An NFSv3 call is known
//! by its transaction ID. An NFSv4 client has retransmitted it in its old session, and got BADSESSION.

use std::{sync::Arc, time::SystemTime};

use forebay_proto::nfs4::{ChangeInfo, ClientId, OpNumber, Status};
use forebay_vfs::{Time, mutation::creation_mark, volume::Basis};
use futures_util::future::{OptionFuture, join_all};
use xxhash_rust::xxh3::{xxh3_128, xxh3_128_with_seed};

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
    /// The call has come in this transmission, and has found this object under its name, or any.
    Sent(u64, Option<StateKey>),
}

/// One non-idempotent call. It does nothing on a node that is not in a cluster.
pub(crate) struct NonIdempotentCall {
    witness: Option<Arc<ReplayWitness>>,
    client: ClientId,
    /// A hash of the operation and its names.
    call: u128,
    /// The digest under which this attempt's evidence is recorded.
    digest: Option<u64>,
    /// All its digests, with their records.
    records: Vec<(u64, Option<Record>)>,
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
        let witness = cx.server.replay_witness().cloned();
        Self { witness, client, call: xxh3_128(&call), digest: None, records: Vec::new() }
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
        self.digest = Some(self.digest_with(evidence));
        self.record(&[evidence]);
        self.delivered().await;
    }

    /// Sends records, none of which the witness gets without those before it.
    fn record(&mut self, evidence: &[Evidence]) {
        let Some(witness) = &self.witness else { return };
        let mut earlier: Option<usize> = None;
        for evidence in evidence {
            let digest = self.digest_with(*evidence);
            let after = earlier.replace(self.records.len()).map(|index| self.records[index].1.as_ref());
            let record =
                if matches!(after, Some(None)) { None } else { witness.record(self.client, digest, after.flatten()) };
            self.records.push((digest, record));
        }
    }

    async fn delivered(&self) {
        join_all(self.records.iter().filter_map(|(_, record)| Some(record.as_ref()?.delivered()))).await;
    }

    /// Records an attempt to take a name from `object`, with its evidence. Returns `false` if it must not be made, because the
    /// call repeats one whose object no longer has that name. Only a lookup proves that, so it otherwise fails with NOT_SAME.
    pub async fn begin_unlink(
        &mut self,
        cx: &Context<'_>,
        (object, basis): (Option<StateKey>, Basis),
        evidence: Option<Evidence>,
    ) -> Result<bool, Status> {
        let Some(witness) = self.witness.clone() else { return Ok(true) };
        let own = cx.peer.slot().and_then(|(session, slot)| session.transmission(slot));
        let first = match own {
            _ if !cx.peer.may_retry(cx.server.now()) => None,
            Some(own) => witness.refused.lock().find(self.client, own.content),
            None => cx.admission.as_ref().is_none_or(|it| it.may_repeat_unlink(cx.began)).then_some(0),
        };
        let sent = |object| Evidence::Sent(own.map_or(0, |own| own.id), object);
        if let Some(id) = first
            && let Some(node) = witness.find(self.client, self.digest_with(Evidence::Sent(id, None))).await
        {
            let is_same = witness.ask(node, self.client, self.digest_with(Evidence::Sent(id, object))).await;
            if object.is_none() || !is_same.ok_or(Status::Delay)? {
                if basis == Basis::Expectation {
                    return Err(Status::NotSame);
                }
                // This node may fail too, before its reply arrives.
                self.record(&[sent(None)]);
                self.delivered().await;
                return Ok(false);
            }
        } else if let Some(admission) = &cx.admission {
            admission.record_new_unlink(cx.began);
        }
        if let Some(evidence) = evidence {
            self.record(&[sent(object), sent(None)]);
            self.begin(evidence).await;
        }
        Ok(true)
    }

    /// Whether an earlier attempt has created the object that the name resolves to.
    pub async fn has_created(&self, cx: &Context<'_>, directory: &ExportObject, name: &[u8]) -> Result<bool, Status> {
        let Some(object) = self.retried_target(cx, directory, name).await? else { return Ok(false) };
        let Some(attributes) = unless_delayed(object.attributes(cx.caller).await)? else { return Ok(false) };
        Ok(self.was_done(cx, Evidence::Mark(attributes.accessed)).await)
    }

    /// Whether an earlier attempt has given this name to the object that it resolves to.
    pub async fn has_named(&self, cx: &Context<'_>, directory: &ExportObject, name: &[u8]) -> Result<bool, Status> {
        let Some(object) = self.retried_target(cx, directory, name).await? else { return Ok(false) };
        Ok(self.was_done(cx, Evidence::Object(object.key())).await)
    }

    async fn retried_target(
        &self,
        cx: &Context<'_>,
        directory: &ExportObject,
        name: &[u8],
    ) -> Result<Option<ExportObject>, Status> {
        let may_retry =
            |witness: &Arc<ReplayWitness>| witness.has_abandoned(self.client) || cx.peer.may_retry(cx.server.now());
        if !self.witness.as_ref().is_some_and(may_retry) {
            return Ok(None);
        }
        let file = unless_delayed(directory.lookup(cx.caller, name).await)?;
        Ok(file.map(|file| ExportObject { file, ..directory.clone() }))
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
            && let Some(witness) = &self.witness
        {
            let withdraw = |(_, record): &mut (u64, Option<Record>)| {
                OptionFuture::from(record.take().map(|it| witness.withdraw(it)))
            };
            if join_all(self.records.iter_mut().map(withdraw)).await.iter().all(|is_done| *is_done == Some(true)) {
                (self.digest, self.records) = (None, Vec::new());
            }
        }
        let is_final = !matches!(result, Err(Status::Delay | Status::NotSame));
        let own = cx.peer.slot().filter(|_| is_final && cx.peer.may_retry(cx.server.now()));
        if let (Some(witness), Some(own)) = (&self.witness, own.and_then(|(session, slot)| session.transmission(slot)))
        {
            witness.refused.lock().forget(self.client, own.content);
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
            Evidence::Sent(id, object) => xxh3_128_with_seed(&object.map_or(0, |key| key.0).to_le_bytes(), id),
        };
        xxh3_128(&[self.call.to_le_bytes(), evidence.to_le_bytes()].concat()) as u64
    }
}

impl Drop for NonIdempotentCall {
    fn drop(&mut self) {
        if let Some(witness) = &self.witness {
            self.records.iter().for_each(|(digest, _)| witness.end_call(self.client, *digest));
        }
    }
}

/// The evidence that a call has looked for, if it exists. While the source does not say, the client must try again.
fn unless_delayed<T>(found: Result<T, impl Into<Status>>) -> Result<Option<T>, Status> {
    match found.map_err(Into::into) {
        Err(Status::Delay) => Err(Status::Delay),
        found => Ok(found.ok()),
    }
}

/// Synthesizes a directory's change info for a mutation that an earlier attempt executed.
pub(crate) async fn replayed_change_info(cx: &Context<'_>, directory: &ExportObject) -> Result<ChangeInfo, Status> {
    let after = directory.attributes(cx.caller).await?.change;
    Ok(ChangeInfo { atomic: false, before: after, after })
}
