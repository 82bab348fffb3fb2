//! The server side of joining: replies to discovery, grants bootstrap votes and admits nodes.
//!
//! Invariants:
//!
//! * A request has no effect unless its HMAC is valid.
//! * A node votes for one candidate at a time, and the vote is on disk before it is sent.
//! * A member never votes, even while it restarts. Nor does a node that has evidence of a cluster, or has not looked.

use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::SystemTime,
};

use async_trait::async_trait;
use bytes::Bytes;
use forebay_meta::{
    Command, MetadataStore, Reply,
    state::{BASE_VERSION, Bytes as Stored, NodeDescription, NodeState},
};
use forebay_proto::cluster::ClusterId;
use parking_lot::Mutex;

use super::{
    InstanceId, JOIN_TOKEN, JoinError,
    auth::TokenKey,
    files::{Membership, MembershipFiles},
    inquiry::InquiryKey,
    load_authority,
    messages::{JoinEnvelope, JoinReply, JoinRequest, MESSAGE_MAX, ReplyEnvelope},
    whereabouts::Whereabouts,
};
use crate::{
    chunks::Refused,
    codec::{decode, encode},
    identity::NodeKey,
    transport::{JoinHandler, PeerAuth},
};

/// Maximum node addresses sent to a joining node, so that the reply fits in a join message. The node learns the rest
/// from the metadata store.
const ADDRESSES_MAX: usize = 64;

/// The join service of one node: handles discovery, bootstrap votes and admission.
pub struct JoinService {
    token: TokenKey,
    files: MembershipFiles,
    pub(super) instance: InstanceId,
    expect: Option<u32>,
    /// The candidate that has this node's vote, and its round. The round is 0 for a vote loaded from disk.
    vote: Mutex<Option<(InstanceId, u64)>>,
    /// Whether a membership is on disk. The node may not be able to admit others yet.
    is_member: AtomicBool,
    /// A draining node admits no others. If it is the last, they continue from its final backup.
    pub(crate) is_draining: AtomicBool,
    pub(super) is_recovering: AtomicBool,
    /// In the joiner's latest round, no seed was a member or rejected the token.
    pub(super) is_alone: AtomicBool,
    /// Nor was there other evidence of a cluster.
    pub(super) may_vote: AtomicBool,
    member: OnceLock<(MetadataStore, Membership)>,
    pub(crate) whereabouts: OnceLock<Arc<Whereabouts>>,
}

impl JoinService {
    /// Creates the service from the vote and membership on disk. It admits no nodes before [`JoinService::open`].
    ///
    /// # Errors
    /// The files cannot be read, or belong to another cluster.
    pub fn new(
        token: TokenKey,
        files: MembershipFiles,
        key: &NodeKey,
        expect: Option<u32>,
    ) -> Result<Arc<Self>, JoinError> {
        let vote = Mutex::new(files.load_vote()?.map(|founder| (founder, 0)));
        // A member that is restarting must not vote to bootstrap a second cluster.
        let is_member = AtomicBool::new(files.membership(&token.name)?.is_some());
        let digest = ring::digest::digest(&ring::digest::SHA256, key.public_key());
        let instance = digest.as_ref()[..16].try_into().expect("a SHA-256 digest has 32 bytes");
        Ok(Arc::new(Self {
            token,
            files,
            instance,
            expect,
            vote,
            is_member,
            is_draining: AtomicBool::new(false),
            is_recovering: AtomicBool::new(false),
            is_alone: AtomicBool::new(false),
            may_vote: AtomicBool::new(false),
            member: OnceLock::new(),
            whereabouts: OnceLock::new(),
        }))
    }

    /// Starts admitting nodes.
    pub fn open(&self, metadata: MetadataStore, membership: Membership) {
        // Set only once per process.
        let _ = self.member.set((metadata, membership));
    }

    /// The current join token: the rotated one in the metadata store if there is one, otherwise the configured one.
    fn token(&self) -> TokenKey {
        self.rotated_token().unwrap_or_else(|| self.token.clone())
    }

