//! An immutable snapshot of the pseudo file system, whose leaves are the exports.
//!
//! The path to a nested export consists of pseudo directories too. They overlay the directories of the enclosing export,
//! and clients see them only where those are missing or closed to them.
//!
//! Invariants: directory IDs and cookies depend only on names, so they are equal in every snapshot and on every node. A
//! directory's change attribute is a hash of what its clients can see.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use ahash::{HashMap, HashSet};
use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

use super::{
    Export,
    clients::Name,
    export::{Caller, ExportId},
};

/// Lower READDIR cookies are reserved (RFC 8881 §18.23.3).
const COOKIE_MIN: u64 = 3;
/// Clients show cookies as signed offsets.
const COOKIE_MAX: u64 = i64::MAX.cast_unsigned();

type Replicas = forebay_percore::Sharded<std::sync::OnceLock<Arc<Export>>>;

/// Why a set of exports does not form a namespace.
#[derive(Debug, thiserror::Error)]
pub enum NamespaceError {
    /// Names collide.
    #[error("exports {0} and {1} have the same name")]
    Overlap(String, String),
}

/// A directory of the pseudo file system.
#[derive(Debug, PartialEq, Eq)]
pub struct PseudoDirectory {
    pub id: u64,
    /// The parent directory. The root has none.
    pub parent: Option<u64>,
    pub change: u64,
    /// The entries, ordered by cookie.
    pub children: Vec<PseudoEntry>,
}

/// A name in a pseudo directory.
#[derive(Debug, PartialEq, Eq)]
pub struct PseudoEntry {
    /// The cookie at which READDIR resumes after this entry.
    pub cookie: u64,
    pub name: Bytes,
    /// What the name resolves to.
    pub child: Child,
}

/// What a name in the pseudo file system resolves to.
#[derive(Clone, Debug)]
pub enum Child {
    /// Another directory, by its id.
    Directory(u64),
    /// The root of an export.
    Export(Arc<Export>),
}

impl PartialEq for Child {
    fn eq(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Directory(one), Self::Directory(other)) => one == other,
            (Self::Export(one), Self::Export(other)) => one.id() == other.id(),
            _ => false,
        }
    }
}

impl Eq for Child {}

#[derive(Debug)]
pub struct Tree {
    exports: Vec<Arc<Export>>,
    by_id: HashMap<ExportId, (Arc<Export>, Replicas)>,
    directories: HashMap<u64, Arc<PseudoDirectory>>,
    root: Arc<PseudoDirectory>,
    table_exports: bool,
    by_name: HashMap<String, Arc<Export>>,
    nesting: HashMap<ExportId, Nesting>,
    /// For each pseudo directory inside an export: that export, and the index in its [`Nesting::directories`].
    enclosing: HashMap<u64, (ExportId, usize)>,
    /// The pseudo directories that stand for nested exports which this node cannot serve.
    withheld: HashSet<u64>,
    client_names: Vec<Name>,
}

/// The pseudo directories inside one export.
#[derive(Debug, Default)]
pub(super) struct Nesting {
    /// Their IDs, and their paths below the export's root.
    pub(super) directories: Vec<(u64, Vec<Bytes>)>,
    /// The names of all their entries, after [`fold_case`].
    pub(super) names: HashSet<String>,
}

impl PseudoDirectory {
    pub(crate) fn child(&self, name: &[u8]) -> Option<&Child> {
        self.children.iter().find(|entry| entry.name == name).map(|entry| &entry.child)
    }
}

/// A directory under construction.
#[derive(Default)]
struct Draft {
    path: String,
    parent: Option<u64>,
    children: BTreeMap<Bytes, Child>,
}

impl Tree {
    /// Builds the tree of `exports`.
    ///
    /// # Errors
    ///
    /// Two exports have the same name.
    pub fn new(exports: Vec<Arc<Export>>) -> Result<Self, NamespaceError> {
        Self::withholding(exports, &[])
    }

