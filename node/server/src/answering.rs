//! Peer requests about client leases and conflicting opens.

use std::sync::{Arc, Weak};

use async_trait::async_trait;
use bytes::Bytes;
use forebay_cluster::{
    control::{Answerer, MESSAGE_MAX, ThisNode, Topic},
    form::decode,
};
use forebay_meta::{MetadataStore, state::NodeId};
use forebay_proto::nfs4::ClientId;

use crate::{
    server::Server,
    shared::locks::{Question, SharedLocks},
    state::FileKey as TableKey,
};

impl SharedLocks {
    /// Creates this node's view of the cluster's locks, and registers the handler for peers' requests.
    pub fn begin(node: &ThisNode, server: &Arc<Server>) -> Arc<Self> {
        let (plane, control) = (node.plane.clone(), node.control.clone());
        let locks = Self { plane, me: node.me, home: server.home(), control };
        let answers = Answers { plane: node.plane.clone(), server: Arc::downgrade(server) };
        node.register(Topic::State, Arc::new(answers));
        Arc::new(locks)
    }

    /// Expires a client of any node if its lease is over. Returns whether its state is now freed.
    pub async fn expire(&self, server: &Server, holder: ClientId) -> bool {
        // Locks under a former client ID belong to the client that may reclaim them.
        let known = self.plane.read(|state| {
            let holder = state.locks.heir(holder.0).unwrap_or(holder.0);
            state.clients.client(holder).map(|record| (ClientId(holder), record.home.node))
        });
        match known {
            Some((holder, home)) if home == self.me => server.expire_if_over(holder).await,
            Some((holder, home)) => self.ask(home, &Question::Expire { clientid: holder.0 }).await == Some(1),
            // The client was removed, or this replica does not have its record yet.
            None => match server.is_on_record(holder).await {
                Ok(true) => true,
                Ok(false) => {
                    server.supersede(holder);
                    true
                }
                Err(_) => false,
            },
        }
    }
}

/// The handler for [`Topic::State`].
struct Answers {
    plane: MetadataStore,
    server: Weak<Server>,
}

#[async_trait]
impl Answerer for Answers {
    async fn answer(&self, _from: NodeId, message: Bytes) -> Option<Bytes> {
        let question: Question = decode(&message, MESSAGE_MAX)?;
        let server = self.server.upgrade()?;
        let answer: u64 = match question {
            Question::Expire { clientid } => u64::from(server.expire_if_over(ClientId(clientid)).await),
            Question::Opens { file, clientid, owner, access, deny } => {
                // The share reservation was committed before this request was sent, so the replica has it after
                // catching up.
                self.plane.catch_up().await.ok()?;
                // During the grace period, opens that will be reclaimed are not known yet.
                if server.in_grace() {
                    return None;
                }
                let file = TableKey(file);
                let find = || {
                    server.files.of(file).opened_against(file, (ClientId(clientid), &owner), access.into(), deny.into())
                };
                let mut holder = find();
                // Drop the opens of clients that have since re-registered at another node.
                let is_gone = |holder: &ClientId| !self.plane.read(|state| state.clients.is_recorded(holder.0));
                while let Some(gone) = holder.filter(is_gone) {
                    server.supersede(gone);
                    holder = find();
                }
                match holder {
                    // The holder's lease may have expired.
                    Some(holder) if server.expire_if_over(holder).await => 0,
                    Some(holder) => holder.0,
                    None => 0,
                }
            }
        };
        Some(Bytes::copy_from_slice(&answer.to_be_bytes()))
    }
}
