//! Backup configuration: destinations, interval and recovery key.

use std::{path::PathBuf, time::Duration};

use serde::Deserialize;

use super::{ConfigError, in_range, on_or_off};
use crate::backup::RecoveryKey;

/// Default interval. A backup this old may lack recent entries of the filehandle table, which are rare.
const DEFAULT_SECONDS: u32 = 10;

/// The resolved backup configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupConfig {
    /// The recovery key. `None` disables backups.
    pub key: Option<RecoveryKey>,
    /// Whether backups are written to writable sources.
    pub to_sources: bool,
    /// An additional directory for backups.
    pub to: Option<PathBuf>,
    /// Minimum interval between backups.
    pub every: Duration,
}

/// Backup settings from the file or the command line.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
pub struct BackupFlags {
    /// The file with the recovery key.
    pub recovery_key_file: Option<PathBuf>,
    /// `on` or `off`: whether backups are written to the sources.
    pub backup: Option<String>,
    /// An additional directory for backups.
    pub backup_to: Option<PathBuf>,
    /// Minimum interval between backups.
    pub backup_seconds: Option<u32>,
}

impl BackupConfig {
    /// Merges the settings: flags override the file, which overrides the defaults.
    pub(super) fn resolve(file: BackupFlags, flags: BackupFlags) -> Result<Self, ConfigError> {
        let key_file = flags.recovery_key_file.or(file.recovery_key_file);
        let key = RecoveryKey::find(key_file.as_deref()).map_err(|error| ConfigError(error.to_string()))?;
        let to_sources = on_or_off("backup", flags.backup.or(file.backup).as_deref())?;
        let seconds = flags.backup_seconds.or(file.backup_seconds).unwrap_or(DEFAULT_SECONDS);
        in_range("backup_seconds", seconds, 1, 86_400)?;
        let to = flags.backup_to.or(file.backup_to);
        if to.is_some() && key.is_none() {
            return Err(ConfigError(format!(
                "backup_to requires a recovery key, because backups are always encrypted: use --recovery-key-file \
                 FILE or set {} (generate a key with: head -c 32 /dev/urandom | base64)",
                crate::backup::RECOVERY_VARIABLE
            )));
        }
        Ok(Self { key, to_sources, to, every: Duration::from_secs(seconds.into()) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_backup_options_yield_specific_errors() {
        let resolve = |flags| BackupConfig::resolve(BackupFlags::default(), flags);
        let none = resolve(BackupFlags::default()).expect("the flags are valid");
        assert_eq!((none.key, none.to_sources, none.every.as_secs()), (None, true, 10));
        let error = |flags| resolve(flags).expect_err("the flags are invalid").0;
        let without_key = BackupFlags { backup_to: Some("/b".into()), ..BackupFlags::default() };
        assert!(error(without_key).contains("requires a recovery key"));
        assert!(error(BackupFlags { backup: Some("maybe".into()), ..BackupFlags::default() }).contains("on or off"));
        assert!(error(BackupFlags { backup_seconds: Some(0), ..BackupFlags::default() }).contains("1 to 86400"));
        let missing = BackupFlags { recovery_key_file: Some("/nonexistent/key".into()), ..BackupFlags::default() };
        assert!(error(missing).contains("/nonexistent/key"));
    }
}