    /// As [`Tree::new`]. A pseudo directory takes the place of each name in `withheld` that lies inside an export.
    pub(super) fn withholding(exports: Vec<Arc<Export>>, withheld: &[&str]) -> Result<Self, NamespaceError> {
        let mut by_name = HashMap::default();
        for export in &exports {
            if let Some(other) = by_name.insert(export.name.clone(), export.clone()) {
                return Err(NamespaceError::Overlap(other.name.clone(), export.name.clone()));
            }
        }
        let withheld: Vec<_> = withheld.iter().copied().filter(|name| innermost(&by_name, name).is_some()).collect();
        let drafts = build_drafts(&exports, &withheld);
        let withheld: HashSet<u64> = withheld.into_iter().map(directory_id).collect();
        let (mut nesting, mut enclosing) = (HashMap::<ExportId, Nesting>::default(), HashMap::default());
        for (id, draft) in drafts.iter().filter(|(_, draft)| !draft.children.is_empty()) {
            let Some((export, below)) = innermost(&by_name, &draft.path) else { continue };
            let ends = draft.path.rmatch_indices('/').map(|(end, _)| end).chain([draft.path.len()]);
            if ends
                .filter(|end| *end > export.name.len())
                .any(|end| withheld.contains(&directory_id(&draft.path[..end])))
            {
                continue;
            }
            let nesting = nesting.entry(export.id()).or_default();
            enclosing.insert(*id, (export.id(), nesting.directories.len()));
            let path = below.split('/').filter(|part| !part.is_empty()).map(|part| Bytes::from(part.to_owned()));
            nesting.directories.push((*id, path.collect()));
            nesting.names.extend(draft.children.keys().map(|name| fold_case(name)));
        }
        let directories: HashMap<u64, _> =
            drafts.into_iter().map(|(id, draft)| (id, Arc::new(draft.finish(id)))).collect();
        let root = directories[&directory_id("/")].clone();
        let by_id = exports.iter().map(|export| (export.id(), (export.clone(), Replicas::default()))).collect();
        let table_exports = exports.iter().any(|export| export.options.table_handles);
        let client_names: BTreeSet<_> = exports.iter().flat_map(|export| export.client_names()).collect();
        let client_names = client_names.into_iter().cloned().collect();
        Ok(Self {
            exports,
            by_id,
            directories,
            root,
            table_exports,
            by_name,
            nesting,
            enclosing,
            withheld,
            client_names,
        })
    }

    /// The host names, wildcards and netgroups in the exports' rules.
    pub fn client_names(&self) -> &[Name] {
        &self.client_names
    }

    pub fn exports(&self) -> &[Arc<Export>] {
        &self.exports
    }

    /// Finds an export by ID.
    pub fn export(&self, id: ExportId) -> Option<&Arc<Export>> {
        self.by_id.get(&id).map(|(export, _)| export)
    }

    /// As [`Tree::export`], as the calling thread's replica. Every call takes a reference to its export.
    pub(super) fn own_export(&self, id: ExportId) -> Option<&Arc<Export>> {
        let (export, replicas) = self.by_id.get(&id)?;
        Some(replicas.own().get_or_init(|| export.replica()))
    }

    pub fn directory(&self, id: u64) -> Option<&Arc<PseudoDirectory>> {
        self.directories.get(&id)
    }

    pub fn root(&self) -> &Arc<PseudoDirectory> {
        &self.root
    }

    /// Whether a pseudo directory lies in an export, and leads to none that may admit a caller.
    pub(crate) fn is_closed(&self, directory: &PseudoDirectory, caller: &Caller) -> bool {
        let is_closed = |inner: Option<&Arc<PseudoDirectory>>| inner.is_none_or(|it| self.is_closed(it, caller));
        self.enclosing(directory.id).is_some()
            && directory.children.iter().all(|entry| match &entry.child {
                Child::Directory(id) => is_closed(self.directory(*id)),
                Child::Export(export) => !export.may_allow(caller) && is_closed(self.overlay_of(export)),
            })
    }

    pub(crate) fn root_export(&self) -> Option<&Arc<Export>> {
        self.by_name.get("/")
    }

