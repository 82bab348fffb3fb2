//! The names of earlier releases. Each module is re-exported where its items were.

use forebay_meta::{State, state::NodeId};

use crate::View;

impl View {
    #[doc(hidden)]
    #[deprecated(note = "use `if_changed`")]
    pub fn news(state: &State, (me, epoch): (NodeId, u32), previous: Option<&Self>) -> Option<Self> {
        Self::if_changed(state, (me, epoch), previous)
    }
}

#[cfg(feature = "member")]
impl crate::membership::Cluster {
    /// Leaves the ring gracefully, and waits until the quorum does not need this node. `current_ring` returns the ring
    /// epoch that this node currently uses.
    pub async fn leave(&self, current_ring: impl Fn() -> u64) {
        self.leave_ring(move |epoch| async move {
            while current_ring() < epoch {
                tokio::time::sleep(crate::membership::VIEW_POLL_INTERVAL).await;
            }
        })
        .await;
    }
}

pub mod root {
    use forebay_meta::{State, state::NodeId};

    #[deprecated(note = "use `PEER_LEASE_MS`")]
    pub const PAIR_LEASE_MS: u64 = crate::PEER_LEASE_MS;

    #[deprecated(note = "use `PeerSet::Live.ids`")]
    pub fn others(state: &State, me: NodeId) -> Vec<NodeId> {
        crate::peer_set::PeerSet::Live.ids(state, me)
    }

    #[cfg(feature = "member")]
    pub mod enter {
        pub use crate::join::unix_seconds as seconds;
        pub use crate::join::*;
        #[deprecated(note = "use `JoinError`")]
        pub type EnterError = crate::join::JoinError;
        #[deprecated(note = "use `MembershipFiles`")]
        pub type Files = crate::join::MembershipFiles;
        #[deprecated(note = "use `JoinService`")]
        pub type Gate = crate::join::JoinService;
        #[deprecated(note = "use `Joiner`")]
        pub type Entering<'a> = crate::join::Joiner<'a>;
    }

    pub mod form {
        pub use crate::codec::*;
    }

    #[cfg(feature = "member")]
    pub mod life {
        use std::time::Duration;

        pub use crate::membership::*;
        #[deprecated(note = "use `LEASE_TICK`")]
        pub const LEAD: Duration = crate::membership::LEASE_TICK;
        #[deprecated(note = "use `VOTER_CHECK_INTERVAL`")]
        pub const KEEP: Duration = crate::membership::VOTER_CHECK_INTERVAL;
        #[deprecated(note = "use `VIEW_POLL_INTERVAL`")]
        pub const POLL: Duration = crate::membership::VIEW_POLL_INTERVAL;
    }
}

#[cfg(feature = "member")]
pub mod address {
    pub use crate::address::advertised as to_tell;
}

#[cfg(feature = "member")]
pub mod chunks {
    #[deprecated(note = "use `FillNotifier`")]
    pub type Coming = crate::chunks::FillNotifier;
}

pub mod control {
    pub use crate::control::Handler as Answerer;
    #[deprecated(note = "use `Handlers`")]
    pub type Answerers = crate::control::Handlers;
}

#[cfg(feature = "member")]
pub mod identity {
    pub use crate::identity::{unauthenticated_client as unproved_client, unauthenticated_server as unproved_server};
    #[deprecated(note = "use `NODE_VALIDITY`")]
    pub const NODE_LIFE: std::time::Duration = crate::identity::NODE_VALIDITY;
    #[deprecated(note = "use `UNAUTHENTICATED_NAME`")]
    pub const UNPROVED: &str = crate::identity::UNAUTHENTICATED_NAME;
}

pub mod listen {
    #[deprecated(note = "use `Acceptor`")]
    pub type Accepting = crate::listen::Acceptor;
}

#[cfg(feature = "member")]
pub mod transport {
    pub use crate::transport::JoinHandler as Door;
    #[deprecated(note = "use `PeerAuth`")]
    pub type Proof = crate::transport::PeerAuth;
    #[deprecated(note = "use `ControlListener`")]
    pub type Listening = crate::transport::ControlListener;
    #[deprecated(note = "use `AddressLookup`")]
    pub type Find = crate::transport::AddressLookup;
    #[deprecated(note = "use `ControlChannels`")]
    pub type Calling = crate::transport::ControlChannels;
    #[deprecated(note = "use `JoinConnection`")]
    pub type Knocking = crate::transport::JoinConnection;
}

#[cfg(feature = "member")]
mod methods {
    use std::{net::SocketAddr, path::Path, sync::Arc, time::Duration};

    use bytes::Bytes;
    use forebay_meta::state::NodeId;
    use rustls::pki_types::CertificateDer;
    use tokio::net::TcpListener;
    use tonic::transport::Channel;

    use crate::{
        chunks::{ChunkProvider, PeerMetrics},
        control::Handlers,
        identity::{IdentityError, PeerIdentity},
        join::{JoinError, Membership, MembershipFiles},
        membership::Cluster,
        transport::{ControlChannels, ControlListener, JoinConnection, JoinHandler},
    };

    impl MembershipFiles {
        #[doc(hidden)]
        #[deprecated(note = "use `save`")]
        pub fn keep(&self, membership: &Membership) -> Result<(), JoinError> {
            self.save(membership)
        }

        #[doc(hidden)]
        #[deprecated(note = "use `reset`")]
        pub fn begin_anew(&self, data_dir: &Path) -> Result<(), JoinError> {
            self.reset(data_dir)
        }
    }

    impl PeerIdentity {
        #[doc(hidden)]
        #[deprecated(note = "use `is_authenticated`")]
        pub fn is_proved(&self, certificates: &[CertificateDer<'static>], node: NodeId) -> bool {
            self.is_authenticated(certificates, node)
        }
    }

    impl Cluster {
        #[doc(hidden)]
        #[deprecated(note = "use `serve_chunks`")]
        pub fn give_chunks(&self, provider: Arc<dyn ChunkProvider>) {
            self.serve_chunks(provider);
        }

        #[doc(hidden)]
        #[deprecated(note = "use `announce_departure`")]
        pub async fn say_goodbye(&self) {
            self.announce_departure().await;
        }

        #[doc(hidden)]
        #[deprecated(note = "use `until_removed`")]
        pub async fn forgotten(&self) -> JoinError {
            self.until_removed().await
        }
    }

    impl ControlListener {
        #[doc(hidden)]
        #[deprecated(note = "use `start`")]
        pub fn begin(
            listener: TcpListener,
            join_handler: Arc<dyn JoinHandler>,
            metrics: Arc<PeerMetrics>,
        ) -> Result<Arc<Self>, IdentityError> {
            Self::start(listener, join_handler, metrics)
        }

        #[doc(hidden)]
        #[deprecated(note = "use `handlers`")]
        pub fn answerers(&self) -> &Arc<Handlers> {
            self.handlers()
        }
    }

    impl ControlChannels {
        #[doc(hidden)]
        #[deprecated(note = "use `channel_with_fallback`")]
        pub fn channel_wherever(&self, node: NodeId, fallback: Option<SocketAddr>) -> Channel {
            self.channel_with_fallback(node, fallback)
        }
    }

    impl JoinConnection {
        #[doc(hidden)]
        #[deprecated(note = "use `connect`")]
        pub async fn at(address: SocketAddr) -> Result<Self, String> {
            Self::connect(address).await
        }

        #[doc(hidden)]
        #[deprecated(note = "use `call`")]
        pub async fn ask(&mut self, message: Bytes, timeout: Duration) -> Result<Bytes, String> {
            self.call(message, timeout).await
        }
    }
}