    /// The rotated token if there is one, and the configured one.
    pub(super) fn tokens(&self) -> Vec<TokenKey> {
        self.rotated_token().into_iter().chain([self.token.clone()]).collect()
    }

    fn rotated_token(&self) -> Option<TokenKey> {
        let rotated = |(metadata, _): &(MetadataStore, Membership)| {
            metadata
                .read(|state| state.secrets.secret(JOIN_TOKEN).map(|secret| TokenKey::new(secret, &self.token.name)))
        };
        self.member.get().and_then(rotated)
    }

    fn inquiry_token(&self) -> Option<TokenKey> {
        self.member.get()?.0.read(|state| Some(InquiryKey::of(state.identity.as_ref()?).token()))
    }

    /// The reply to `Inquire`.
    pub(super) fn describe(&self) -> JoinReply {
        match self.whereabouts.get() {
            Some(whereabouts) => JoinReply::Introduced(whereabouts.sighting()),
            None if self.is_member.load(Ordering::Acquire) => JoinReply::Member,
            None => JoinReply::Candidate { instance: self.instance, expect: self.expect },
        }
    }

    /// Persists the membership and stops granting votes. Holds the vote lock to exclude a concurrent vote request.
    pub(super) fn become_member(&self, membership: &Membership) -> Result<(), JoinError> {
        let _vote = self.vote.lock();
        self.files.save(membership)?;
        self.is_member.store(true, Ordering::Release);
        Ok(())
    }

    pub(super) fn grant_vote(&self, founder: InstanceId, round: u64) -> bool {
        let mut vote = self.vote.lock();
        if self.is_member.load(Ordering::Acquire) || vote.is_some_and(|(current, _)| current != founder) {
            return false;
        }
        let saved = self.files.save_vote(Some(founder));
        if let Err(error) = &saved {
            tracing::error!(%error, "cannot persist the bootstrap vote; not voting");
            return false;
        }
        let latest = vote.map_or(round, |(_, last)| last.max(round));
        *vote = Some((founder, latest));
        true
    }

    pub(super) fn release_vote(&self, founder: InstanceId, round: u64) -> bool {
        let mut vote = self.vote.lock();
        let is_match = vote.is_some_and(|(current, last)| current == founder && last <= round);
        if is_match && self.files.save_vote(None).is_ok() {
            *vote = None;
        }
        vote.is_none()
    }

    async fn admit(&self, key: Vec<u8>, description: NodeDescription, supported: u32) -> JoinReply {
        let Some((metadata, membership)) = self.member.get() else {
            return JoinReply::Deferred("not a cluster member yet".into());
        };
        if self.is_draining.load(Ordering::Relaxed) {
            return JoinReply::Deferred("it is draining".into());
        }
        let version = metadata.read(|state| state.cluster_version()).max(BASE_VERSION);
        if supported < version {
            tracing::warn!(
                address = description.control,
                supported,
                "refusing a node of too old a release; upgrade it"
            );
            return too_old(version);
        }
        let admitted = admit(metadata, membership, key, description).await;
        admitted.unwrap_or_else(|reason| {
            tracing::warn!(reason, "cannot admit an authenticated node yet");
            JoinReply::Deferred(reason)
        })
    }
}

async fn admit(
    metadata: &MetadataStore,
    membership: &Membership,
    key: Vec<u8>,
    description: NodeDescription,
) -> Result<JoinReply, String> {
    let cluster = ClusterId(membership.cluster.into_bytes());
    let authority = load_authority(metadata, cluster).await?;
    let propose = async |command| metadata.propose(command).await.map_err(|error| error.to_string());
    let node = match propose(Command::AdmitNode { key: Stored(key.clone()) }).await? {
        Reply::Node(node) => node,
        other => return Err(format!("{other:?}")),
    };
    let certificate = authority.issue(node, &key, SystemTime::now()).map_err(|error| error.to_string())?;
    match propose(Command::Join { node, description: description.clone() }).await? {
        Reply::Done => {}
        other => return Err(format!("{other:?}")),
    }
    let addresses = metadata.read(|state| {
        let nodes = state.nodes.iter().filter(|(_, record)| record.state != NodeState::Lost).take(ADDRESSES_MAX);
        nodes.map(|(node, record)| (node.0, record.description.control.clone())).collect()
    });
    tracing::info!(node = node.0, address = description.control, "node admitted to the cluster");
    Ok(JoinReply::Admitted {
        cluster: cluster.0,
        node: node.0,
        authority: authority.certificate().to_vec(),
        certificate,
        addresses,
    })
}

