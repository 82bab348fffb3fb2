//! The floating addresses: which nodes can hold each, which node should, and which one does.
//!
//! The leader chooses an address's target outside the state machine. The target takes the address over, and then claims
//! it.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
};

use forebay_proto::cluster::NodeId;
use serde::{Deserialize, Serialize};

use super::changes::{Changes, Damaged, Table, decode_row};

/// The prefix of all keys in [`Table::Facts`].
pub(super) const FLOATING: &[u8] = b"floating ";
/// Maximum number of floating addresses.
pub const ADDRESSES_MAX: usize = 1_024;

/// The addresses that one process of a node can hold.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddressOffer {
    /// The boot epoch of the process.
    pub epoch: u32,
    pub addresses: Arc<BTreeSet<IpAddr>>,
    /// How many of them it takes at most.
    pub capacity: usize,
}

impl AddressOffer {
    pub fn new(epoch: u32, addresses: Arc<BTreeSet<IpAddr>>, capacity: usize) -> Self {
        Self { epoch, addresses, capacity }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddressAssignment {
    /// The node that should hold the address.
    pub target: NodeId,
    /// The last node that has claimed it.
    pub holder: Option<NodeId>,
}

impl AddressAssignment {
    pub fn new(target: NodeId, holder: Option<NodeId>) -> Self {
        Self { target, holder }
    }

    /// Whether the address is not being moved.
    pub fn is_settled(self) -> bool {
        self.holder == Some(self.target)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AddressChange {
    Offer(NodeId, AddressOffer),
    /// Sets targets. `None` removes an address.
    Assign(Vec<(IpAddr, Option<NodeId>)>),
    /// Makes a node the holder, if it is the target.
    Claim(IpAddr, NodeId),
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FloatingAddresses {
    /// An offer stays until its node restarts or is removed.
    pub offers: BTreeMap<NodeId, AddressOffer>,
    pub assignments: BTreeMap<IpAddr, AddressAssignment>,
}

#[derive(Serialize, Deserialize)]
enum Row {
    Offer(NodeId, AddressOffer),
    Assignment(IpAddr, AddressAssignment),
}

fn key(name: impl ToString) -> Vec<u8> {
    [FLOATING, name.to_string().as_bytes()].concat()
}

impl FloatingAddresses {
    /// Returns whether the change has taken effect.
    pub(super) fn apply(&mut self, change: &AddressChange, changes: &mut Changes) -> bool {
        match change {
            AddressChange::Offer(_, offer) if offer.addresses.len() > ADDRESSES_MAX => return false,
            AddressChange::Offer(node, offer) => {
                changes.put(Table::Facts, key(node.0), &Row::Offer(*node, offer.clone()));
                self.offers.insert(*node, offer.clone());
            }
            AddressChange::Assign(targets) => {
                for &(address, target) in targets {
                    let holder = self.assignments.remove(&address).and_then(|before| before.holder);
                    match target {
                        Some(target) => self.put(address, AddressAssignment { target, holder }, changes),
                        None => changes.remove(Table::Facts, key(address)),
                    }
                }
            }
            &AddressChange::Claim(address, node) => {
                if self.assignments.get(&address).is_none_or(|assignment| assignment.target != node) {
                    return false;
                }
                self.put(address, AddressAssignment { target: node, holder: Some(node) }, changes);
            }
        }
        true
    }

    fn put(&mut self, address: IpAddr, assignment: AddressAssignment, changes: &mut Changes) {
        changes.put(Table::Facts, key(address), &Row::Assignment(address, assignment));
        self.assignments.insert(address, assignment);
    }

    /// Removes the offer of a process that has ended. The assignments go with the last offer.
    pub(super) fn withdraw(&mut self, node: NodeId, changes: &mut Changes) {
        if self.offers.remove(&node).is_some() {
            changes.remove(Table::Facts, key(node.0));
        }
        if self.offers.is_empty() {
            std::mem::take(&mut self.assignments).keys().for_each(|it| changes.remove(Table::Facts, key(it)));
        }
    }

    pub(super) fn rows(&self, changes: &mut Changes) {
        for (node, offer) in &self.offers {
            changes.put(Table::Facts, key(node.0), &Row::Offer(*node, offer.clone()));
        }
        for (address, assignment) in &self.assignments {
            changes.put(Table::Facts, key(address), &Row::Assignment(*address, *assignment));
        }
    }

    pub(super) fn load(&mut self, value: &[u8]) -> Result<(), Damaged> {
        match decode_row(Table::Facts, value)? {
            Row::Offer(node, offer) => self.offers.extend([(node, offer)]),
            Row::Assignment(address, assignment) => self.assignments.extend([(address, assignment)]),
        }
        Ok(())
    }
}
