//! Sends clients that reconnect to a draining node back to the load balancer, which chooses again.
//!
//! A session that was relayed through this node would soon lose its back channel, and an idle client would not notice.
//! The node therefore closes the connection instead of running the call. Linux reconnects at once and retransmits.

use std::sync::atomic::{AtomicBool, Ordering};

use forebay_proto::nfs4::OpNumber;
use xxhash_rust::xxh3::xxh3_64;

use super::route::{RoutingKey, awaits_adoption, has_adopter};
use crate::server::Server;

/// Whether a connection is redirected.
#[derive(Debug, Default)]
pub(super) struct Redirect {
    is_due: AtomicBool,
    is_exempt: AtomicBool,
}

impl Redirect {
    pub(super) fn is_due(&self) -> bool {
        self.is_due.load(Ordering::Relaxed)
    }

    /// Decides from a COMPOUND. `operations` is what follows its header.
    pub(super) fn observe(&self, server: &Server, operations: &[u8], is_first: bool) {
        let counts = &server.redirects;
        if !counts.has_begun() || self.is_exempt.load(Ordering::Relaxed) {
            return;
        }
        let begins_with = |number: OpNumber| operations.starts_with(&(number as u32).to_be_bytes());
        // Clients that open a connection with these, as a mount or another cache does, may take a close for a failure.
        if begins_with(OpNumber::ExchangeId) || begins_with(OpNumber::BindConnToSession) {
            return self.is_exempt.store(true, Ordering::Relaxed);
        }
        // In both cases no other call is running, which would keep the connection open but unread.
        let hash = match RoutingKey::parse(operations) {
            Some(RoutingKey::Session(id)) if is_first && server.sessions.find(&id).is_err() => xxh3_64(&id.0),
            Some(RoutingKey::Client(id)) if awaits_adoption(server, id) => xxh3_64(&id.0.to_be_bytes()),
            _ => return,
        };
        let decision = if has_adopter(server) && counts.try_add(hash) { &self.is_due } else { &self.is_exempt };
        decision.store(true, Ordering::Relaxed);
    }
}
