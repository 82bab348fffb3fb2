//! The heads of file servers at which each member sends mutations, and must be fenced if it fails.

use std::{collections::BTreeMap, net::SocketAddr};

use serde::{Deserialize, Serialize};

use super::{
    changes::{Changes, Damaged, Table, decode_row},
    nodes::NodeId,
};

/// One address of a file server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Head {
    pub address: SocketAddr,
    /// A digest of the server owner and scope, which the addresses of one head share.
    pub server: u64,
    /// How long the head keeps the session of a silent client.
    pub lease_seconds: u32,
}

/// The prefix of the keys in [`Table::Facts`].
pub(super) const HEADS: &[u8] = b"heads/";
/// RFC 8881 §3.3: NFS4_OPAQUE_LIMIT.
const OWNER_MAX: usize = 1_024;

/// By node and client owner.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Heads(BTreeMap<(NodeId, String), Head>);

fn key((node, owner): &(NodeId, String)) -> Vec<u8> {
    [HEADS, &node.0.to_be_bytes(), owner.as_bytes()].concat()
}

impl Heads {
    pub(crate) fn of(&self, node: NodeId, owner: &str) -> Option<Head> {
        self.0.get(&(node, owner.to_owned())).copied()
    }

    pub(super) fn set(&mut self, of: (NodeId, String), head: Head, changes: &mut Changes) -> Result<(), &'static str> {
        if of.1.len() > OWNER_MAX {
            return Err("the client owner is longer than 1024 bytes");
        }
        changes.put(Table::Facts, key(&of), &(&of, head));
        self.0.insert(of, head);
        Ok(())
    }

    pub(super) fn remove(&mut self, node: NodeId, changes: &mut Changes) {
        for (of, _) in self.0.extract_if(.., |of, _| of.0 == node) {
            changes.remove(Table::Facts, key(&of));
        }
    }

    pub(super) fn rows(&self, changes: &mut Changes) {
        self.0.iter().for_each(|row| changes.put(Table::Facts, key(row.0), &row));
    }

    pub(super) fn load(&mut self, value: &[u8]) -> Result<(), Damaged> {
        self.0.extend([decode_row::<((NodeId, String), Head)>(Table::Facts, value)?]);
        Ok(())
    }
}
