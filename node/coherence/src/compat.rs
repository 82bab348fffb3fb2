//! The names of earlier releases. Each module is re-exported where its items were.

use std::{sync::Arc, time::Instant};

use bytes::Bytes;
use forebay_cluster::{
    View,
    control::{CallError, Handler},
};
use forebay_meta::state::{FileKey, NodeId, RingRecord};
use forebay_proto::cluster::Ring;
use forebay_vfs::{ObjectId, SourceError, delegation::DelegationHost};

use crate::{
    CoherenceStamp, GrantHolder, GrantRequest, HeartbeatReply, MutationId, Owner, RingChange, RingHistory,
    coherence::{Coherence, PendingGrant},
    intent::WriteIntent,
    messages::{FileRequest, Response},
};

impl PendingGrant {
    #[doc(hidden)]
    #[deprecated(note = "use `accept`")]
    pub fn granted(&self, owner: NodeId, incarnation: u64) {
        self.accept(owner, incarnation);
    }
}

impl Coherence {
    #[doc(hidden)]
    #[deprecated(note = "use `mark_first_boot`")]
    pub fn is_first(&self) {
        self.mark_first_boot();
    }

    #[doc(hidden)]
    #[deprecated(note = "use `is_valid`")]
    pub fn holds(&self, key: FileKey, grant: u64, requested_at: Instant) -> bool {
        self.is_valid(key, grant, requested_at)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `retry_on_ring_change`")]
    pub async fn in_one_ring<T, F: Future<Output = T>>(&self, acquire: impl Fn() -> F) -> T {
        self.retry_on_ring_change(acquire).await
    }

    #[doc(hidden)]
    #[deprecated(note = "use `is_converged`")]
    pub fn is_in_order(&self, epoch: u64) -> bool {
        self.is_converged(epoch)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `can_expose`")]
    pub fn may_show(&self, key: FileKey, name: Option<&[u8]>) -> bool {
        self.can_expose(key, name)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `invalidations`")]
    pub fn recalls(&self) -> u64 {
        self.invalidations()
    }

    #[doc(hidden)]
    #[deprecated(note = "use `begin_request`")]
    pub fn ask(self: &Arc<Self>, key: FileKey) -> Option<PendingGrant> {
        self.begin_request(key)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `request_owner`")]
    pub async fn question_to_owner(
        &self,
        to: NodeId,
        export: &str,
        request: FileRequest,
    ) -> Option<Result<Response, CallError>> {
        self.request_owner(to, export, request).await
    }

    #[doc(hidden)]
    #[deprecated(note = "use `request`")]
    pub async fn question(&self, to: NodeId, export: &str, request: FileRequest) -> Result<Response, CallError> {
        self.request(to, export, request).await
    }

    #[doc(hidden)]
    #[deprecated(note = "use `wait_to_retry`")]
    pub async fn wait_a_little(&self) {
        self.wait_to_retry().await;
    }

    #[doc(hidden)]
    #[deprecated(note = "use `acquire_intent`")]
    pub async fn hold(
        self: &Arc<Self>,
        export: &str,
        object: (&ObjectId, FileKey),
        names: Vec<Bytes>,
        cache_knows: bool,
    ) -> Result<WriteIntent, SourceError> {
        self.acquire_intent(export, object, names, cache_knows).await
    }

    #[doc(hidden)]
    #[deprecated(note = "use `set_delegation_host`")]
    pub fn attend_to(&self, host: Arc<dyn DelegationHost>) {
        self.set_delegation_host(host);
    }

    #[doc(hidden)]
    #[deprecated(note = "use `delegation_handler`")]
    pub fn keeping(self: &Arc<Self>) -> Arc<dyn Handler> {
        self.delegation_handler()
    }

    #[doc(hidden)]
    #[deprecated(note = "use `stamp`")]
    pub fn moment(&self) -> Option<CoherenceStamp> {
        self.stamp()
    }
}

impl GrantHolder {
    #[doc(hidden)]
    #[deprecated(note = "use `heartbeats_due`")]
    pub fn beat(&mut self, now: u64) -> Option<Vec<NodeId>> {
        self.heartbeats_due(now)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `on_heartbeat_reply`")]
    pub fn heartbeat_answered(&mut self, owner: NodeId, sent: u64, reply: HeartbeatReply) {
        self.on_heartbeat_reply(owner, sent, reply);
    }

    #[doc(hidden)]
    #[deprecated(note = "use `has_valid_grant`")]
    pub fn believes(&self, file: FileKey, now: u64) -> bool {
        self.has_valid_grant(file, now)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `valid_grant`")]
    pub fn believed(&self, file: FileKey, now: u64) -> Option<u64> {
        self.valid_grant(file, now)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `has_peer_lease`")]
    pub fn is_paired(&self, owner: NodeId, now: u64) -> bool {
        self.has_peer_lease(owner, now)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `generation`")]
    pub fn since(&self, now: u64) -> Option<(u64, u64)> {
        self.generation(now).map(|generation| (generation.invalidations, generation.incarnations))
    }

    #[doc(hidden)]
    #[deprecated(note = "use `begin_request`")]
    pub fn ask(&mut self, file: FileKey) -> Option<GrantRequest> {
        self.begin_request(file)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `finish_request`")]
    pub fn asked(&mut self, request: GrantRequest, grant: Option<(NodeId, u64)>) -> bool {
        self.finish_request(request, grant)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `invalidate`")]
    pub fn recall(&mut self, file: FileKey) {
        self.invalidate(file);
    }

    #[doc(hidden)]
    #[deprecated(note = "use `drop_grant`")]
    pub fn forgets(&mut self, file: FileKey) -> u64 {
        self.drop_grant(file)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `begin_mutation`")]
    pub fn change_begins(&mut self, file: FileKey) -> u64 {
        self.begin_mutation(file)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `end_mutation`")]
    pub fn change_ends(&mut self, file: FileKey) {
        self.end_mutation(file);
    }
}

impl WriteIntent {
    #[doc(hidden)]
    #[deprecated(note = "use `is_valid`")]
    pub fn is_in_force(&self) -> bool {
        self.is_valid()
    }
}

impl Owner {
    #[doc(hidden)]
    #[deprecated(note = "use `renew_lease`")]
    pub fn leased(&mut self, sent: u64, valid_ms: u64) {
        self.renew_lease(sent, valid_ms);
    }

    #[doc(hidden)]
    #[deprecated(note = "use `node_failed`")]
    pub fn lost(&mut self, node: NodeId) {
        self.node_failed(node);
    }

    #[doc(hidden)]
    #[deprecated(note = "use `pending_handoffs`")]
    pub fn settling(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.pending_handoffs()
    }

    #[doc(hidden)]
    #[deprecated(note = "use `is_converged`")]
    pub fn is_settled(&self) -> bool {
        self.is_converged()
    }

    #[doc(hidden)]
    #[deprecated(note = "use `handoff_completed_by`")]
    pub fn released_by(&mut self, node: NodeId, epoch: u64) {
        self.handoff_completed_by(node, epoch);
    }

    #[doc(hidden)]
    #[deprecated(note = "use `can_serve`")]
    pub fn may_tell(&self, file: FileKey, now: u64) -> bool {
        self.can_serve(file, now)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `can_delegate`")]
    pub fn may_be_kept(&mut self, file: FileKey, now: u64) -> Option<u64> {
        self.can_delegate(file, now)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `has_grants`")]
    pub fn is_believed(&self, file: FileKey, now: u64) -> bool {
        self.has_grants(file, now)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `begin_handover` or `end_handover`")]
    pub fn hands_over(&mut self, delta: i32) {
        (0..delta).for_each(|_| self.begin_handover());
        (delta..0).for_each(|_| self.end_handover());
    }

    #[doc(hidden)]
    #[deprecated(note = "use `mutation_in_flight`")]
    pub fn under_way(&self, file: FileKey) -> Option<MutationId> {
        self.mutation_in_flight(file)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `grant_dropped`")]
    pub fn forgot(&mut self, holder: NodeId, file: FileKey, number: u64) {
        self.grant_dropped(holder, file, number);
    }

    #[doc(hidden)]
    #[deprecated(note = "use `Writer::begin`")]
    pub fn change_goes_out(&mut self, number: u64, target: (FileKey, Vec<Bytes>), owner: NodeId, now: u64) {
        self.writer_mut().begin(number, target.0, target.1, owner, now);
    }

    #[doc(hidden)]
    #[deprecated(note = "use `Writer::set_intent_start`")]
    pub fn change_is_held_since(&mut self, number: u64, requested_at: u64) {
        self.writer_mut().set_intent_start(number, requested_at);
    }

    #[doc(hidden)]
    #[deprecated(note = "use `Writer::is_intent_valid`")]
    pub fn change_is_held(&self, number: u64, now: u64) -> bool {
        self.writer().is_intent_valid(number, now)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `Writer::reuse_intent`")]
    pub fn change_goes_out_again(&mut self, number: u64, now: u64) -> bool {
        self.writer_mut().reuse_intent(number, now)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `Writer::mark_executed`")]
    pub fn change_is_made(&mut self, number: u64) {
        self.writer_mut().mark_executed(number);
    }

    #[doc(hidden)]
    #[deprecated(note = "use `Writer::end`")]
    pub fn change_is_known(&mut self, number: u64) {
        self.writer_mut().end(number);
    }

    #[doc(hidden)]
    #[deprecated(note = "use `Writer::can_expose`")]
    pub fn may_show(&self, file: FileKey, name: Option<&[u8]>, now: u64) -> bool {
        self.writer().can_expose(file, name, now)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `is_handoff_complete`")]
    pub fn has_released(&self, now: u64) -> bool {
        self.is_handoff_complete(now)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `is_first_boot`")]
    pub fn has_no_past(&self) -> bool {
        self.is_first_boot()
    }

    #[doc(hidden)]
    #[deprecated(note = "use `mark_first_boot`")]
    pub fn is_first(&mut self) {
        self.mark_first_boot();
    }

    #[doc(hidden)]
    #[deprecated(note = "use `ring_acked_by`")]
    pub fn seen_by(&mut self, node: NodeId, epoch: u64) {
        self.ring_acked_by(node, epoch);
    }
}

impl RingHistory {
    #[doc(hidden)]
    #[deprecated(note = "use `changes_since`")]
    pub fn turned(epoch: u64, view: &View, build: impl FnMut(&RingRecord) -> Option<Arc<Ring>>) -> Vec<RingChange> {
        Self::changes_since(epoch, view, build)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `build`")]
    pub fn make(record: &RingRecord) -> Option<Arc<Ring>> {
        Self::build(record)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `apply_view`")]
    pub fn follow(
        &mut self,
        view: &View,
        changes: Vec<RingChange>,
        owner: &mut Owner,
        holder: &mut GrantHolder,
    ) -> Vec<MutationId> {
        self.apply_view(view, changes, owner, holder)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `replicas_since_converged`")]
    pub fn keepers_since_settled(&self, key: FileKey) -> Option<Vec<Vec<NodeId>>> {
        self.replicas_since_converged(key)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `mark_converged`")]
    pub fn settled(&mut self, now: Instant) {
        self.mark_converged(now);
    }

    #[doc(hidden)]
    #[deprecated(note = "use `owned_since`")]
    pub fn mine_since(&self, me: NodeId, key: FileKey) -> Option<Instant> {
        self.owned_since(me, key)
    }
}

pub mod root {
    #[deprecated(note = "use `GrantRequest`")]
    pub type Ask = crate::GrantRequest;
    #[deprecated(note = "use `GrantHolder`")]
    pub type Holder = crate::GrantHolder;
    #[deprecated(note = "use `CoherenceStamp`")]
    pub type Moment = crate::CoherenceStamp;
    #[deprecated(note = "use `BeginOutcome`")]
    pub type Begun = crate::BeginOutcome;
    #[deprecated(note = "use `OwnerFn`")]
    pub type Placement = crate::OwnerFn;
    #[deprecated(note = "use `Ownership`")]
    pub type Ring = crate::Ownership;
    #[deprecated(note = "use `RingHistory`")]
    pub type Rings = crate::RingHistory;
    #[deprecated(note = "use `RingChange`")]
    pub type Turned = crate::RingChange;
    #[deprecated(note = "use `INTENT_TIMEOUT_MS`")]
    pub const HOLD_MAX_MS: u64 = crate::INTENT_TIMEOUT_MS;
    #[deprecated(note = "use `PEER_LEASE_MS`")]
    pub const PAIR_LEASE_MS: u64 = crate::PEER_LEASE_MS;

    pub mod holds {
        pub use crate::intent::*;
        #[deprecated(note = "use `intent::WriteIntent`")]
        pub type Hold = crate::intent::WriteIntent;
        #[deprecated(note = "use `intent::INTENT_TIMEOUT`")]
        pub const HOLD_MAX: std::time::Duration = crate::intent::INTENT_TIMEOUT;
    }

    pub mod joint {
        #[deprecated(note = "use `shared_intent::SharedIntents`")]
        pub type JointHolds = crate::shared_intent::SharedIntents;
    }
}

pub mod coherence {
    pub use crate::coherence::{ExportCache as Subject, FilesHandler as Answers};
    #[deprecated(note = "use `coherence::PendingGrant`")]
    pub type Asking = crate::coherence::PendingGrant;
}

pub mod messages {
    #[deprecated(note = "use `messages::FileRequest`")]
    pub type Question = crate::messages::FileRequest;
    #[deprecated(note = "use `messages::Response`")]
    pub type Answer = crate::messages::Response;
    #[deprecated(note = "use `messages::NameResolution`")]
    pub type Named = crate::messages::NameResolution;
    #[deprecated(note = "use `messages::ObjectReply`")]
    pub type Found = crate::messages::ObjectReply;
    #[deprecated(note = "use `messages::PageReply`")]
    pub type Listed = crate::messages::PageReply;
    #[deprecated(note = "use `messages::TARGETS_MAX`")]
    pub const PLACES_MAX: usize = crate::messages::TARGETS_MAX;
}
