//! The pins that keep a file usable without a name, for as long as it is open or delegated.

use forebay_vfs::remote::OpenPin;

use super::FileTable;
use crate::state::StateKey;

impl FileTable {
    /// Whether an open file has an effective pin, so that it stays usable without a name.
    pub fn is_pinned(&self, file: StateKey) -> bool {
        self.files.get(&file).is_some_and(|state| state.pin.as_ref().is_some_and(|pin| pin.holds()))
    }

    /// Whether the file has a pin, effective or not. Dropping a pin may wait for the disk.
    pub fn has_pin(&self, file: StateKey) -> bool {
        self.files.get(&file).is_some_and(|state| state.pin.is_some())
    }

    /// Whether a client may have the file open, also under a delegation, and the file has no effective pin.
    pub(crate) fn lacks_pin(&self, file: StateKey) -> bool {
        let is_held = self.is_pinned(file) || self.delegations.pins.get(&file).is_some_and(|pin| pin.holds());
        (self.is_open(file) || self.delegations.is_delegated(file)) && !is_held
    }

    /// Stores a pin until the file is neither open nor delegated. Returns the pin that it replaces, or `pin` if it is not
    /// needed.
    pub fn set_pin(&mut self, file: StateKey, pin: Box<dyn OpenPin>) -> Option<Box<dyn OpenPin>> {
        match self.files.get_mut(&file) {
            Some(state) => state.pin.replace(pin),
            None if self.delegations.is_delegated(file) => self.delegations.pins.insert(file, pin),
            None => Some(pin),
        }
    }

    /// Removes the entry of a file without opens, which has no locks either, and returns its pin unless a delegation
    /// needs it.
    pub(super) fn prune(&mut self, file: StateKey) -> Option<Box<dyn OpenPin>> {
        let empty = self.files.get(&file).is_some_and(|state| state.opens.is_empty());
        let pin = empty.then(|| self.files.remove(&file))??.pin?;
        self.set_pin(file, pin)
    }
}
