//! Keeps the pin of an unlinked file for the OPENs that were in progress at its removal. One of them may have found the file,
//! and not registered its open yet.

use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;

use super::{StateKey, holds::SharedPin};

/// The end of a list, whose earlier links only OPENs keep alive.
#[derive(Debug, Default)]
pub(crate) struct LatePins(Mutex<Arc<Link>>);

/// The pins from one moment on.
#[derive(Debug, Default)]
pub(crate) struct Link(OnceLock<(StateKey, SharedPin, Arc<Link>)>);

impl LatePins {
    pub(crate) fn subscribe(&self) -> Arc<Link> {
        self.0.lock().clone()
    }

    pub(crate) fn publish(&self, file: StateKey, pin: SharedPin) {
        let (next, mut end) = (Arc::<Link>::default(), self.0.lock());
        end.0.get_or_init(|| (file, pin, next.clone()));
        let _filled = std::mem::replace(&mut *end, next);
        // Dropping a pin may wait for the disk.
        drop(end);
    }
}

impl Link {
    pub(crate) fn pin_of(&self, file: StateKey) -> Option<&SharedPin> {
        let mut pins = std::iter::successors(self.0.get(), |(.., next)| next.0.get());
        pins.find(|(key, ..)| *key == file).map(|(_, pin, _)| pin)
    }
}

impl Drop for Link {
    /// Without recursion, since the list can be long.
    fn drop(&mut self) {
        let mut rest = self.0.take();
        while let Some((.., next)) = rest {
            rest = Arc::into_inner(next).and_then(|mut link| link.0.take());
        }
    }
}
