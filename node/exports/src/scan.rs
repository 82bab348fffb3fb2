//! Finds the exports of a server: in its MOUNT export list, or else in its NFSv4 pseudo file system.
use std::collections::BTreeSet;

use forebay_vfs::{
    FileKind, ObjectId, SourceError,
    remote::{LookupOptions, LookupTarget, PageEntry, RemoteSource, RequestContext, SourceCalls as _},
};
use futures_util::{StreamExt, stream};

use super::table::join;

/// Limits of a walk through the pseudo file system.
const DEPTH_MAX: usize = 16;
const ENTRIES_MAX: usize = 65_536;
const CONCURRENT_LISTINGS: usize = 16;
const PAGE_BYTES: u32 = 256 << 10;

/// The part of `path` below `base`, or an empty string if they are the same.
pub(super) fn below<'a>(path: &'a str, base: &str) -> Option<&'a str> {
    path.strip_prefix(base.trim_end_matches('/')).filter(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// The absolute paths of an export list, normalised. Others are logged and left out.
pub(crate) fn valid_paths(listed: Vec<Vec<u8>>) -> BTreeSet<String> {
    let valid = |path: Vec<u8>| match String::from_utf8(path) {
        Ok(path) if path.starts_with('/') => Some(join("/", &path)),
        other => {
            tracing::debug!(path = ?other, "ignoring an export whose path is not absolute or not UTF-8");
            None
        }
    };
    listed.into_iter().filter_map(valid).collect()
}

/// Converts MOUNT paths to NFSv4 paths, given the names in the NFSv4 root. Linux puts that root at the export with
/// `fsid=0`. Also returns the MOUNT path of that root. `None` if the list does not describe the NFSv4 namespace.
pub(super) fn to_nfs4_paths<'a>(
    listed: &'a BTreeSet<String>,
    root_names: &BTreeSet<String>,
) -> Option<(&'a str, BTreeSet<String>)> {
    let is_visible = |rest: &str| rest.split('/').nth(1).is_some_and(|first| root_names.contains(first));
    let visible_below = |root: &str| {
        let inside = listed.range(root.to_owned()..).take_while(|path| path.starts_with(root));
        inside
            .filter_map(|path| below(path, root))
            .filter(|rest| is_visible(rest))
            .map(str::to_owned)
            .collect::<BTreeSet<_>>()
    };
    let roots = listed.iter().map(String::as_str).rev().chain(["/"]);
    let (root, mut paths) = roots.map(|root| (root, visible_below(root))).max_by_key(|(_, paths)| paths.len())?;
    if paths.is_empty() {
        return None;
    }
    paths.extend(listed.contains(root).then(|| "/".to_owned()));
    Some((root, paths))
}

/// A directory's entries, up to the first page that has a regular file.
async fn list(source: &dyn RemoteSource, dir: &ObjectId) -> Result<Vec<PageEntry>, SourceError> {
    let (mut entries, mut verifier) = (Vec::<PageEntry>::new(), 0);
    loop {
        let cookie = entries.last().map_or(0, |entry| entry.cookie);
        let page = source.read_directory(&RequestContext::as_root(), dir, cookie, verifier, PAGE_BYTES).await?;
        let is_last = page.eof || page.entries.is_empty() || page.entries.iter().any(is_file);
        verifier = page.verifier;
        entries.extend(page.entries);
        if is_last || entries.len() > ENTRIES_MAX {
            return Ok(entries);
        }
    }
}

fn is_file(entry: &PageEntry) -> bool {
    entry.object.as_ref().is_ok_and(|object| object.attributes.kind == FileKind::Regular)
}

/// The names in a source's root.
pub(super) async fn root_names(source: &dyn RemoteSource) -> Result<BTreeSet<String>, SourceError> {
    let by = RequestContext::as_root();
    let names = source.list_names(&by, &source.root(&by).await?.id, ENTRIES_MAX).await?;
    Ok(names.into_iter().filter_map(|name| String::from_utf8(name.to_vec()).ok()).collect())
}

