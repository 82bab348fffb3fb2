//! The finalisation of an upgrade, which raises the [cluster version](super::version).

use super::{
    Changes, ExportRecord, NodeId, NodeState, OptionsEdit, Reply, State, Table,
    earlier_releases::FIRST_VERSION,
    version::{Feature, VERSION},
};

impl State {
    pub fn cluster_version(&self) -> u32 {
        self.nodes.version.unwrap_or(FIRST_VERSION)
    }

    pub fn supports(&self, feature: Feature) -> bool {
        self.cluster_version() >= feature.version()
    }

    /// Whether the settings that a node leaves unstated have the defaults of release 0.3.0.
    pub fn has_former_defaults(&self) -> bool {
        self.exports.choices.has_assumed_settings
    }

    /// The running processes, each of which must support a version before it is finalised.
    pub fn running_nodes(&self) -> impl Iterator<Item = (NodeId, u32)> {
        let running = self.nodes.iter().filter(|(_, node)| node.epoch != 0 && node.state != NodeState::Lost);
        running.map(|(id, node)| (id, node.epoch))
    }

    pub(super) fn finalize(
        &mut self,
        version: u32,
        checked: &[(NodeId, u32)],
        migration: Option<&[OptionsEdit]>,
        changes: &mut Changes,
    ) -> Reply {
        if version <= self.cluster_version() {
            return Reply::Done;
        }
        if let Some((node, _)) = self.running_nodes().find(|process| !checked.contains(process)) {
            return Reply::Refused(format!("node {} has started since the nodes were checked; try again", node.0));
        }
        let edits = migration.unwrap_or_default();
        if let Some(edit) = edits.iter().find(|edit| self.exports.export(&edit.name) != Some(&edit.old)) {
            return Reply::Refused(format!("export {} has just been changed; try again", edit.name));
        }
        for OptionsEdit { name, old, options } in edits {
            let record = ExportRecord { source: old.source.clone(), options: options.clone() };
            // An existing export with the same source is always replaced.
            let _ = self.exports.put(name, &record, true, changes);
        }
        if migration.is_some() {
            // Only a leader with a recovery key has kept this record.
            let has_stated_key = self.exports.recovery.revision > 0;
            let assumed_exports = edits.iter().map(|edit| edit.name.clone()).collect();
            self.exports.choices.update(changes, |it| {
                (it.assumed_exports, it.has_assumed_settings, it.has_stated_key) =
                    (assumed_exports, true, has_stated_key)
            });
        }
        let had_ring_tokens = self.has_ring_tokens();
        self.set_version(version);
        changes.put(Table::Facts, VERSION, &version);
        if !had_ring_tokens && self.has_ring_tokens() {
            self.nodes.fix_ring_tokens(self.now_ms, changes);
        }
        self.record_all_held(changes);
        Reply::Done
    }

    pub(super) fn set_version(&mut self, version: u32) {
        self.nodes.version = Some(version);
        self.locks.has_reservations = self.has_lock_rules();
    }
}
