//! Kerberos authentication of clients: the keytab, and the GSS contexts of this node and others.
//!
//! Invariants: file access and work on large messages run on blocking threads, never on a connection's task. An unknown
//! context is not an error, since the client creates a new one by itself.

mod peer_contexts;
mod table;
mod window;

use std::{
    net::IpAddr,
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use forebay_cluster::control::ThisNode;
use forebay_gss::{Accepted, Acceptor, Context, GssError};
use forebay_proto::{limits::OPAQUE_LIMIT, xdr::Opaque};
use metrics::{Gauge, gauge};
use parking_lot::{Mutex, RwLock};
use ring::rand::{SecureRandom as _, SystemRandom};
use tokio::sync::Semaphore;

use self::{
    peer_contexts::{ExportedContext, PeerContexts},
    table::Table,
    window::Window,
};
pub use self::{table::Handle, window::WINDOW};
use crate::users::UserKey;

/// The service name of the keys (RFC 5661 §2.2.1.1.1.1).
const SERVICE: &str = "nfs";
/// Maximum number of contexts, at five kilobytes each: enough for hundreds of machines with dozens of users.
const CONTEXTS_MAX: usize = 32 << 10;
/// Maximum number of contexts per address, which many clients may share.
const CONTEXTS_PER_ADDRESS_MAX: usize = 8 << 10;
/// Maximum number of contexts being established concurrently.
const ESTABLISHING_MAX: usize = 32;
/// Maximum lifetime of a context, whatever its ticket says.
const LIFETIME_MAX: Duration = Duration::from_secs(7 * 86_400);
/// Messages from this size on are processed on a blocking thread. The library takes 10 ms per megabyte.
const OFFLOAD_BYTES: usize = 16 << 10;

/// A GSS context and its user.
#[derive(Debug)]
pub struct Peer {
    context: Context,
    /// The exported context, for other nodes and for processing large messages in parallel.
    exported: Bytes,
    /// For example `ann@FARM.EXAMPLE`.
    pub principal: Opaque<OPAQUE_LIMIT>,
    /// The local user that the principal maps to.
    pub local: Option<UserKey>,
    window: Mutex<Window>,
    expires: Instant,
}

impl Peer {
    fn new(exported: Bytes, principal: String, local: Option<String>, lifetime: Duration) -> Result<Self, GssError> {
        let context = Context::import(&exported)?;
        // The limit exceeds the length of any real principal.
        let principal = Opaque::new(principal).unwrap_or_default();
        let local = local.map(|name| UserKey::Name(name.into()));
        let expires = Instant::now() + lifetime.min(LIFETIME_MAX);
        Ok(Self { context, exported, principal, local, window: Mutex::default(), expires })
    }

    /// Records a sequence number in the replay window. Returns whether it is new.
    pub(crate) fn accept_sequence(&self, sequence: u32) -> bool {
        self.window.lock().accept(sequence)
    }

    /// Verifies the MIC of a short message.
    pub fn verify(&self, message: &[u8], signature: &[u8]) -> bool {
        self.context.verify(message, signature).is_ok()
    }

    /// Computes the MIC of a short message.
    ///
    /// # Errors
    ///
    /// The GSS library fails.
    pub fn sign(&self, message: &[u8]) -> Result<Bytes, GssError> {
        self.context.sign(message)
    }

    /// Runs `work` on a message, on a blocking thread if the message is large.
    ///
    /// # Errors
    ///
    /// `work` fails, for example on an invalid message, or the context cannot be imported.
    pub async fn work<T: Send + 'static>(
        &self,
        message: Bytes,
        work: impl FnOnce(&Context, &[u8]) -> Result<T, GssError> + Send + 'static,
    ) -> Result<T, GssError> {
        if message.len() < OFFLOAD_BYTES {
            return work(&self.context, &message);
        }
        let exported = self.exported.clone();
        run_blocking(move || work(&Context::import(&exported)?, &message)).await
    }
}

