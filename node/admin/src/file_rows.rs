//! The rows of `check` with `files` for a whole cluster: each file with what the owners of its stripes have cached.

use std::sync::Arc;

use forebay_cache::manage::{
    FileRow,
    inspection::{CheckedFile, FileVersion, Presence, own_presence},
};
use forebay_cluster::rpc::Rpc as _;
use forebay_exports::source::Source;
use forebay_server::files::Export;
use serde::{Deserialize, Serialize};

use super::{
    Admin,
    query::{NodeError, Queries, Query, partition},
};

/// The files in one query.
pub(super) const BATCH: usize = 512;

/// A `file` line, with the fields that [`FileRow`] lacks.
#[derive(Debug, Serialize, Deserialize)]
pub struct ClusterFile {
    line: String,
    #[serde(flatten)]
    pub row: FileRow,
    pub is_pinned: bool,
    /// The time since the source has confirmed the cached version. `None` if that is due.
    pub validated_seconds: Option<u64>,
}

pub(super) fn of_node(admin: &Admin, files: &[FileVersion]) -> Vec<Presence> {
    let cached = |export: &Arc<Export>| match Source::of(&*export.volume)? {
        Source::Cached(source) => Some(source),
        Source::Local(_) => None,
    };
    let sources: Vec<_> = admin.server.namespace.tree().exports().iter().filter_map(cached).collect();
    own_presence(&sources, files)
}

/// The rows of these files, and the nodes whose data they lack.
pub(super) async fn rows(queries: &Queries, files: Vec<CheckedFile>) -> (Vec<ClusterFile>, Vec<NodeError>) {
    let query = Query::Presence { files: files.iter().map(|file| file.version).collect() };
    let (nodes, errors) = partition::<Vec<Presence>>(queries.ask_all(&query, Query::TIMEOUT).await);
    let row = |(index, file): (usize, CheckedFile)| {
        let all = || nodes.iter().filter_map(|(_, files)| files.get(index));
        let (ram_bytes, nvme_bytes) = (all().map(|it| it.ram_bytes).sum(), all().map(|it| it.nvme_bytes).sum());
        ClusterFile {
            line: "file".into(),
            row: FileRow { ram_bytes, nvme_bytes, ..file.row },
            is_pinned: all().any(|it| it.is_pinned),
            validated_seconds: all().filter_map(|it| it.validated).min().map(|age| age.as_secs()),
        }
    };
    (files.into_iter().enumerate().map(row).collect(), errors)
}