    /// The innermost export that contains an absolute path, and the rest of the path.
    pub fn export_at<'a>(&self, path: &'a str) -> Option<(&Arc<Export>, &'a str)> {
        innermost(&self.by_name, path)
    }

    /// Whether an entry of an overlay hides the enclosing export's directory of the same name.
    pub(crate) fn is_mount_point(&self, child: &Child) -> bool {
        match child {
            Child::Export(_) => true,
            Child::Directory(id) => self.withheld.contains(id),
        }
    }

    pub(super) fn has_nested_exports(&self) -> bool {
        !self.nesting.is_empty()
    }

    /// `None` if no export is inside this one.
    pub(super) fn nesting(&self, export: &Export) -> Option<&Nesting> {
        self.nesting.get(&export.id())
    }

    /// The pseudo directory at an export's root, if another export is inside it.
    pub(crate) fn overlay_of(&self, export: &Export) -> Option<&Arc<PseudoDirectory>> {
        self.nesting(export).and_then(|_| self.directory(directory_id(&export.name)))
    }

    /// The export that a pseudo directory overlays, and the path below its root.
    pub(super) fn enclosing(&self, id: u64) -> Option<(&Arc<Export>, &[Bytes])> {
        let (export, index) = self.enclosing.get(&id)?;
        Some((self.export(*export)?, &self.nesting.get(export)?.directories.get(*index)?.1))
    }

    /// The pseudo directory that contains an export, or `None` for an export at the root.
    pub fn parent_of(&self, export: &Export) -> Option<&Arc<PseudoDirectory>> {
        let (parent, last) = export.name.rsplit_once('/')?;
        if last.is_empty() { None } else { self.directory(directory_id(if parent.is_empty() { "/" } else { parent })) }
    }

    /// Whether any export stores all its filehandles in the filehandle table (`filehandles=table`).
    pub(crate) fn has_table_exports(&self) -> bool {
        self.table_exports
    }

    /// Whether any export takes users' groups from the name service.
    pub fn looks_up_groups(&self) -> bool {
        self.exports.iter().any(|export| export.options.looks_up_groups)
    }
}

/// The id of a pseudo directory, or of what an export's root is mounted on.
pub(crate) fn directory_id(path: &str) -> u64 {
    xxh3_64(path.as_bytes())
}

/// Equal for names that a case-insensitive source may take for the same.
pub(super) fn fold_case(name: &[u8]) -> String {
    String::from_utf8_lossy(name).to_uppercase().to_lowercase()
}

fn innermost<'a, 'b>(by_name: &'a HashMap<String, Arc<Export>>, path: &'b str) -> Option<(&'a Arc<Export>, &'b str)> {
    let ends = [path.len()].into_iter().chain(path.rmatch_indices('/').map(|(index, _)| index));
    ends.map(|end| path.split_at(end))
        .find_map(|(name, rest)| Some((by_name.get(if name.is_empty() { "/" } else { name })?, rest)))
}

fn build_drafts(exports: &[Arc<Export>], withheld: &[&str]) -> HashMap<u64, Draft> {
    let root = directory_id("/");
    let mut drafts: HashMap<u64, Draft> =
        [(root, Draft { path: "/".into(), ..Draft::default() })].into_iter().collect();
    let served = exports.iter().map(|export| (export.name.as_str(), Some(export)));
    for (name, export) in served.chain(withheld.iter().map(|name| (*name, None))) {
        let mut parents: Vec<_> = name.split('/').filter(|part| !part.is_empty()).collect();
        let last = export.and_then(|export| Some((parents.pop()?, export)));
        let (mut current, mut path) = (root, String::new());
        for part in parents {
            path = format!("{path}/{part}");
            let (next, name) = (directory_id(&path), Bytes::copy_from_slice(part.as_bytes()));
            drafts.entry(current).or_default().children.entry(name).or_insert(Child::Directory(next));
            drafts.entry(next).or_insert_with(|| Draft {
                path: path.clone(),
                parent: Some(current),
                ..Draft::default()
            });
            current = next;
        }
        let Some((last, export)) = last else { continue };
        let name = Bytes::copy_from_slice(last.as_bytes());
        drafts.entry(current).or_default().children.insert(name, Child::Export(export.clone()));
    }
    drafts
}

impl Draft {
    fn finish(self, id: u64) -> PseudoDirectory {
        let mut visible = Vec::new();
        let mut cookies = BTreeMap::new();
        for (name, child) in self.children {
            visible.extend_from_slice(&name);
            visible.push(b'/');
            if let Child::Export(export) = &child {
                // The export's clients decide who sees the entry, so they affect the change attribute.
                export.options.clients.iter().for_each(|net| visible.extend_from_slice(format!("{net}/").as_bytes()));
            }
            let mut cookie = COOKIE_MIN + xxh3_64(&name) % (COOKIE_MAX - COOKIE_MIN);
            while cookies.contains_key(&cookie) {
                // Resolve a hash collision among the 2⁶³ cookies: the name that sorts first keeps its cookie.
                cookie = COOKIE_MIN + (cookie + 1 - COOKIE_MIN) % (COOKIE_MAX - COOKIE_MIN);
            }
            cookies.insert(cookie, (name, child));
        }
        let children = cookies.into_iter().map(|(cookie, (name, child))| PseudoEntry { cookie, name, child }).collect();
        PseudoDirectory { id, parent: self.parent, change: xxh3_64(&visible) | 1, children }
    }
}