/// Runs slow work on a blocking thread.
async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, GssError> + Send + 'static,
) -> Result<T, GssError> {
    tokio::task::spawn_blocking(work).await.unwrap_or_else(|_| Err(GssError::Missing("the GSS task failed".into())))
}

/// What a node needs to accept Kerberos.
#[derive(Debug)]
pub struct Kerberos {
    acceptor: Arc<Acceptor>,
    peers: RwLock<Table<Peer>>,
    establishing: Semaphore,
    epoch: u32,
    peer_contexts: Option<PeerContexts>,
    count: Gauge,
}

impl Kerberos {
    /// Loads a keytab. `epoch` is the process's boot epoch. With `node`, clients can use a context at any node, whichever
    /// has created it.
    ///
    /// # Errors
    ///
    /// The GSS library is missing, or the keytab has no key for `nfs`.
    pub fn new(keytab: &Path, epoch: u32, node: Option<&ThisNode>) -> Result<Arc<Self>, GssError> {
        let acceptor = Arc::new(Acceptor::new(keytab, SERVICE)?);
        Ok(Arc::new_cyclic(|this| Self {
            acceptor,
            peers: RwLock::new(Table::new(CONTEXTS_MAX, CONTEXTS_PER_ADDRESS_MAX)),
            establishing: Semaphore::new(ESTABLISHING_MAX),
            epoch,
            peer_contexts: node.map(|node| PeerContexts::start(node, this.clone())),
            count: gauge!("forebay_kerberos_contexts"),
        }))
    }

    /// Creates a context from a client's initial token. Returns its handle, the context and the reply token.
    ///
    /// # Errors
    ///
    /// The token is not a valid ticket for any of the keys.
    pub async fn accept(&self, address: IpAddr, token: Bytes) -> Result<(Handle, Arc<Peer>, Bytes), GssError> {
        let _permit = self.establishing.acquire().await;
        let acceptor = self.acceptor.clone();
        let accepted = run_blocking(move || {
            let Accepted { context, token, principal, local, lasts: lifetime } = acceptor.accept(&token)?;
            Ok((Peer::new(context.export()?, principal, local, lifetime)?, token))
        });
        let (peer, token) = accepted.await?;
        let mut handle = Handle::default();
        handle[..4].copy_from_slice(&self.epoch.to_be_bytes());
        SystemRandom::new()
            .fill(&mut handle[4..])
            .map_err(|_| GssError::Missing("the random number generator failed".into()))?;
        Ok((handle, self.add(handle, address, peer), token))
    }

    /// Finds a context by its handle, at this node or at the one that created it.
    pub async fn find(&self, handle: &[u8], address: IpAddr) -> Option<Arc<Peer>> {
        let handle: Handle = handle.try_into().ok()?;
        if let Some(peer) = self.find_local(&handle) {
            return Some(peer);
        }
        let exported = self.peer_contexts.as_ref()?.fetch(handle).await?;
        let ExportedContext { context, principal, local, seconds } = exported;
        let lifetime = Duration::from_secs(seconds);
        let peer = run_blocking(move || Peer::new(context.into(), principal, local, lifetime)).await;
        let peer = peer.inspect_err(|error| tracing::warn!(%error, "cannot import a peer's GSS context"));
        Some(self.add(handle, address, peer.ok()?))
    }

    fn find_local(&self, handle: &Handle) -> Option<Arc<Peer>> {
        self.peers.read().find(handle, Instant::now()).cloned()
    }

    fn add(&self, handle: Handle, address: IpAddr, peer: Peer) -> Arc<Peer> {
        let mut peers = self.peers.write();
        let peer = peers.add(handle, (address, peer.expires), Arc::new(peer), Instant::now());
        self.count.set(peers.len() as f64);
        peer
    }

    /// Removes a context that the client has destroyed.
    pub fn remove(&self, handle: &[u8]) {
        let Ok(handle) = handle.try_into() else { return };
        let mut peers = self.peers.write();
        peers.remove(&handle);
        self.count.set(peers.len() as f64);
    }
}
