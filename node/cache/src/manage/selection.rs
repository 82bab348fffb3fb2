//! Narrows an operator command to part of its target: without excluded paths, or only this node's stripes.

use std::{ffi::OsStr, os::unix::ffi::OsStrExt as _, sync::Arc};

use forebay_meta::state::{FileKey, NodeId};
use forebay_proto::cluster::{Ring, STRIPE_BYTES, Stripe};
use globset::{GlobBuilder, GlobSet, GlobSetBuilder};

use crate::{CHUNK, ownership::CopyLayout};

/// A larger file is not divided among the nodes, because counting its stripes would block a worker.
pub(super) const DIVISIBLE_MAX: u64 = 64 << 40;

/// The part of a target that a command acts on. The default is all of it.
#[derive(Clone, Debug, Default)]
pub struct Selection {
    pub exclusions: Exclusions,
    /// Act only on the stripes that this node owns. The totals of all nodes then add up to those of the target.
    pub own_stripes_only: bool,
    /// With `own_stripes_only`: also on those whose second copies a pin keeps here.
    pub with_copies: bool,
    /// The directories have just been listed again, so warming may use their cached pages.
    pub is_listed: bool,
}

/// Globs for files and directories to skip.
#[derive(Clone, Debug, Default)]
pub struct Exclusions {
    relative: GlobSet,
    absolute: GlobSet,
    files: GlobSet,
    /// A hash of the globs that keep a walk from seeing files, if there are any.
    pub(super) digest: Option<u64>,
}

impl Exclusions {
    /// A glob without `/` matches a name at any depth. One that begins with `/` matches the path as clients see it.
    /// Any other matches the path below the target.
    ///
    /// # Errors
    /// A glob is invalid.
    pub fn new(globs: &[String]) -> Result<Self, globset::Error> {
        let (mut relative, mut absolute) = (GlobSetBuilder::new(), GlobSetBuilder::new());
        for glob in globs.iter().map(|glob| glob.trim_end_matches('/')) {
            let text = if glob.contains('/') { glob.into() } else { format!("**/{glob}") };
            let set = if glob.starts_with('/') { &mut absolute } else { &mut relative };
            set.add(GlobBuilder::new(&text).literal_separator(true).build()?);
        }
        let digest = (!globs.is_empty()).then(|| xxhash_rust::xxh3::xxh3_64(globs.join("\0").as_bytes()));
        Ok(Self { relative: relative.build()?, absolute: absolute.build()?, files: GlobSet::empty(), digest })
    }

    /// Also skips the files, but not the directories, whose paths as clients see them match a glob.
    ///
    /// # Errors
    /// A glob is invalid.
    pub fn with_files(self, globs: &[String]) -> Result<Self, globset::Error> {
        let mut files = GlobSetBuilder::new();
        for glob in globs {
            files.add(GlobBuilder::new(glob).literal_separator(true).build()?);
        }
        Ok(Self { files: files.build()?, ..self })
    }

    pub(super) fn matches_file(&self, absolute: impl FnOnce() -> String) -> bool {
        !self.files.is_empty() && self.files.is_match(absolute())
    }

    /// `absolute` gives the path as clients see it.
    pub(super) fn matches(&self, relative: &[u8], absolute: impl FnOnce() -> String) -> bool {
        self.relative.is_match(OsStr::from_bytes(relative))
            || (!self.absolute.is_empty() && self.absolute.is_match(absolute()))
    }
}

/// The stripes that a command acts on: all, or those of one node in the ring with which the command began.
#[derive(Clone, Debug)]
pub(super) struct Stripes(pub(super) Option<Share>);

#[derive(Clone, Debug)]
pub(super) struct Share {
    node: NodeId,
    ring: Arc<Ring>,
    /// If given, the node's second copies belong to it too.
    copies: Option<Arc<dyn CopyLayout>>,
}

impl Stripes {
    pub(super) fn of(ring: Option<(NodeId, Arc<Ring>)>, copies: Option<Arc<dyn CopyLayout>>) -> Self {
        Self(ring.map(|(node, ring)| Share { node, ring, copies }))
    }

    pub(super) fn are_all(&self) -> bool {
        self.0.is_none()
    }

    pub(super) fn has_chunk(&self, file: u128, index: u64) -> bool {
        let place = (FileKey::of_digest(file), Stripe::of(index * CHUNK));
        self.0.as_ref().is_none_or(|Share { node, ring, copies }| {
            ring.stripe_owner(place.0, place.1) == *node || copies.iter().any(|it| it.copy_holder(place) == Some(*node))
        })
    }

    /// The first selected chunk from `index` on, in a file of `size` bytes.
    pub(super) fn next_chunk(&self, (file, size): (u128, u64), mut index: u64) -> Option<u64> {
        while index * CHUNK < size {
            if self.has_chunk(file, index) {
                return Some(index);
            }
            index = (index + 1).next_multiple_of(STRIPE_BYTES / CHUNK);
        }
        None
    }

    /// The selected bytes of a file of `size` bytes.
    pub(super) fn bytes(&self, file: u128, size: u64) -> u64 {
        if self.are_all() || size > DIVISIBLE_MAX {
            return self.files(file) * size;
        }
        let offsets = (0..size.div_ceil(STRIPE_BYTES)).map(|stripe| stripe * STRIPE_BYTES);
        offsets.filter(|offset| self.has_chunk(file, offset / CHUNK)).map(|at| STRIPE_BYTES.min(size - at)).sum()
    }

    /// 1 on the node that counts the file, which owns its first stripe.
    pub(super) fn files(&self, file: u128) -> u64 {
        self.has_chunk(file, 0).into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exclusion_is_a_name_a_relative_path_or_an_absolute_path() {
        for (glob, path, is_excluded) in [
            ("*.tmp", "a/b/c.tmp", true),
            (".git/", "a/.git", true),
            ("a/*.tmp", "a/c.tmp", true),
            ("a/*.tmp", "b/a/c.tmp", false),
            ("/data/run/a", "a", true),
            ("/a", "a", false),
            ("**/run/**", "a", false),
        ] {
            let exclusions = Exclusions::new(&[glob.into()]).unwrap();
            assert_eq!(
                exclusions.matches(path.as_bytes(), || format!("/data/run/{path}")),
                is_excluded,
                "{glob} {path}"
            );
        }
    }
}
