//! The places that may get backups.

use std::{collections::BTreeMap, sync::Arc};

use forebay_meta::state::BackupPlace;

use crate::backup::{
    destination::{Destination, Sink},
    opener::Opener,
};

/// A place that may get backups.
#[derive(Debug)]
pub struct Candidate {
    /// The name in `forebay status`.
    pub name: String,
    pub place: BackupPlace,
    pub is_export: bool,
    /// `None` for a directory at a file server that is not an export.
    pub destination: Option<Destination>,
}

impl Candidate {
    /// The sinks by name.
    pub(crate) fn sinks(all: Vec<Self>, opener: &Arc<Opener>) -> BTreeMap<String, Sink> {
        let sink = |Self { name, place, destination, .. }| {
            (name, destination.map_or_else(|| Sink::Place(opener.clone(), place), Sink::Destination))
        };
        all.into_iter().map(sink).collect()
    }
}
