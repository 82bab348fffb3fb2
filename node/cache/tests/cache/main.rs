//! Tests of the cache and of coherence, in front of the model source. Nearly all run in virtual time.
#![allow(clippy::unwrap_used, reason = "in a test, failing where one stands is what is wanted")]

#[macro_use]
extern crate forebay_fixtures;

mod applications;
mod shared;
mod standalone;

use std::sync::Arc;

use bytes::Bytes;
use forebay_cache::{CachedFile, CachedSource, CachedVolume, manage::Target};
use forebay_fixtures::superuser;
use forebay_vfs::{
    Credentials, SourceError,
    volume::{NameIn, Object, Volume as _},
};

type Entry<'a> = (&'a Arc<CachedFile>, &'a [u8]);

async fn rename(
    cached: &Arc<CachedSource>,
    user: &Credentials,
    from: Entry<'_>,
    to: Entry<'_>,
) -> Result<(), SourceError> {
    let [from, to] = [from, to].map(|(dir, name)| (dir.clone() as Arc<dyn Object>, name.to_vec().into()));
    let (from, to) = (NameIn::new(&from.0, &from.1), NameIn::new(&to.0, &to.1));
    CachedVolume(cached.clone()).rename(user, from, to, &|_| false).await.map(drop)
}

/// The target of an operator's command for everything at or below `top`.
fn whole_tree(source: &Arc<CachedSource>, top: &Arc<CachedFile>) -> Target {
    let (source, top) = (source.clone(), top.clone());
    Target { source, user: superuser(), top, above: None, name: Bytes::new(), label: "/".into(), pattern: None }
}
