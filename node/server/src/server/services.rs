//! The server's optional services: those of a cluster node, and TLS and Kerberos for clients.

use std::sync::Arc;

use forebay_idmap::IdMap;
use forebay_vfs::delegation::DelegationRegistry;

use super::{Server, fencing::Fencing};
use crate::{
    cluster_state::{devices::Devices, locks::SharedLocks, replay_witness::ReplayWitness},
    encryption::{Encryption, Links},
    kerberos::Kerberos,
};

/// What the server of a cluster node has.
#[derive(Debug)]
pub(crate) struct ClusterServices {
    pub(crate) locks: SharedLocks,
    /// The records of non-idempotent calls, which survive this node's failure.
    pub(crate) replay_witness: Arc<ReplayWitness>,
    /// Holds mutations back while those of a failed node may still reach the source.
    pub(crate) fencing: Arc<Fencing>,
    pub(crate) delegation_registry: Arc<dyn DelegationRegistry>,
    /// The TLS configuration of relay links. `None` if nodes do not authenticate each other.
    pub(crate) links: Option<Links>,
    /// The pNFS data servers. `None` if clients cannot reach this node directly.
    pub(crate) devices: Option<Arc<Devices>>,
}

/// How clients are identified, and their calls protected.
#[derive(Clone, Debug, Default)]
pub struct Security {
    /// The mapping of the owner names that clients send. By default every domain is accepted.
    pub ids: Arc<IdMap>,
    pub encryption: Option<Arc<Encryption>>,
    pub kerberos: Option<Arc<Kerberos>>,
}

impl Server {
    /// Whether this server has peers, to which it may relay calls.
    pub(crate) fn is_clustered(&self) -> bool {
        self.cluster.is_some()
    }

    /// The cluster's records of non-idempotent calls, or `None` on a standalone node.
    pub(crate) fn replay_witness(&self) -> Option<&Arc<ReplayWitness>> {
        Some(&self.cluster.as_ref()?.replay_witness)
    }

    /// The delegation registry, or `None` on a standalone node.
    pub(crate) fn delegation_registry(&self) -> Option<&Arc<dyn DelegationRegistry>> {
        Some(&self.cluster.as_ref()?.delegation_registry)
    }

    /// The TLS configuration of relay links.
    pub(crate) fn links(&self) -> Option<&Links> {
        self.cluster.as_ref()?.links.as_ref()
    }

    /// The pNFS data servers, if pNFS is enabled.
    pub fn devices(&self) -> Option<&Arc<Devices>> {
        self.cluster.as_ref()?.devices.as_ref()
    }

    pub fn encryption(&self) -> Option<&Arc<Encryption>> {
        self.security.encryption.as_ref()
    }

    pub fn kerberos(&self) -> Option<&Arc<Kerberos>> {
        self.security.kerberos.as_ref()
    }
}
