//! REMOVE and RENAME cost one call on any number of nodes, and never act on a wrong idea of their names.

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use bytes::Bytes;
use forebay_cache::{CachedOptions, CachedVolume, Consistency, Policy};
use forebay_fixtures::{apply, superuser};
use forebay_vfs::{
    SourceError,
    remote::DirectoryChange,
    volume::{Basis, NameIn, Object, Use, Volume},
};
use tokio::time::sleep;

use crate::shared::cluster::{Cluster, Member};

const FILES: u64 = 100;

/// Runs a test at each node of each cluster, at a source with atomic change info and at one without.
async fn on_each_node(test: impl AsyncFn(&Cluster, &Member)) {
    on_each_node_under(Consistency::CloseToOpen, test).await;
}

async fn on_each_node_under(consistency: Consistency, test: impl AsyncFn(&Cluster, &Member)) {
    let options = CachedOptions { policy: Policy::preset(consistency), ..CachedOptions::default() };
    for (nodes, at, is_atomic) in
        [(1, 1), (3, 1), (3, 2), (3, 3)].into_iter().flat_map(|(n, at)| [(n, at, true), (n, at, false)])
    {
        let cluster = Cluster::start(nodes, options).await;
        cluster.upstream.is_not_atomic.store(!is_atomic, Relaxed);
        (0..FILES).for_each(|number| cluster.files.put(&number.to_string(), "data"));
        sleep(Duration::from_secs(3)).await;
        let member = cluster.node(at);
        for number in 0..FILES {
            member.cached.lookup(&superuser(), &member.root, number.to_string().as_bytes()).await.unwrap();
        }
        cluster.upstream.take_calls();
        test(&cluster, member).await;
    }
}

/// A client's LOOKUP in the root, whatever its result.
async fn look_up(member: &Member, name: &str) {
    let root: Arc<dyn Object> = member.root.clone();
    let _ = CachedVolume(member.cached.clone()).lookup(&superuser(), &root, name.as_bytes(), Use::Ask.now()).await;
}

/// Renames `old` in the root, or removes it if there is no new name.
async fn change(member: &Member, old: &str, new: Option<&str>, basis: Basis) -> Result<DirectoryChange, SourceError> {
    let (volume, user) = (CachedVolume(member.cached.clone()), superuser());
    let directory: &Arc<dyn Object> = &(member.root.clone() as _);
    let (old, new) = (Bytes::from(old.to_owned()), new.map(|new| Bytes::from(new.to_owned())));
    let moved = volume.resolve_to_change(&user, directory, &old, basis).await?;
    let from = NameIn { directory, name: &old, resolved: Some(&moved) };
    let Some(new) = new else { return volume.remove(&user, from, &|_| false).await.map(|it| it.0) };
    let replaced = volume.resolve_to_change(&user, directory, &new, basis).await?;
    volume
        .rename(&user, from, NameIn { directory, name: &new, resolved: Some(&replaced) }, &|_| false)
        .await
        .map(|it| it.from)
}

#[apply(in_virtual_time)]
async fn removals_cost_one_call_each_however_long_they_take() {
    on_each_node(async |cluster, member| {
        for number in 0..FILES {
            change(member, &number.to_string(), None, Basis::Expectation).await.unwrap();
            sleep(Duration::from_millis(900)).await;
        }
        assert_eq!(cluster.upstream.take_calls(), [("remove", FILES)].into());
    })
    .await;
}

#[apply(in_virtual_time)]
async fn renames_to_new_names_share_one_listing() {
    on_each_node(async |cluster, member| {
        let mut last = None;
        for number in 0..FILES {
            let new = format!("{number}.exr");
            let told = change(member, &number.to_string(), Some(&new), Basis::Expectation).await.unwrap();
            assert!(
                told.atomic && last.is_none_or(|after| after == told.before),
                "the client drops its names at {number}"
            );
            last = Some(told.after);
            sleep(Duration::from_millis(50)).await;
        }
        let calls = cluster.upstream.take_calls();
        assert!(calls["rename"] == FILES && calls.values().sum::<u64>() <= FILES + 10, "{calls:?}");
        assert!(cluster.files.names("").iter().all(|name| name.ends_with(".exr")));
    })
    .await;
}

