//! Disk format compatibility with release 0.1.0, for both upgrade and rollback.

use std::path::Path;

use forebay_meta::MetadataStore;

use crate::{cluster::block_on, state::copy};

/// Written by 0.1.0, which was started three times.
const RELEASED: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/data-directory-0.1.0/plane");
/// RocksDB 7.8 cannot read later table formats.
const FORMAT: &str = "format_version=5";

fn options(directory: &Path) -> Vec<String> {
    let files = std::fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    let options = files.filter(|path| path.file_name().unwrap().to_string_lossy().starts_with("OPTIONS-"));
    options.map(|path| std::fs::read_to_string(path).unwrap()).collect()
}

#[test]
fn released_data_directory_opens_and_allows_rollback() {
    let home = tempfile::tempdir().unwrap();
    let store_dir = home.path().join("plane");
    copy(Path::new(RELEASED), &store_dir);
    for _ in 0..2 {
        let opened = block_on(MetadataStore::open(home.path(), || panic!("it has an identity"))).unwrap();
        let cluster = opened.read(|state| state.identity.clone().unwrap().cluster);
        assert_eq!(cluster, "61094149-c605-4b53-ba22-5aff752e8167");
        block_on(opened.close());
    }
    for database in ["log", "state/1"] {
        let written = options(&store_dir.join(database));
        assert!(!written.is_empty() && written.iter().all(|options| options.contains(FORMAT)), "{written:?}");
    }
}
