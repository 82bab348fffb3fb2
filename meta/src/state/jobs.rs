//! The cache jobs that outlive the command that started them: pins and background warming.
//!
//! What a job does and how far it is are opaque here.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::changes::{Bytes, Changes, Damaged, Table, decode_row};

/// The prefix of a job's key in [`Table::Facts`].
pub(super) const JOB: &[u8] = b"job ";
/// Maximum number of jobs.
pub const JOBS_MAX: usize = 1_024;
/// Maximum size of one job's name and definition.
const DEFINITION_BYTES_MAX: usize = 256 << 10;
/// Maximum size of all definitions together, which every node holds in memory.
const DEFINITIONS_BYTES_MAX: usize = 16 << 20;
const STATUS_BYTES_MAX: usize = 16 << 10;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobRecord {
    /// Differs from that of an earlier job or definition with the same name.
    pub revision: u64,
    pub definition: Bytes,
    /// Empty until the job has started.
    pub status: Bytes,
}

impl JobRecord {
    pub fn new(revision: u64, definition: Vec<u8>, status: Vec<u8>) -> Self {
        Self { revision, definition: Bytes(definition), status: Bytes(status) }
    }
}

/// A change to the job with some name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum JobChange {
    /// Adds or replaces the job, if its current revision is `expected`.
    Put {
        expected: Option<u64>,
        record: JobRecord,
    },
    /// Has no effect on another revision.
    SetStatus {
        revision: u64,
        status: Bytes,
    },
    Remove,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Jobs(pub(super) BTreeMap<String, JobRecord>);

fn key(name: &str) -> Vec<u8> {
    [JOB, name.as_bytes()].concat()
}

impl Jobs {
    /// Returns whether the change has taken effect. A repeated `Put` counts as such.
    pub(super) fn apply(&mut self, name: &str, change: &JobChange, changes: &mut Changes) -> Result<bool, String> {
        let current = self.0.get(name);
        let record = match (change, current.map(|record| record.revision)) {
            (JobChange::Put { record, .. }, revision) if revision == Some(record.revision) => return Ok(true),
            (JobChange::Put { expected, record }, revision) if *expected == revision => {
                self.check_room(name, record)?;
                record.clone()
            }
            (JobChange::SetStatus { revision, status }, _) => match current.filter(|it| it.revision == *revision) {
                Some(current) => JobRecord { status: status.clone(), ..current.clone() },
                None => return Ok(false),
            },
            (JobChange::Remove, Some(_)) => {
                self.0.remove(name);
                changes.remove(Table::Facts, key(name));
                return Ok(true);
            }
            _ => return Ok(false),
        };
        if record.status.0.len() > STATUS_BYTES_MAX {
            return Err("a job's status is longer than 16 KiB".into());
        }
        changes.put(Table::Facts, key(name), &record);
        self.0.insert(name.to_owned(), record);
        Ok(true)
    }

    fn check_room(&self, name: &str, record: &JobRecord) -> Result<(), &'static str> {
        let size = |name: &str, record: &JobRecord| name.len() + record.definition.0.len();
        let others = || self.0.iter().filter(|(other, _)| *other != name);
        if size(name, record) > DEFINITION_BYTES_MAX {
            return Err("a job's paths and globs are longer than 256 KiB");
        }
        let bytes = size(name, record) + others().map(|(name, record)| size(name, record)).sum::<usize>();
        if others().count() >= JOBS_MAX || bytes > DEFINITIONS_BYTES_MAX {
            return Err("the limit of 1024 pins and jobs, or of 16 MiB for their paths, is reached");
        }
        Ok(())
    }

    pub(super) fn rows(&self, changes: &mut Changes) {
        self.0.iter().for_each(|(name, record)| changes.put(Table::Facts, key(name), record));
    }

    pub(super) fn load(&mut self, key: &[u8], value: &[u8]) -> Result<(), Damaged> {
        let name = String::from_utf8_lossy(&key[JOB.len()..]).into_owned();
        self.0.insert(name, decode_row(Table::Facts, value)?);
        Ok(())
    }
}
