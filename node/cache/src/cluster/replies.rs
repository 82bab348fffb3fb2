//! Converts the replies of file owners to the results of a source.
use std::{sync::Arc, time::Duration};

use forebay_coherence::{
    coherence::PendingGrant,
    messages::{AttributeGrant, LookupReply, ObjectReply, Validity},
};
use forebay_meta::state::NodeId;
use forebay_vfs::remote::{AttributeSource, Data, LookupResult, LookupTarget, ObjectInfo, OwnerGrant};

/// A grant from a file owner, with the request that it answers.
#[derive(Debug)]
struct ReceivedGrant {
    content: u64,
    is_stable: bool,
    age: Duration,
    pending: Arc<PendingGrant>,
    from: NodeId,
    incarnation: u64,
}

impl OwnerGrant for ReceivedGrant {
    fn content(&self) -> u64 {
        self.content
    }
    fn is_stable(&self) -> bool {
        self.is_stable
    }
    fn age(&self) -> Duration {
        self.age
    }
    fn number(&self) -> u64 {
        self.pending.number
    }
    fn accept(&self) {
        self.pending.accept(self.from, self.incarnation);
    }
}

/// Converts a file owner's reply to a lookup result.
pub(super) fn lookup_result(
    node: NodeId,
    target: &LookupTarget,
    pending: Arc<PendingGrant>,
    reply: LookupReply,
) -> LookupResult {
    let LookupReply { directory, object } = reply;
    let (dir_pending, object_pending) = match target {
        LookupTarget::Object(_) => (None, Some(pending)),
        LookupTarget::Name(..) => (Some(pending), None),
    };
    let directory_from = directory.as_ref().map(|grant| origin_of(node, grant, dir_pending)).unwrap_or_default();
    let object = object.map(|found| object_info(node, found, object_pending));
    LookupResult { directory: directory.map(|grant| grant.attributes), directory_from, object }
}

fn object_info(node: NodeId, found: ObjectReply, pending: Option<Arc<PendingGrant>>) -> ObjectInfo {
    let ObjectReply { id, grant, access, data } = found;
    let attributes_from = origin_of(node, &grant, pending);
    let size = grant.attributes.size;
    let data = data.map(|bytes| Data { eof: bytes.len() as u64 >= size, bytes });
    ObjectInfo { id, attributes: grant.attributes, access, data, attributes_from }
}

/// The origin of the attributes in a file owner's reply. It is the owner only if they come with a grant.
pub(super) fn origin_of(from: NodeId, grant: &AttributeGrant, pending: Option<Arc<PendingGrant>>) -> AttributeSource {
    match (grant.validity, pending) {
        (Validity::Unverified, _) => AttributeSource::Unverified,
        (Validity::Tentative, _) => AttributeSource::Tentative,
        (Validity::Believe(incarnation), Some(pending)) => {
            let age = Duration::from_millis(u64::from(grant.age_ms));
            let (content, is_stable) = (grant.content, grant.is_stable);
            AttributeSource::Owner(Arc::new(ReceivedGrant { content, is_stable, age, pending, from, incarnation }))
        }
        // The owner relayed attributes for a single use.
        _ => AttributeSource::Source,
    }
}
