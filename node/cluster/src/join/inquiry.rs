//! Asks whether a cluster runs, for a node that is about to continue it.

use std::{collections::BTreeSet, net::SocketAddr, sync::Arc};

use forebay_meta::state::Identity;
use futures_util::future::join_all;
use ring::hmac;
use serde::{Deserialize, Serialize};

use super::{
    auth::TokenKey,
    client,
    messages::{JoinReply, JoinRequest, Sighting},
    seeds::Seeds,
};
use crate::{
    host::{JoinTransport, TlsJoin},
    options::ClusterConfig,
};

/// Lets the holder of a backup ask the members what they are, whatever its join token. It permits nothing else.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InquiryKey([u8; 32]);

impl std::fmt::Debug for InquiryKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("InquiryKey")
    }
}

impl InquiryKey {
    pub fn of(identity: &Identity) -> Self {
        let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &identity.handle_key), b"forebay inquiry v1");
        Self(tag.as_ref().try_into().expect("SHA-256 has 32 bytes"))
    }

    /// A restore may give the cluster another name.
    pub(super) fn token(&self) -> TokenKey {
        TokenKey::new(&self.0, "")
    }
}

/// A node's means of asking before it listens.
pub struct Inquiry {
    transport: Arc<dyn JoinTransport>,
    seeds: Arc<dyn Seeds>,
    token: TokenKey,
}

impl std::fmt::Debug for Inquiry {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Inquiry").field("seeds", &self.seeds).finish_non_exhaustive()
    }
}

impl Inquiry {
    pub fn new(config: &ClusterConfig, transport: Arc<dyn JoinTransport>, seeds: Arc<dyn Seeds>) -> Self {
        Self { transport, seeds, token: TokenKey::new(config.token.0.as_bytes(), &config.name) }
    }

    pub async fn seeds(&self) -> Vec<String> {
        self.seeds.names().await.unwrap_or_default()
    }

    /// The members of the cluster with this ID that have a quorum, among the nodes at `addresses`.
    pub async fn with_quorum(&self, cluster: &str, key: Option<&InquiryKey>, addresses: &[String]) -> Vec<Sighting> {
        let resolved = join_all(addresses.iter().map(|name| client::resolve(&*self.seeds, name))).await;
        let addresses: BTreeSet<SocketAddr> = resolved.into_iter().flatten().flatten().collect();
        let tokens: Vec<_> = [self.token.clone()].into_iter().chain(key.map(InquiryKey::token)).collect();
        let ask = |address| client::call_with_any(&*self.transport, &tokens, address, &JoinRequest::Inquire);
        let is_wanted = |it: &Sighting| it.has_quorum && uuid::Uuid::from_bytes(it.cluster).to_string() == cluster;
        let sighting = |reply| if let Some(JoinReply::Introduced(it)) = reply { Some(it) } else { None };
        join_all(addresses.into_iter().map(ask)).await.into_iter().filter_map(sighting).filter(is_wanted).collect()
    }
}

/// Join requests over TLS.
pub fn tls_transport() -> Arc<dyn JoinTransport> {
    Arc::new(TlsJoin)
}

/// The control address that a node with this configuration advertises.
pub async fn control_address(config: &ClusterConfig) -> Option<String> {
    let listen = config.control;
    let host = crate::address::advertised(config.advertise, listen.ip(), &config.seeds).await.ok()?;
    Some(crate::address::on_host(listen, host))
}
