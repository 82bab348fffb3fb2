//! Asks other machines what they are, through their join endpoints. This needs neither a membership nor a quorum.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{Arc, atomic::Ordering},
};

use futures_util::future::join_all;

use super::{
    client,
    messages::{JoinReply, JoinRequest, Sighting},
    seeds::Seeds,
    service::JoinService,
};
use crate::host::Host;

/// What a machine says about its node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// It is not a member. The value is a digest of its key.
    New([u8; 16]),
    Member(Sighting),
    /// It does not respond, is opening its replica, or is about to recover the cluster.
    Unknown,
}

impl From<Option<JoinReply>> for Answer {
    fn from(reply: Option<JoinReply>) -> Self {
        match reply {
            Some(JoinReply::Candidate { instance, .. }) => Self::New(instance),
            Some(JoinReply::Introduced(sighting)) => Self::Member(sighting),
            _ => Self::Unknown,
        }
    }
}

/// A node's means of asking.
#[derive(Clone)]
pub struct Census {
    pub(crate) host: Arc<dyn Host>,
    pub(crate) service: Arc<JoinService>,
    pub seeds: Arc<dyn Seeds>,
}

impl std::fmt::Debug for Census {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Census").field("seeds", &self.seeds).finish_non_exhaustive()
    }
}

impl Census {
    /// What this node would answer if it were not recovering.
    pub fn me(&self) -> Answer {
        Some(self.service.describe()).into()
    }

    /// Not for a member whose replica is still opening, nor for a node that has just joined.
    pub fn is_new(&self) -> bool {
        matches!(self.me(), Answer::New(_))
    }

    /// Whether this node is a new one whose latest round has found no member.
    pub fn is_alone(&self) -> bool {
        self.is_new() && self.service.is_alone.load(Ordering::SeqCst)
    }

    /// While this is set, the others get [`Answer::Unknown`] from this node.
    pub fn set_recovering(&self, is_recovering: bool) {
        self.service.is_recovering.store(is_recovering, Ordering::SeqCst);
    }

    /// The answers of the named machines, other than this one.
    pub async fn ask(&self, names: &[String]) -> BTreeMap<String, Answer> {
        let own = self.seeds.own_name();
        let ask = async |name: &String| {
            let address = client::resolve(&*self.seeds, name).await.ok().and_then(|found| found.first().copied());
            self.call(address?, &JoinRequest::Inquire).await
        };
        let others: Vec<_> = names.iter().filter(|name| Some(*name) != own.as_ref()).collect();
        let replies = join_all(others.iter().map(|name| ask(name))).await;
        others.into_iter().cloned().zip(replies.into_iter().map(Answer::from)).collect()
    }

    /// Tries the configured token too, because new nodes and a restored cluster do not know the rotated one.
    pub(super) async fn call(&self, address: SocketAddr, request: &JoinRequest) -> Option<JoinReply> {
        client::call_with_any(self.host.join_transport(), &self.service.tokens(), address, request).await
    }
}
