//! Encrypted backups of the metadata store, from which a cluster is restored after the loss of all nodes and disks.

pub use forebay_recovery::backup::{
    OMITTED_SECRETS, RECOVERY_VARIABLE, RecoveryKey, RecoveryKeyError, format, restore, scheduler,
};
pub use forebay_server::files::HIDDEN_DIRECTORY;

#[doc(hidden)]
pub use crate::compat::backup::*;