#[async_trait]
impl JoinHandler for JoinService {
    async fn handle_join_request(&self, proof: &PeerAuth, message: Bytes) -> Result<Bytes, Refused> {
        let envelope: JoinEnvelope = decode(&message, MESSAGE_MAX).ok_or(Refused::Protocol)?;
        let is_valid = |token: &TokenKey| token.verify("stranger", &proof.binding, &envelope.mac);
        let of_backups = || self.inquiry_token().filter(|it| envelope.request == JoinRequest::Inquire && is_valid(it));
        let token = Some(self.token()).filter(is_valid).or_else(of_backups).ok_or(Refused::Token)?;
        let has_joined = self.is_member.load(Ordering::Acquire) || self.member.get().is_some();
        let reply = match envelope.request {
            JoinRequest::Join { .. } => too_old(BASE_VERSION),
            JoinRequest::JoinAs { key, description, version } => self.admit(key, description, version).await,
            JoinRequest::Introduce(other) => match self.whereabouts.get() {
                Some(whereabouts) => {
                    whereabouts.learn(&other);
                    JoinReply::Introduced(whereabouts.sighting())
                }
                None => JoinReply::Deferred("not a cluster member yet".into()),
            },
            JoinRequest::Inquire if self.is_recovering.load(Ordering::SeqCst) => JoinReply::Member,
            JoinRequest::Inquire => self.describe(),
            _ if has_joined => JoinReply::Member,
            JoinRequest::Hello => JoinReply::Candidate { instance: self.instance, expect: self.expect },
            JoinRequest::Vote { founder, round } => {
                JoinReply::Voted(self.may_vote.load(Ordering::SeqCst) && self.grant_vote(founder, round))
            }
            JoinRequest::Release { founder, round } => JoinReply::Voted(!self.release_vote(founder, round)),
        };
        Ok(encode(&ReplyEnvelope { mac: token.mac("door", &proof.binding), reply }))
    }
}

fn too_old(version: u32) -> JoinReply {
    JoinReply::Deferred(format!("the cluster needs version {version}: install a newer release on this node"))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    /// A restarting member briefly cannot admit nodes. It must not vote to bootstrap another cluster in that time.
    #[test]
    fn member_never_votes_to_bootstrap() {
        let directory = tempfile::tempdir().unwrap();
        let files = MembershipFiles::open(directory.path()).unwrap();
        let key = files.key().unwrap();
        let service =
            || JoinService::new(TokenKey::new(b"0123456789abcdef", "c"), files.clone(), &key, Some(3)).unwrap();
        let before = service();
        assert!(before.grant_vote([1; 16], 5) && !before.grant_vote([2; 16], 6) && before.release_vote([1; 16], 5));
        assert!(
            before.grant_vote([1; 16], 7) && !before.release_vote([1; 16], 5),
            "a late release does not cancel a newer vote"
        );
        assert!(before.release_vote([1; 16], 7));
        let membership = Membership {
            name: "c".into(),
            cluster: uuid::Uuid::from_u128(7),
            node: 4,
            authority: vec![],
            certificate: vec![],
            issued: 0,
            begins_with: None,
            known: BTreeMap::new(),
        };
        before.become_member(&membership).unwrap();
        assert!(!before.grant_vote([1; 16], 8), "a member does not vote");
        assert!(!service().grant_vote([1; 16], 9), "and after a restart");
    }
}