/// The exports at and below a source's root, relative to it: the root itself unless it is on a pseudo file system, and
/// the first file systems below it that are none. Linux gives each directory on the way to an export an fsid of its own.
pub(super) async fn walk(source: &dyn RemoteSource) -> Result<BTreeSet<String>, SourceError> {
    let root = source.root(&RequestContext::as_root()).await?.id;
    let (mut found, mut level) = (BTreeSet::new(), vec![("/".to_owned(), root)]);
    for depth in 0..DEPTH_MAX {
        let walks = std::mem::take(&mut level)
            .into_iter()
            .map(|(path, root)| async move { (walk_file_system(source, &path, root).await, path) });
        for (walked, path) in stream::iter(walks).buffer_unordered(CONCURRENT_LISTINGS).collect::<Vec<_>>().await {
            let FileSystem { is_pseudo, mounted, referrals } = match walked {
                // One volume that cannot be listed does not hide the others.
                Err(error) if depth > 0 && error != SourceError::Unavailable => FileSystem::default(),
                walked => walked?,
            };
            if !is_pseudo || depth > 0 && mounted.is_empty() && referrals.is_empty() {
                found.insert(path);
                if depth > 0 {
                    continue;
                }
            }
            level.extend(mounted);
            found.extend(referrals);
        }
    }
    found.extend(level.into_iter().map(|(path, _)| path));
    Ok(found)
}

#[derive(Default)]
struct FileSystem {
    is_pseudo: bool,
    /// The roots of the other file systems that were met, with their paths.
    mounted: Vec<(String, ObjectId)>,
    referrals: Vec<String>,
}

/// Walks one file system until it shows content of its own.
async fn walk_file_system(source: &dyn RemoteSource, top: &str, root: ObjectId) -> Result<FileSystem, SourceError> {
    let (mut walked, mut level, mut seen) = (FileSystem::default(), vec![(top.to_owned(), root)], 0);
    // A pseudo file system has only directories that lead to exports.
    let mut has_content = false;
    for _ in 0..DEPTH_MAX {
        let listings =
            std::mem::take(&mut level).into_iter().map(|(path, dir)| async move { (path, list(source, &dir).await) });
        let listings: Vec<_> = stream::iter(listings).buffer_unordered(CONCURRENT_LISTINGS).collect().await;
        for (path, entries) in listings {
            let entries = match entries {
                Err(SourceError::Errno(libc::EACCES)) => Vec::new(),
                entries => entries?,
            };
            seen += entries.len();
            has_content |= entries.is_empty() && path != top || entries.iter().any(is_file);
            for entry in entries {
                let Ok(name) = std::str::from_utf8(&entry.name) else { continue };
                match entry.object {
                    Ok(object) if object.attributes.kind != FileKind::Directory => {}
                    Ok(object) if object.id.fsid == root.fsid => level.push((join(&path, name), object.id)),
                    Ok(object) => walked.mounted.push((join(&path, name), object.id)),
                    Err(SourceError::MOVED) => walked.referrals.push(join(&path, name)),
                    Err(_) => {}
                }
            }
        }
        if has_content || level.is_empty() || seen > ENTRIES_MAX {
            break;
        }
    }
    Ok(FileSystem { is_pseudo: !has_content && level.is_empty(), ..walked })
}

/// Whether a client reaches the directory `inner` by looking up `path` below a source's root, within one file system.
pub(super) async fn leads_to(source: &dyn RemoteSource, path: &str, inner: ObjectId) -> Result<bool, SourceError> {
    let by = RequestContext::as_root();
    let root = source.root(&by).await?.id;
    let mut dir = root;
    for name in path.split('/').filter(|name| !name.is_empty() && root.fsid == inner.fsid) {
        let target = LookupTarget::Name(dir, name.to_owned().into());
        dir = source.lookup_attributes(&by, &target, LookupOptions::default()).await?.object?.id;
    }
    Ok(dir == inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_paths_are_translated_to_the_nfs4_namespace() {
        let set = |text: &str| text.split_whitespace().map(str::to_owned).collect::<BTreeSet<_>>();
        let convert = |listed, names| to_nfs4_paths(&set(listed), &set(names)).map(|(_, paths)| paths);
        assert_eq!(convert("/vol/a /vol/a/b /home", "vol home"), Some(set("/vol/a /vol/a/b /home")));
        assert_eq!(convert("/ /vol/a", "vol"), Some(set("/ /vol/a")));
        assert_eq!(convert("/srv /srv/a /srv/a/b /srv2 /other", "a"), Some(set("/ /a /a/b")), "fsid=0 at /srv");
        assert_eq!(convert("/data/x /data/y", "x y"), None, "pseudo paths of their own");
        assert_eq!(convert("/", "vol1 vol2"), None, "only the root is listed");
    }
}
