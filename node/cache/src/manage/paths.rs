//! Resolves the paths of one command together. Those of a list share a listing or a batch of lookups for each directory.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
    time::Instant,
};

use bytes::Bytes;
use forebay_vfs::{
    Credentials, FileKind,
    remote::{LookupOptions, LookupTarget},
};
use futures_util::{StreamExt as _, stream};

use super::PathError;
use crate::{CachedFile, CachedSource, for_client};

/// A directory is listed for at least this many names, and only while they are `1 / DENSITY` of its entries.
const LISTED_MIN: usize = 16;
const DENSITY: usize = 8;
/// The directories, or the other paths, that are resolved at a time.
const CONCURRENT_MAX: usize = 32;

/// An object and the directory in which it was found.
pub type Found = (Arc<CachedFile>, Option<Arc<CachedFile>>);

/// Splits a path at its last slash, if an ordinary name follows.
fn split(path: &[u8]) -> Option<(&[u8], &[u8])> {
    let (dir, name) = path.split_at(path.iter().rposition(|byte| *byte == b'/')? + 1);
    (!matches!(name, b"" | b"." | b"..")).then_some((dir, name))
}

impl CachedSource {
    /// As [`CachedSource::resolve_path`] for each path. With `is_listed`, cached pages count as fresh.
    pub async fn resolve_paths(
        self: &Arc<Self>,
        user: &Credentials,
        paths: &[Vec<u8>],
        is_listed: bool,
    ) -> Vec<Result<Found, PathError>> {
        let (began, mut by_directory) = (Instant::now(), BTreeMap::<_, Vec<_>>::new());
        for (dir, name) in paths.iter().filter_map(|path| split(path)) {
            by_directory.entry(dir).or_default().push(name);
        }
        let mut searches = Vec::new();
        for (path, names) in by_directory.into_iter().filter(|(_, names)| names.len() > 1) {
            searches.push(async move {
                let (dir, _) = self.resolve_path_since(user, path, began).await.ok()?;
                Some((path, (self.find_names(user, &dir, names, is_listed).await, dir)))
            });
        }
        let searched: Vec<_> = stream::iter(searches).buffer_unordered(CONCURRENT_MAX).collect().await;
        let searched: HashMap<_, _> = searched.into_iter().flatten().collect();
        let mut resolutions = Vec::new();
        for path in paths {
            let found = split(path).and_then(|(dir, name)| {
                let (found, dir) = searched.get(dir)?;
                Some((found.get(name).filter(|file| file.kind() != FileKind::Symlink)?.clone(), Some(dir.clone())))
            });
            // That follows a link, or finds the reason for a failure.
            resolutions.push(async move {
                match found {
                    Some(found) => Ok(found),
                    None => Box::pin(self.resolve_path_since(user, path, began)).await,
                }
            });
        }
        stream::iter(resolutions).buffered(CONCURRENT_MAX).collect().await
    }

    /// The objects of those names that can be found in a directory.
    async fn find_names(
        &self,
        user: &Credentials,
        dir: &Arc<CachedFile>,
        mut names: Vec<&[u8]>,
        is_listed: bool,
    ) -> HashMap<Bytes, Arc<CachedFile>> {
        let (mut found, mut listed, mut cookie) = (HashMap::new(), 0, Some(0).filter(|_| names.len() >= LISTED_MIN));
        names.sort_unstable();
        names.dedup();
        while let Some(after) = cookie.filter(|_| found.len() < names.len() && found.len() * DENSITY >= listed) {
            let Ok(page) = self.directories.page_to_walk(user, dir, after, !is_listed).await else { break };
            let wanted = page.entries().filter(|entry| names.binary_search(&&entry.name[..]).is_ok());
            found.extend(wanted.filter_map(|entry| Some((entry.name.clone(), entry.object.ok()?.clone()))));
            (listed, cookie) = (listed + page.len().max(1), (!page.page.eof).then_some(page.page.last));
        }
        let rest: Vec<_> =
            names.into_iter().filter(|name| !found.contains_key(*name)).map(Bytes::copy_from_slice).collect();
        if rest.is_empty() {
            return found;
        }
        let targets: Vec<_> = rest.iter().map(|name| LookupTarget::Name(dir.id(), name.clone())).collect();
        let (ctx, stamp) = (for_client(user), self.attributes.stamp_request());
        let replies = self.context.ownership.lookup_at_source(&ctx, &targets, LookupOptions::default()).await;
        for (name, reply) in rest.into_iter().zip(replies.unwrap_or_default()) {
            if let Ok(reply) = reply
                && let Ok((file, _)) = self.directories.cache_lookup(user, dir, &name, &reply, stamp).await
            {
                found.insert(name, file);
            }
        }
        found
    }
}
