//! The machine on which each member runs. Backups have these rows, so a recovery can ask whether the machines are gone.

use std::collections::BTreeMap;

use super::{
    changes::{Changes, Damaged, Table, decode_row},
    nodes::NodeId,
};

/// The prefix of the keys in [`Table::Facts`].
pub(super) const MACHINE: &[u8] = b"machine/";
/// Enough for any host name with a port.
const NAME_MAX: usize = 300;

/// Each member's instance in its Auto Scaling group, or `None` if it is in no group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Machines(pub(super) BTreeMap<NodeId, Option<String>>);

fn key(node: NodeId) -> Vec<u8> {
    [MACHINE, &node.0.to_be_bytes()].concat()
}

impl Machines {
    pub(super) fn set(
        &mut self,
        node: NodeId,
        name: Option<String>,
        changes: &mut Changes,
    ) -> Result<(), &'static str> {
        if name.as_ref().is_some_and(|name| name.len() > NAME_MAX) {
            return Err("the machine's name is longer than 300 bytes");
        }
        changes.put(Table::Facts, key(node), &(node, &name));
        self.0.insert(node, name);
        Ok(())
    }

    pub(super) fn remove(&mut self, node: NodeId, changes: &mut Changes) {
        if self.0.remove(&node).is_some() {
            changes.remove(Table::Facts, key(node));
        }
    }

    pub(super) fn rows(&self, changes: &mut Changes) {
        self.0.iter().for_each(|row| changes.put(Table::Facts, key(*row.0), &row));
    }

    pub(super) fn load(&mut self, value: &[u8]) -> Result<(), Damaged> {
        self.0.extend([decode_row::<(NodeId, Option<String>)>(Table::Facts, value)?]);
        Ok(())
    }
}
