//! The floating addresses: `GET /v1/addresses`, and their problems.

use std::{collections::BTreeSet, net::IpAddr};

use axum::{Json, extract::State};
use forebay_cluster::peer_set::PeerSet;
use forebay_meta::state::NodeId;
use serde::{Deserialize, Serialize};

use super::{
    Admin,
    finding::{Finding, Severity, add_finding},
};

const UNSERVED: &str = "unserved";
/// Addresses that the problems name.
const SHOWN: usize = 3;

#[derive(Debug, Serialize, Deserialize)]
pub struct AddressRow {
    pub address: IpAddr,
    /// `held`, `moving` or `unserved`.
    pub state: String,
    /// The holder, or the node to which the address is moving.
    pub node: Option<u64>,
    /// That node's own address.
    pub nfs: Option<String>,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct AddressList {
    pub has_quorum: bool,
    pub addresses: Vec<AddressRow>,
}

/// The assigned addresses, and those of this node's configuration.
fn rows(admin: &Admin) -> Vec<AddressRow> {
    let mut pool: BTreeSet<IpAddr> = admin.health.floating.lock().pool.clone();
    admin.server.plane.read(|state| {
        let assignments = &state.floating_addresses().assignments;
        let active = |id: NodeId| Some((id, state.nodes.node(id).filter(|it| PeerSet::Active.includes(it.state))?));
        pool.extend(assignments.keys());
        let row = |address| {
            let assignment = assignments.get(&address);
            let node = assignment.and_then(|it| active(it.target).or_else(|| active(it.holder?)));
            let state = match node {
                Some((id, _)) if assignment.is_some_and(|it| it.holder == Some(id)) => "held",
                Some(_) => "moving",
                None => UNSERVED,
            };
            let (node, nfs) = node.map(|(id, node)| (id.0, node.description.nfs.clone())).unzip();
            AddressRow { address, state: state.into(), node, nfs }
        };
        pool.into_iter().map(row).collect()
    })
}

pub(super) async fn handle(State(admin): State<Admin>) -> Json<AddressList> {
    Json(AddressList { has_quorum: admin.server.may_mutate(), addresses: rows(&admin) })
}

pub(super) fn add_problems(admin: &Admin, findings: &mut Vec<Finding>) {
    for (address, error) in admin.health.floating.lock().errors.iter().take(SHOWN) {
        let advice =
            "Reserve the pool for Forebay. In AWS, check the node's IAM policy and its type's limit on addresses.";
        add_finding(findings, Severity::Critical, "address-failed", format!("cannot take {address}: {error}"), advice);
    }
    let unserved: Vec<_> =
        rows(admin).iter().filter(|it| it.state == UNSERVED).map(|it| it.address.to_string()).collect();
    if !unserved.is_empty() {
        let (named, others) = unserved.split_at(SHOWN.min(unserved.len()));
        let others = if others.is_empty() { String::new() } else { format!(" and {} more addresses", others.len()) };
        let advice = "Start a node whose Ethernet interface is up and in the subnet of these addresses, or correct --floating-addresses.";
        let why = format!("no node holds {}{others}", named.join(", "));
        add_finding(findings, Severity::Critical, "address-unserved", why, advice);
    }
}
