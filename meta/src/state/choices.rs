//! What a cluster has assumed or used, and its nodes' settings therefore do not show.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::changes::{Changes, Table};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Choices {
    /// The exports whose access an upgrade has spelled out, and that no operator has changed since.
    pub assumed_exports: BTreeSet<String>,
    /// The store is from before release 0.4.0, so what a node leaves unstated has the default of release 0.3.0.
    pub has_assumed_settings: bool,
    /// Backups have been written with a stated recovery key, so no node derives one.
    pub has_stated_key: bool,
    /// The `host[:port]` of each server whose client lists have applied to inner volumes. If it is silent, they are not opened.
    pub listing_servers: BTreeSet<String>,
}

/// The key in [`Table::Facts`].
pub(super) const CHOICES: &[u8] = b"choices";

impl Choices {
    pub(super) fn update(&mut self, changes: &mut Changes, update: impl FnOnce(&mut Self)) {
        update(self);
        match *self == Self::default() {
            true => changes.remove(Table::Facts, CHOICES),
            false => self.rows(changes),
        }
    }

    /// Records that an operator has changed or removed an export.
    pub(super) fn confirm(&mut self, export: &str, changes: &mut Changes) {
        if self.assumed_exports.contains(export) {
            self.update(changes, |choices| choices.assumed_exports.retain(|name| name != export));
        }
    }

    pub(super) fn rows(&self, changes: &mut Changes) {
        if *self != Self::default() {
            changes.put(Table::Facts, CHOICES, self);
        }
    }
}
