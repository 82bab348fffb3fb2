//! Finds the exports of a server: in its MOUNT export list, or else in its NFSv4 pseudo file system.
use std::collections::BTreeSet;

use forebay_vfs::{
    FileKind, ObjectId, SourceError,
    remote::{PageEntry, RemoteSource, RequestContext},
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
/// `fsid=0`. `None` if the list does not describe the NFSv4 namespace.
pub(super) fn to_nfs4_paths(listed: &BTreeSet<String>, root_names: &BTreeSet<String>) -> Option<BTreeSet<String>> {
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
    Some(paths)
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

/// The exports at and below a source's root, relative to it: the roots of other file systems, and the root itself if
/// its own file system is not a pseudo file system.
pub(super) async fn walk(source: &dyn RemoteSource) -> Result<BTreeSet<String>, SourceError> {
    let root = source.root(&RequestContext::as_root()).await?.id;
    let (mut found, mut level, mut seen) = (BTreeSet::new(), vec![("/".to_owned(), root)], 0);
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
            has_content |= entries.is_empty() && path != "/" || entries.iter().any(is_file);
            for entry in entries {
                let Ok(name) = std::str::from_utf8(&entry.name) else { continue };
                match entry.object {
                    Ok(object) if object.attributes.kind != FileKind::Directory => {}
                    Ok(object) if object.id.fsid == root.fsid => level.push((join(&path, name), object.id)),
                    Ok(_) | Err(SourceError::MOVED) => drop(found.insert(join(&path, name))),
                    Err(_) => {}
                }
            }
        }
        if has_content || level.is_empty() || seen > ENTRIES_MAX {
            break;
        }
    }
    if has_content || !level.is_empty() {
        found.insert("/".into());
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_paths_are_translated_to_the_nfs4_namespace() {
        let set = |text: &str| text.split_whitespace().map(str::to_owned).collect::<BTreeSet<_>>();
        let convert = |listed, names| to_nfs4_paths(&set(listed), &set(names));
        assert_eq!(convert("/vol/a /vol/a/b /home", "vol home"), Some(set("/vol/a /vol/a/b /home")));
        assert_eq!(convert("/ /vol/a", "vol"), Some(set("/ /vol/a")));
        assert_eq!(convert("/srv /srv/a /srv/a/b /srv2 /other", "a"), Some(set("/ /a /a/b")), "fsid=0 at /srv");
        assert_eq!(convert("/data/x /data/y", "x y"), None, "pseudo paths of their own");
        assert_eq!(convert("/", "vol1 vol2"), None, "only the root is listed");
    }
}
