//! Source budgets that belong to the whole cluster (`budget_scope=cluster`).
//!
//! Nodes report what they have spent. The balance and the recent demand of each node are replicated, so every node
//! derives the same shares, and the balance survives any of them.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{
    NodeId,
    changes::{Changes, Damaged, Table, decode_row},
};

/// The prefix of a budget's key in [`Table::Facts`]. The export's name follows.
pub(super) const BUDGET: &[u8] = b"budget";
/// The part of the rate that is divided equally whatever the demand, so that an idle node can start at once.
const RESERVE: f64 = 0.1;
/// A node that its share does not limit is allowed this many times its recent usage.
const HEADROOM: f64 = 2.0;

/// A budget's configuration, in metered bytes. For a budget without a balance, only `baseline` is non-zero.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BudgetTerms {
    /// Bytes per second that are added to the balance.
    pub baseline: u64,
    pub balance_max: u64,
    /// The balance when these terms are first used.
    pub initial_balance: u64,
}

/// What a node has spent since its last report.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Spending {
    pub export: String,
    pub node: NodeId,
    pub terms: BudgetTerms,
    pub bytes: u64,
    /// The period over which `bytes` were spent.
    pub period_ms: u64,
    /// The node's share delayed or refused requests.
    pub is_limited: bool,
}

impl Spending {
    /// Creates an empty report.
    pub fn new(export: String, node: NodeId, terms: BudgetTerms) -> Self {
        Self { export, node, terms, bytes: 0, period_ms: 0, is_limited: false }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Demand {
    /// Bytes per second.
    usage: u64,
    is_limited: bool,
    expires_ms: u64,
}

/// One export's budget.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedBudget {
    terms: BudgetTerms,
    /// The balance at `at_ms`.
    balance: u64,
    at_ms: u64,
    demands: BTreeMap<NodeId, Demand>,
}

impl SharedBudget {
    /// Creates a budget with its initial balance.
    pub fn new(terms: BudgetTerms, now_ms: u64) -> Self {
        Self { terms, balance: terms.initial_balance, at_ms: now_ms, demands: BTreeMap::new() }
    }

    /// Interval between a spending node's reports. It limits a cluster to 50 reports per second and export.
    pub fn report_interval_ms(nodes: usize) -> u64 {
        (nodes as u64 * 20).max(1_000)
    }

    pub fn terms(&self) -> BudgetTerms {
        self.terms
    }

    pub fn balance(&self, now_ms: u64) -> u64 {
        self.accrued(now_ms).min(self.terms.balance_max)
    }

    fn accrued(&self, now_ms: u64) -> u64 {
        self.balance.saturating_add(now_ms.saturating_sub(self.at_ms).saturating_mul(self.terms.baseline) / 1_000)
    }

    fn demands(&self, now_ms: u64) -> impl Iterator<Item = (NodeId, &Demand)> {
        self.demands.iter().filter(move |(_, demand)| demand.expires_ms > now_ms).map(|(node, demand)| (*node, demand))
    }

    /// Bytes per second that the other nodes have spent recently.
    pub fn usage_of_others(&self, local: NodeId, now_ms: u64) -> f64 {
        self.demands(now_ms).filter(|(node, _)| *node != local).map(|(_, demand)| demand.usage as f64).sum()
    }

    /// A node's max-min fair fraction of `rate` among `nodes` nodes. The fractions of all nodes add up to 1.
    pub fn share(&self, local: NodeId, (rate, nodes): (f64, usize), now_ms: u64) -> f64 {
        let claim = |demand: &Demand| if demand.is_limited { 1.0 } else { HEADROOM * demand.usage as f64 / rate };
        let mut claims: Vec<_> = self.demands(now_ms).map(|(node, demand)| (claim(demand), node)).collect();
        claims.sort_by(|one, other| one.0.total_cmp(&other.0));
        let (mut left, mut own_share) = (1.0 - RESERVE, 0.0);
        for (index, (claim, node)) in claims.iter().enumerate() {
            let granted = claim.min(left / (claims.len() - index) as f64);
            left -= granted;
            if *node == local {
                own_share = granted;
            }
        }
        own_share + (RESERVE + left) / nodes.max(claims.len()).max(1) as f64
    }
}

/// Budgets by export name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Budgets(pub(super) BTreeMap<String, SharedBudget>);

fn key(export: &str) -> Vec<u8> {
    [BUDGET, export.as_bytes()].concat()
}

impl Budgets {
    pub(super) fn spend(&mut self, spending: &Spending, (nodes, now_ms): (usize, u64), changes: &mut Changes) {
        let fresh = || SharedBudget::new(spending.terms, now_ms);
        let budget = self.0.entry(spending.export.clone()).or_insert_with(fresh);
        if budget.terms != spending.terms {
            *budget = fresh();
        }
        // Credit that accrued during the period offsets its spending, even if the balance was full.
        let period_credit = spending.period_ms.saturating_mul(budget.terms.baseline) / 1_000;
        let available = budget.accrued(now_ms).min(budget.terms.balance_max.saturating_add(period_credit));
        budget.balance = available.saturating_sub(spending.bytes).min(budget.terms.balance_max);
        budget.at_ms = now_ms;
        budget.demands.retain(|_, demand| demand.expires_ms > now_ms);
        let demand = Demand {
            usage: spending.bytes.saturating_mul(1_000) / spending.period_ms.max(1),
            is_limited: spending.is_limited,
            expires_ms: now_ms.saturating_add(3 * SharedBudget::report_interval_ms(nodes)),
        };
        budget.demands.insert(spending.node, demand);
        changes.put(Table::Facts, key(&spending.export), budget);
    }

    pub(super) fn remove(&mut self, export: &str, changes: &mut Changes) {
        if self.0.remove(export).is_some() {
            changes.remove(Table::Facts, key(export));
        }
    }

    pub(super) fn rows(&self, changes: &mut Changes) {
        self.0.iter().for_each(|(export, budget)| changes.put(Table::Facts, key(export), budget));
    }

    pub(super) fn load(&mut self, key: &[u8], value: &[u8]) -> Result<(), Damaged> {
        let export = String::from_utf8_lossy(&key[BUDGET.len()..]).into_owned();
        self.0.insert(export, decode_row(Table::Facts, value)?);
        Ok(())
    }
}