#[cfg(test)]
mod tests {
    use forebay_sources::local::{LocalOptions, LocalSource, LocalVolume};
    use forebay_vfs::volume::Volume;

    use super::*;
    use crate::files::ExportOptions;

    struct Fixture(tempfile::TempDir);

    impl Fixture {
        fn export(&self, name: &str) -> Arc<Export> {
            let source = LocalSource::open(self.0.path(), LocalOptions::default()).unwrap();
            let options = ExportOptions::default();
            Arc::new(Export::new(
                name.into(),
                "file:///x".into(),
                options,
                Arc::new(LocalVolume(Arc::new(source))) as Arc<dyn Volume>,
            ))
        }

        fn tree(&self, names: &[&str]) -> Result<Tree, String> {
            let exports = names.iter().map(|name| self.export(name)).collect();
            Tree::new(exports).map_err(|error| error.to_string())
        }
    }

    fn fixture() -> Fixture {
        Fixture(tempfile::tempdir().unwrap())
    }

    #[test]
    fn exports_may_nest_but_not_share_a_name() {
        let fixture = fixture();
        for (names, is_valid) in [
            (&["/a", "/b", "/c/d", "/c/e", "/ab"][..], true),
            (&["/"], true),
            (&[], true),
            (&["/", "/a"], true),
            (&["/a", "/"], true),
            (&["/a", "/a/b"], true),
            (&["/a/b", "/a"], true),
            (&["/a/b/c", "/a"], true),
            (&["/a", "/a"], false),
            (&["/", "/"], false),
            (&["/a", "/a/b", "/a/b"], false),
        ] {
            assert_eq!(fixture.tree(names).is_ok(), is_valid, "{names:?}");
        }
    }

    /// A listing that resumes in another snapshot neither skips nor repeats a name that existed throughout.
    #[test]
    fn ids_and_cookies_are_stable_while_change_attributes_track_exports() {
        let fixture = fixture();
        let before = fixture.tree(&["/a", "/c/d", "/c/e/f"]).unwrap();
        let after = fixture.tree(&["/b", "/a", "/c/e/g", "/c/d"]).unwrap();
        let cookie = |tree: &Tree, id: u64, name: &str| {
            let directory = tree.directory(id).unwrap();
            directory.children.iter().find(|entry| entry.name == name).unwrap().cookie
        };
        let (root, c) = (directory_id("/"), directory_id("/c"));
        for name in ["a", "c"] {
            assert_eq!(cookie(&before, root, name), cookie(&after, root, name));
        }
        assert_eq!(cookie(&before, c, "d"), cookie(&after, c, "d"));
        assert_ne!(before.root().change, after.root().change, "b is new");
        assert_eq!(before.directory(c).unwrap().change, after.directory(c).unwrap().change);
        let e = directory_id("/c/e");
        assert_ne!(before.directory(e).unwrap().change, after.directory(e).unwrap().change);
        assert_eq!(after.directory(e).unwrap().parent, Some(c));
        let reverted = fixture.tree(&["/c/e/f", "/c/d", "/a"]).unwrap();
        assert_eq!(reverted.root().change, before.root().change, "as before, whatever the order");
        for directory in after.directories.values() {
            assert!(directory.children.is_sorted_by_key(|entry| entry.cookie));
            assert!(directory.children.iter().all(|entry| (COOKIE_MIN..COOKIE_MAX).contains(&entry.cookie)));
        }
        assert!(before.directory(directory_id("/a")).is_none(), "an export is not a pseudo directory");
    }

    #[test]
    fn changing_allowed_clients_updates_the_change_attribute() {
        let fixture = fixture();
        let export = fixture.export("/a");
        let before = Tree::new(vec![export.clone()]).unwrap();
        let options = ExportOptions { clients: vec!["10.0.0.0/8".parse().unwrap()], ..ExportOptions::default() };
        let after = Tree::new(vec![Arc::new(export.with_options(options))]).unwrap();
        assert_ne!(before.root().change, after.root().change);
        assert_eq!(after.export(export.id()).unwrap().options.clients.len(), 1, "it is the same export");
        let parent = after.parent_of(after.export(export.id()).unwrap()).unwrap();
        assert_eq!(parent.id, directory_id("/"));
        let root_only = fixture.tree(&["/"]).unwrap();
        assert!(root_only.parent_of(root_only.root_export().unwrap()).is_none());
    }
}