#[apply(in_virtual_time)]
async fn lookups_between_removals_cost_one_call_each_and_keep_the_clients_names() {
    on_each_node_under(Consistency::OneSecond, async |cluster, member| {
        (0..10).for_each(|number| cluster.files.put(&format!("other{number}"), "data"));
        sleep(Duration::from_secs(3)).await;
        let mut last = change(member, "0", None, Basis::Lookup).await.unwrap().after;
        cluster.upstream.take_calls();
        for number in 0..10 {
            let name = format!("other{number}");
            member.nfs3_lookup(&name).await;
            let told = change(member, &name, None, Basis::Expectation).await.unwrap();
            assert!(told.atomic && told.before == last, "the client drops its names at {number}");
            last = told.after;
            sleep(Duration::from_millis(50)).await;
        }
        assert_eq!(cluster.upstream.take_calls(), [("lookup", 10), ("remove", 10)].into());
    })
    .await;
}

#[apply(in_virtual_time)]
async fn occasional_renames_list_nothing() {
    on_each_node(async |cluster, member| {
        for number in 0..20 {
            change(member, &number.to_string(), Some(&format!("{number}.exr")), Basis::Expectation).await.unwrap();
            sleep(Duration::from_secs(20)).await;
        }
        let calls = cluster.upstream.take_calls();
        assert!(calls.keys().all(|kind| !kind.starts_with("readdir")), "{calls:?}");
    })
    .await;
}

#[apply(in_virtual_time)]
async fn directory_needs_no_request_between_the_mutations_of_one_node() {
    on_each_node(async |cluster, member| {
        let (volume, root) = (CachedVolume(member.cached.clone()), member.root.clone() as Arc<dyn Object>);
        for number in 0..10 {
            change(member, &number.to_string(), None, Basis::Expectation).await.unwrap();
            sleep(Duration::from_millis(50)).await;
            volume.attributes(&superuser(), &root, Use::Attributes.now()).await.unwrap();
            assert_eq!(volume.acl(&superuser(), &root, Use::Attributes.now()).await, Err(SourceError::UNSUPPORTED));
        }
        assert_eq!(cluster.upstream.take_calls(), [("acl", 1), ("remove", 10)].into());
    })
    .await;
}

#[apply(in_virtual_time)]
async fn name_that_has_changed_at_the_source_is_refused_and_then_looked_up() {
    on_each_node(async |cluster, member| {
        let files = &cluster.files;
        let edits: [(&dyn Fn(), _, _); 4] = [
            (&|| files.rename("1", "0"), "0", None),
            (&|| files.rename("3", "2"), "2", Some("4")),
            (&|| files.rename("7", "6"), "5", Some("6")),
            (&|| files.link("9", "new"), "8", Some("new")),
        ];
        for (edit, old, new) in edits {
            for name in [old].into_iter().chain(new) {
                look_up(member, name).await;
            }
            sleep(Duration::from_millis(100)).await;
            edit();
            let names = files.names("");
            assert_eq!(change(member, old, new, Basis::Expectation).await, Err(SourceError::NOT_SAME), "{old}");
            assert_eq!(files.names(""), names);
            change(member, old, new, Basis::Lookup).await.unwrap();
            assert!(!files.exists(old));
        }
    })
    .await;
}

#[apply(in_virtual_time)]
async fn file_that_a_run_of_renames_replaces_loses_its_link_on_all_nodes() {
    on_each_node(async |cluster, member| {
        cluster.files.link("99", "link");
        sleep(Duration::from_secs(3)).await;
        for number in 0..20 {
            change(member, &number.to_string(), Some(&format!("{number}.exr")), Basis::Expectation).await.unwrap();
        }
        let mut replaced = Vec::new();
        for other in cluster.members.values() {
            let file = other.cached.lookup(&superuser(), &other.root, b"link").await.unwrap();
            assert_eq!(other.cached.attributes(&superuser(), &file).await.unwrap().links, 2);
            replaced.push((other, file));
        }
        change(member, "20", Some("99"), Basis::Expectation).await.unwrap();
        for (other, file) in replaced {
            assert_eq!(other.cached.attributes(&superuser(), &file).await.unwrap().links, 1);
        }
    })
    .await;
}
